"""Changes values of named nodes under their locks: acquire, load, and save. Every write except a direct one goes through here.

Without a rival, that takes two round trips. The key's read is sent behind the listing of the lock's queue, and the commit also
deletes the lock. The last listing shows no earlier holder, so the read behind it has every earlier write.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import ExitStack
from typing import Any

from synod.base import NotApplied, OutcomeUnknown, SynodError, UserError
from synod.framework.key_locks import Key
from synod.framework.state import TooLarge
from synod.framework.state.cell import CellCommits
from synod.framework.state.commit import COMMIT_BYTES_MAX, Collision, Commit, Versioned
from synod.framework.state.location import LocatedStore
from synod.framework.state.models import EMPTY, decode
from synod.wire import VERSION_ANY

from ._system_connection import SystemConnection
from .direct_writes import Turn
from .locks import HeldLock, Refusal, not_acquired
from .replicas import check_replaceable, state_key
from .requests import WriteOptions


class _EarlyRead:
    """Reads a key behind each listing of its lock."""

    def __init__(self, store: LocatedStore, name: str) -> None:
        self._committer, self._name = store.committer, name
        self._result: Callable[[], Awaitable[Versioned | None]] | None = None

    def send(self) -> None:
        assert isinstance(self._committer.backend, CellCommits)
        self._result = None
        with contextlib.suppress(SynodError):  # the ordinary load then reports it
            self._result = self._committer.backend.send_read(self._name)

    async def result(self) -> Versioned | None:
        """Return the state, unless a former holder's abandoned write is still in this process's queue."""
        result, self._result = self._result, None
        return None if result is None or self._name in self._committer.pending else await result()


class LockedKey:
    """A key with its lock. After `load`, `versioned` is its stored state."""

    def __init__(self, system: SystemConnection, lock: HeldLock, early_read: _EarlyRead | None = None) -> None:
        self.lock, self.name = lock, state_key(lock.key)
        self.versioned = Versioned(EMPTY)
        self._system, self._early_read = system, early_read

    async def load(self) -> dict[str, Any]:
        """Return the key's state, or raise `UserError` if it is not a value of named nodes."""
        versioned = None if self._early_read is None else await self._early_read.result()
        if versioned is None:
            versioned = (await self._system.store().load(self.name, self.lock, None)).versioned
            assert versioned is not None
        self.versioned, state = versioned, decode(versioned.state)
        check_replaceable(state, self.name)
        return state

    @property
    def has_own_lifetime(self) -> bool:
        """Whether the key expires, and not after this system's `state_ttl_s`."""
        default_s = self._system.options.ttl_s
        return self.versioned.version.ttl_ms not in (None, default_s and round(default_s * 1000))

    @property
    def is_permanent(self) -> bool:
        """Whether the key has a value that never expires."""
        return self.versioned.state != EMPTY and self.versioned.version.ttl_ms is None

    def note_saved(self, commit: Commit) -> None:
        """Let the next save continue from a commit that has succeeded."""
        self.versioned = commit.writes.get(self.name, self.versioned)


async def lock_key(
    system: SystemConnection, key: Key, seconds: float, owner: object, turn: Turn | None = None
) -> LockedKey | Refusal:
    """Acquire a key's lock for one request. The caller must pass that lock to `Locks.force_release`."""
    locks, read = system.locks, _EarlyRead(system.store(), state_key(key))
    lock = await locks.acquire(key, seconds, owner, ends_with_request=True, turn=turn, after_listing=read.send)
    return lock if isinstance(lock, Refusal) else LockedKey(system, lock, read)


async def lock_for_update(system: SystemConnection, key: Key, seconds: float, owner: object) -> LockedKey | Refusal:
    """Do what `lock_key` does, but wait in this process while many other updates wait in the cell."""
    locks, clock = system.locks, asyncio.get_running_loop().time
    places, until = locks.places_for_updates(key), clock() + seconds
    try:
        async with asyncio.timeout_at(until):
            await places.acquire()
    except TimeoutError:
        return not_acquired(seconds, locks.obstacle(key))
    try:
        return await lock_key(system, key, max(0.0, until - clock()), owner)
    finally:
        places.release()


class KeyExpired(NotApplied):
    """A locked key has changed since its load, which normally only its expiry can cause."""


async def save_keys(
    system: SystemConnection,
    states: Mapping[LockedKey, bytes | None],
    write_options: WriteOptions,
    *,
    released: Sequence[LockedKey] = (),
) -> None:
    """Save new states together or not at all. None keeps a key as it is. A commit also deletes the locks of `released`.

    Raises:
        LockLost: the lock of a key or of a fence was lost. This is checked even if nothing changes.
        KeyExpired: nothing was saved.
        NotApplied: nothing was saved, for another reason.
        OutcomeUnknown: the cell did not confirm the commit.
    """
    if (cell := system.cell) is None or not system.backend.is_open:
        raise NotApplied("this system was closed during the call. Nothing was saved.")
    outer = write_options.fences.locks()
    try:
        await _commit(system.store(), states, write_options, released)
    except (OutcomeUnknown, asyncio.CancelledError):
        for key in states:
            key.lock.note_abandoned_write()
        raise
    except TooLarge:
        raise UserError(
            f"one update may have about {COMMIT_BYTES_MAX:,} bytes of keys and changed values. Nothing was saved. "
            "Update fewer keys at once."
        ) from None
    except NotApplied as error:
        own = [key.lock for key in states]
        await asyncio.gather(*(lock.is_lost(cell) for lock in (*own, *outer)))
        for lock in (*own, *write_options.fences.locks()):
            lock.check()
        if not isinstance(error, Collision):
            raise
        if outer == write_options.fences.locks():
            what = repr(error.key) if error.key else "a key"
            raise KeyExpired(f"{what} expired or was changed during the call. Nothing was saved. Try again.") from None
        # A block has ended while its task was writing.
        await save_keys(system, states, write_options, released=released)


async def _commit(
    store: LocatedStore,
    states: Mapping[LockedKey, bytes | None],
    write_options: WriteOptions,
    released: Sequence[LockedKey],
) -> None:
    paths = [*(key.lock.fence() for key in states), *write_options.fences.paths()]
    commit = Commit(
        reads={key.name: key.versioned for key in states},
        writes={
            key.name: Versioned(state, ttl_s=write_options.ttl_s(key.name))
            for key, state in states.items()
            if state is not None
        },
        fences=tuple((path, VERSION_ANY) for path in paths),
        released=[key.lock.fence() for key in released],
    )
    if commit.writes:
        with ExitStack() as deleting:
            for key in released:
                deleting.enter_context(key.lock.deleted_by_commit())
            await store.committer.submit(commit)
        for key in states:
            key.note_saved(commit)
