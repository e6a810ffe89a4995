"""Fails a script that uses blocking tables, and has lost a change. Such a script has no block whose end could raise the error.

An exit handler cannot set the exit status, and an immediate exit would skip other handlers and the buffers of open files. But Python
exits with status 120 if it cannot flush a standard stream, which it tries after all handlers. See the manual of `sys.exit`.
"""

import atexit
import os
import sys
from typing import Any, Final, TextIO

from synod.framework._work import Work

_scripts: Final[dict[int, Work]] = {}
"""By the process ID, because a forked child does not answer for its parent's changes."""


def script_of_process() -> Work:
    """Return the work that ends with this process."""
    return _scripts.setdefault(os.getpid(), Work("this script", is_script=True))


@atexit.register
def _end_script() -> None:
    script = _scripts.pop(os.getpid(), None)
    error = None if script is None else script.end()
    if error is not None and sys.stderr is not None and not hasattr(sys, "last_exc"):  # it has not failed already
        sys.stderr.write(f"synod.UserError: {error}\n")
        sys.stderr = _FailingAtExit(sys.stderr)


class _FailingAtExit:
    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def __getattr__(self, name: str) -> Any:  # noqa: ANN401 -- any attribute of a stream
        return getattr(self._stream, name)

    def flush(self) -> None:
        self._stream.flush()
        if sys.is_finalizing():
            raise OSError("a change to a record was not saved")
