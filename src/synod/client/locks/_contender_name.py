"""Contender names that identify the holder or waiter: `PROGRAM.HOST.PID.TASK-<16 digits>`.

The dashboard and `synod locks` parse these names to show which process holds a lock, and whether two tasks are
deadlocked. Other clients, such as kazoo, read only the mark and the sequence number, so they can share the queue.

A value or another write would add a cost to every lock. The task distinguishes a deadlock from two requests that share
a session.
"""

import functools
import itertools
import os
import re
import socket
import sys
import weakref
from pathlib import Path
from typing import Final

from synod.client.connection._clock import is_simulated
from synod.client.fences._lock_owner import caller
from synod.formats import Origin
lazy from synod.client.znodes._client import Client

PART_MAX: Final = 40
"""Maximum length of a program's and of a host's name."""

_numbers: Final[weakref.WeakKeyDictionary[object, int]] = weakref.WeakKeyDictionary()
_next: Final = itertools.count(1)


def contender_name(cell: Client) -> str:
    """Return a unique contender name for the current task or thread."""
    digits = cell.draw_name()[:16]
    if is_simulated():  # the same in every process that simulates
        return Origin("simulated", "simulated", 0, "0").name(digits)
    owner = caller()
    number = 0 if owner is None else _numbers.get(owner) or _numbers.setdefault(owner, next(_next))
    program, host = _place(sys.argv[0] if sys.argv else "", socket.gethostname())
    return Origin(program, host, os.getpid(), str(number)).name(digits)


@functools.lru_cache(maxsize=1)
def _place(command: str, host: str) -> tuple[str, str]:
    """Return PROGRAM and HOST. The program is the script, or the module or package behind `python -m`."""
    path = Path(command)
    program = path.parent.name if path.stem == "__main__" else path.stem
    return _part(program), _part(host.partition(".")[0])


def _part(text: str) -> str:
    """Replace the characters that have a meaning in synod's or other clients' contender names."""
    return re.sub(r"[^\w-]|_(?=_)", "-", text, flags=re.ASCII)[:PART_MAX].strip("-_") or "python"
