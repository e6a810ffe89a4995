"""Explain why a command cannot be executed. The kernel reports the same error for a missing file and a missing interpreter.

Ref: execve(2), "Interpreter scripts".
"""

import os
import shutil
from pathlib import Path
from typing import Final

_FIRST_LINE_MAX: Final = 256
"""How much of a script's first line Linux reads, in bytes."""


def _read_beginning(name: str) -> tuple[str, bytes] | None:
    """Return the path of a command and the beginning of its file; None if it cannot be read."""
    found = shutil.which(name)
    if found is None:
        return None
    try:
        with Path(found).open("rb") as file:
            return found, file.read(_FIRST_LINE_MAX)
    except OSError:
        return None


def script_of(name: str) -> str | None:
    """Return the path of a script whose first line names no interpreter; None for a binary file."""
    found = _read_beginning(name)
    if found is None or b"\0" in found[1]:
        return None
    return found[0]


def why_not_found(name: str) -> str:
    """Say what is missing: the kernel reports a missing interpreter as it reports a missing command."""
    found = _read_beginning(name)
    if found is None:
        return f"{name}: command not found"
    first = found[1].partition(b"\n")[0]
    if not first.startswith(b"#!"):
        return f"{name} cannot be run: the dynamic loader that it needs is not on this machine"
    interpreter = first[2:].strip(b" \t").partition(b" ")[0]
    hint = ". The file has Windows line endings (CRLF); convert them to LF." if first.endswith(b"\r") else ""
    return f"{name} cannot be run: its interpreter {os.fsdecode(interpreter)!r} does not exist{hint}"
