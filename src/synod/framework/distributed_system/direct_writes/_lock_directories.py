"""Saves a round trip for the lock of a key that is not in constant use.

A lock's queue is a directory, which exists only while the lock is used. A contender can create that directory in the same round
trip as its own znode. That is never wrong, but costs a rejected transaction if the directory exists. So a system creates the
directory unless its latest lock on the key, a moment ago, has found that directory in place:

    the wrong guess                 its cost
    ------------------------------  ------------------------------------------------
    an unexpected directory exists  a rejected transaction
    an expected one is missing      a rejected transaction, and a second round trip
"""

import asyncio
from typing import Final

from synod.client import Cell
from synod.client._internal import Contender
from synod.client.recipes import Lock

from ._recent import Recent

_EXPECTED_S: Final = 1.0
"""The cell deletes empty directories every 10 s, so at most one guess in ten is wrong for that reason. A shorter time would
not cover a busy key whose requests are spread over several workers. Any system's direct write deletes the directory too."""


class LockDirectories:
    """The directories that one system expects to exist."""

    def __init__(self) -> None:
        self._clock = asyncio.get_running_loop().time
        self._seen: Recent[bool] = Recent(_EXPECTED_S)

    def is_expected(self, lock_path: str) -> bool:
        """Whether a lock probably has its directory."""
        return bool(self._seen.get(lock_path, self._clock()))

    def expect(self, lock_path: str) -> None:
        """Note that a directory was in place when this system needed it."""
        self._seen.put(lock_path, value=True, now=self._clock())

    def forget(self, lock_path: str) -> None:
        """Note that a directory was missing, or that this system is about to delete it."""
        self._seen.discard(lock_path)


class SystemLock(Lock):
    """The `Lock` of a key, which creates its directory right away unless the system expects one."""

    def __init__(self, cell: Cell, path: str, identifier: str, directories: LockDirectories) -> None:
        super().__init__(cell, path, identifier=identifier)
        self._directories = directories

    @property
    def _what(self) -> str:
        return f"lock {self.path}"

    def _new_contender(self) -> Contender:
        contender = super()._new_contender()
        contender.expects_directory = self._directories.is_expected(self.path)
        return contender

    def _blocker_of(self, contender: Contender, names: list[str]) -> str | None:
        if contender.has_made_directory:
            self._directories.forget(self.path)
        else:
            self._directories.expect(self.path)
        return super()._blocker_of(contender, names)
