"""Changes values of named nodes under their locks: acquire, load, and save. Every write except a direct one goes through here.

Without a rival, that takes two round trips: the key is read together with its lock (`locks._early_reads`), and the commit also
deletes the lock. A lock of the program or of a handler needs a third round trip for its release.

Such a lock may have been held for long, and lost unnoticed, so its early read is *unconfirmed*. A commit checks the lock and the
key's version. A call that ends without a commit must read the key again before it tells its caller anything.
"""

import asyncio
import math
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from typing import Any

from synod.base import NotApplied, OutcomeUnknown, UserError
from synod.framework.key_locks import Key
from synod.framework.state import TooLarge
from synod.framework.state.commit import COMMIT_BYTES_MAX, Collision, Commit, Versioned
from synod.framework.state.location import LocatedStore
from synod.framework.state.models import EMPTY, decode
from synod.wire import VERSION_ANY

from .direct_writes import Turn
from .locks import HeldLock, Refusal, not_acquired
from .replicas import check_replaceable, state_key
from .requests import WriteOptions
lazy from ._system_connection import SystemConnection


class LockedKey:
    """A key with its lock. After `load`, `versioned` is its stored state."""

    def __init__(self, system: SystemConnection, lock: HeldLock) -> None:
        self.lock, self.name = lock, state_key(lock.key)
        self.versioned = Versioned(EMPTY)
        self.is_unconfirmed = False
        self._system = system

    async def load(self, *, is_replaced: bool = False) -> dict[str, Any]:
        """Return the key's state, or raise `UserError` if it is not a value of named nodes.

        `is_replaced` says that the new value does not depend on this state, so it does not matter whether the key has expired.
        """
        versioned = await self._early_state(is_replaced=is_replaced)
        self.is_unconfirmed = versioned is not None and not self.lock.ends_with_request
        if versioned is None:
            versioned = (await self._system.store().load(self.name, self.lock, None)).versioned
            assert versioned is not None
        self.versioned, state = versioned, decode(versioned.state)
        check_replaceable(state, self.name)
        return state

    async def _early_state(self, *, is_replaced: bool) -> Versioned | None:
        """Return the state that was read with the lock, unless it must be read again."""
        versioned = await self.lock.begin_load()
        # While disconnected, a load fails with the certainty that nothing has changed. A commit could not promise that.
        if versioned is None or (cell := self._system.cell) is None or cell.state != "connected":
            return None
        if asyncio.get_running_loop().time() < versioned.fresh_until:
            return versioned
        if is_replaced and not self.lock.ends_with_request:
            versioned.fresh_until = math.inf
            return versioned
        return None

    async def confirm(self) -> None:
        """Read an unconfirmed key again. If it has changed, raise `LockLost` or `KeyExpired`."""
        if not self.is_unconfirmed:
            return
        expected = self.versioned.state
        await self.load()
        if self.versioned.state != expected:
            if (cell := self._system.cell) is not None:
                await self.lock.is_lost(cell)
            self.lock.check()
            raise _key_expired(self.name)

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
    system.check_loop()
    lock = await system.locks.acquire(key, seconds, owner, ends_with_request=True, turn=turn)
    return lock if isinstance(lock, Refusal) else LockedKey(system, lock)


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


def _key_expired(name: str) -> KeyExpired:
    what = repr(name) if name else "a key"
    return KeyExpired(f"{what} expired or was changed during the call. Nothing was saved. Try again.")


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
    except OutcomeUnknown, asyncio.CancelledError:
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
            raise _key_expired(error.key) from None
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
