"""Refuses a lock that another run of the same program holds in its own private cell.

A private cell excludes no other process. Unrelated programs may use the same names and keys, but two runs of one file that ask
for the same lock mean to exclude each other. Waiting for the other run would not help: the two would still have separate values, and
fencing tokens that cannot be compared.

For each lock that it holds, a process locks one byte of an empty file, at an offset that is a hash of the program and the key. The
operating system frees those bytes when the process ends, and a forked child does not inherit them. Any number of locks needs one descriptor.
"""

import contextlib
import hashlib
import inspect
import os
import sys
import threading
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from synod.base import UserError
from synod.framework.key_locks import Key, key_bytes
from synod.runtime import platform
from synod.runtime.forks import after_fork_in_child, notice_fork

_OFFSET_BYTES: Final = 5
"""A terabyte of offsets: every file system allows them, and two locks practically never get the same one."""


def calling_file() -> str | None:
    """Return the file of the program's code that has called synod, or None if there is none, as in an interactive session.

    The main module would not do: under a server, it is the same for all applications.
    """
    frame = inspect.currentframe()
    while frame is not None:
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if package != "synod" and package not in sys.stdlib_module_names:
            file = frame.f_globals.get("__file__")
            return os.path.realpath(file) if isinstance(file, str) and not file.startswith("<") else None
        frame = frame.f_back
    return None


class _LockedBytes:
    """The bytes that this process has locked. Its systems share them."""

    def __init__(self) -> None:
        self._mutex = threading.Lock()
        self._holders: Counter[int] = Counter()
        self._fd: int | None = None

    def lock(self, offset: int) -> None:
        """Lock a byte, or count a further holder.

        Raises:
            BlockingIOError: another process has locked the byte.
            OSError: this machine cannot tell, as without a writable temporary directory.
        """
        notice_fork()
        with self._mutex:
            if self._fd is None:
                self._fd = platform.open_file_of_account("synod-locks")
            if offset not in self._holders:
                platform.lock_byte(self._fd, offset)
            self._holders[offset] += 1

    def unlock(self, offset: int) -> None:
        """Free a byte after its last holder."""
        with self._mutex:
            if (holders := self._holders.pop(offset, 0) - 1) > 0:
                self._holders[offset] = holders
            elif self._fd is not None:
                with contextlib.suppress(OSError):
                    platform.unlock_byte(self._fd, offset)

    def forget(self) -> None:
        """Start afresh in a forked child, which holds none of its parent's bytes."""
        fd, self._fd = self._fd, None
        self._mutex = threading.Lock()
        self._holders.clear()
        if fd is not None:
            with contextlib.suppress(OSError):  # a daemon may have closed all its descriptors
                os.close(fd)


_locked_bytes: Final = _LockedBytes()
after_fork_in_child(_locked_bytes.forget)


class OtherRuns:
    """Shows the locks of one system with a private cell to the other runs of its program.

    Args:
        file: the file that has created the system, from `calling_file`.
        scope: what else must be equal for two runs to mean the same lock, such as the namespace.
        opt_out: the argument with which a program says that its runs are separate.
    """

    def __init__(self, file: str | None, scope: Sequence[str], *, opt_out: str) -> None:
        self._file = None if "PYTEST_CURRENT_TEST" in os.environ else file  # parallel tests are meant to share nothing
        self._prefix = ascii([file, *scope]).encode()
        self._opt_out = opt_out

    def claim(self, key: Key) -> Callable[[], None] | None:
        """Claim a key's lock on this machine, and return what ends the claim. Return None if no claim is possible.

        Raises:
            UserError: another run holds the lock.
        """
        if self._file is None:
            return None
        offset = int.from_bytes(hashlib.sha256(self._prefix + key_bytes(key)).digest()[:_OFFSET_BYTES])
        try:
            _locked_bytes.lock(offset)
        except BlockingIOError:
            raise UserError(
                f"cannot lock {key!r}, because another process that runs {self._file} holds that lock. No cell is "
                "configured, so each process has its own, and they cannot wait for each other. To share values and locks, "
                "run `synod up`, and set SYNOD_CELL in each process to the addresses that it prints. If the processes "
                f"should be separate, pass {self._opt_out}."
            ) from None
        except OSError:
            return None
        return partial(_locked_bytes.unlock, offset)
