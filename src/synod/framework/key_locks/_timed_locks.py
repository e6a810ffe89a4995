"""Acquires and releases a lock on time, even if the cell does not respond."""

import asyncio
import contextlib
import re
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Final

from synod.base import SynodError
from synod.client import Cell
from synod.client.recipes import Lock
from synod.runtime.contexts import uninherited

TRY_S: Final = 1.0
"""Maximum wait of a caller that tries once. It covers a healthy cell's response, not another holder's release."""

RELEASE_S: Final = 0.5
"""Maximum wait for the cell to confirm the release of a lock, or of a place in its queue: many round trips. After that the
release continues in the background."""

_NUMBER: Final = re.compile(r"-?\d{10}$", re.ASCII)


async def acquire_in_time(lock: Lock, seconds: float) -> bool:
    """Try to acquire a lock for some seconds; 0 tries once. If this returns False, nothing is held."""
    try:
        async with asyncio.timeout((seconds or TRY_S) + RELEASE_S):
            return await lock.acquire(timeout=seconds, blocking=seconds > 0)
    except TimeoutError:  # the client deletes the place in the queue as soon as the cell answers
        return False


async def release_in_time(lock: Lock) -> None:
    """Release a lock; if the cell does not answer in time, in the background."""
    with contextlib.suppress(SynodError):  # a closed client has ended its session, and the lock with it
        await lock.release_within(RELEASE_S)


async def token_of_holder(cell: Cell, path: str) -> int | None:
    """The fencing token of the current holder of a lock; None if the lock is free or the cell does not answer."""
    with contextlib.suppress(SynodError, TimeoutError):
        async with asyncio.timeout(TRY_S):
            return await _token_of_first(cell, path)
    return None


async def queue_of(cell: Cell, path: str) -> list[str]:
    """Return the znode names of a lock's holder and waiters, in that order."""
    places = {int(found[0]): name for name in await cell.children(path) if (found := _NUMBER.search(name))}
    return [places[number] for number in sorted(places)]


async def _token_of_first(cell: Cell, path: str) -> int | None:
    queue = await queue_of(cell, path)
    stat = await cell.exists(f"{path}/{queue[0]}") if queue else None
    return None if stat is None else stat.czxid


REQUEST_LOCK: ContextVar[tuple[object, Lock] | None] = uninherited(ContextVar("synod_request", default=None))


@contextlib.contextmanager
def running_under(lock: Lock) -> Iterator[None]:
    """Mark the current task, and the threads that it waits for, as running under a lock that `Locks` does not know."""
    before = REQUEST_LOCK.set((asyncio.current_task(), lock))
    try:
        yield
    finally:
        REQUEST_LOCK.reset(before)
