"""The names of the jobs of `synod once` and `synod cron`, and the paths of their records.

A job's record is the znode `/jobs/APP/NAME`. A name is human-readable text, such as `./nightly.sh --full`. Characters that are
invalid in a path are encoded as %XX. All hosts must derive the same name from the same command.
"""

import hashlib
import shlex
from collections.abc import Sequence
from typing import Final
from urllib.parse import quote, unquote

from synod.base import JOBS_PATH, UserError

NAME_CHARS_MAX: Final = 200
"""Maximum length of a name. The end of a longer one is replaced by its hash."""

_HASH_CHARS: Final = 12


def name_of(command: Sequence[str]) -> str:
    """Return the name of a job without `--name`: its command, as one would type it."""
    return " ".join(map(shlex.quote, command))


def job_path(app: str, name: str) -> str:
    """Return the path of a job's record.

    Raises:
        UserError: the application cannot be named so.
    """
    if not app or "/" in app or app.startswith("."):
        raise UserError(f"--app must not be empty, contain '/' or start with a dot, got {app!r}")
    if not name:
        raise UserError("--name must not be empty. Nothing was run.")
    return f"{JOBS_PATH}/{app}/{znode_of(name)}"


def znode_of(name: str) -> str:
    """Return the name of a job's znode."""
    text = name.encode(errors="surrogateescape").decode(errors="backslashreplace")
    if len(text) > NAME_CHARS_MAX:
        digest = hashlib.sha256(text.encode(errors="surrogateescape")).hexdigest()[:_HASH_CHARS]
        text = f"{text[: NAME_CHARS_MAX - _HASH_CHARS - 1]}~{digest}"
    safe = "".join(c if c.isprintable() and c not in "/%" and c < "\ud800" else quote(c, safe="") for c in text)
    return f"%2E{safe[1:]}" if safe.startswith(".") else safe


def shown(znode: str) -> str:
    """Return the name that belongs to a znode."""
    return unquote(znode)
