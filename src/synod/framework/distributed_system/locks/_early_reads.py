"""Reads a key of named nodes in the round trip that acquires its lock, so that a write under the lock need not load it first.

The read is sent behind each listing of the lock's queue. The last listing shows no earlier holder, so the read behind it has
every earlier write. The result stays current while the lock is held, but the lock may be lost before the holder notices.
`LockedKey` therefore lets nothing depend on an old result unless the cell has checked it.
"""

import contextlib
from collections.abc import Awaitable, Callable
from typing import Final

from synod.base import SynodError
from synod.framework.distributed_system.replicas import state_key
from synod.framework.key_locks import Key
from synod.framework.state.cell import CellCommits
from synod.framework.state.commit import Versioned
from synod.framework.state.location import LocatedStore

_UNUSED_MAX: Final = 8
"""After so many locks in a row without a write, further locks do not read their keys. So many reads cost about one round trip."""


class EarlyRead:
    """The read of one acquisition."""

    def __init__(self, store: LocatedStore, name: str) -> None:
        self._committer, self._name = store.committer, name
        self._result: Callable[[], Awaitable[Versioned | None]] | None = None

    def send(self) -> None:
        """Send the read, which replaces an earlier one."""
        assert isinstance(self._committer.backend, CellCommits)
        self._result = None
        with contextlib.suppress(SynodError):  # the ordinary load then reports it
            self._result = self._committer.backend.send_read(self._name)

    async def result(self) -> Versioned | None:
        """Return the state, unless a former holder's abandoned write is still in this process's queue."""
        if self._result is None or self._name in self._committer.pending:
            return None
        return await self._result()


class EarlyReads:
    """Decides which locks of one system read their keys. A program may use its locks only to guard something else."""

    def __init__(self, store: LocatedStore) -> None:
        self._store = store
        self._unused = 0

    def for_lock(self, key: Key, *, ends_with_request: bool) -> EarlyRead | None:
        """Return the read for a new acquisition, if a write is likely to follow."""
        if ends_with_request or self._unused < _UNUSED_MAX:
            return EarlyRead(self._store, state_key(key))
        return None

    def note_release(self, *, was_loaded: bool) -> None:
        """Note the end of a lock that the program or a handler has held."""
        self._unused = 0 if was_loaded else self._unused + 1
