"""Helpers for waiting on znodes and for retrying across lost connections and sessions.

`backoff` decides which errors are worth a retry. `wait_changed` shows the pattern for watches: a single request reads
the znode and sets the watch, so no change in between is missed. That request is a `get`, which sets no watch on a
missing znode. A watch on a path that is never created again would last as long as the connection, and a replica limits
the number of watches.
"""

import asyncio
import contextlib
from collections.abc import Coroutine, Iterator
from typing import Any, Final

from synod.base import (
    NoAuth,
    NoNode,
    NotApplied,
    NotReadOnly,
    OutcomeUnknown,
    QuotaExceeded,
    SessionExpired,
    SynodError,
    UserError,
)
from synod.client._errors import Unavailable
from synod.wire import WatcherEvent
lazy from synod.client.connection._lease import Lease

lazy from ._client import Client

RETRY_PAUSE_S: Final = 0.2
"""Pause in seconds before a retry while the cell rejects requests because it is read-only or overloaded."""

WATCH_AFTER_S: Final = 0.1
"""Seconds after which a held lock's znode is watched, in case an operator deletes it. A lock that is held for a shorter
time saves that request; until then the fencing token protects the resource."""

REPLY_GRACE_S: Final = 1.0
"""Maximum time in seconds that a call takes beyond its timeout, to ask the cell whether it has succeeded."""

FIRST_REPLY_S: Final = 0.25
"""Minimum time in seconds that `acquire` and `take` wait for the first response, even with a shorter timeout."""

TRANSIENT_ERRORS: Final = (OutcomeUnknown, Unavailable, NotReadOnly, QuotaExceeded)
"""Errors after which a retry may succeed. The exception is a QuotaExceeded for a permanent limit: see `backoff`."""


class EventQueue:
    """Collects watch events until a task waits for them. Pass `put` as the watcher."""

    __slots__ = ("_events", "_has_events")

    def __init__(self) -> None:
        self._events: list[WatcherEvent] = []
        self._has_events = asyncio.Event()

    def put(self, event: WatcherEvent) -> None:
        """Add an event: a change, or the end of the session."""
        self._events.append(event)
        self._has_events.set()

    async def wait(self) -> list[WatcherEvent]:
        """Wait for an event; returns all events since the last call."""
        await self._has_events.wait()
        self._has_events.clear()
        events, self._events = self._events, []
        return events


@contextlib.contextmanager
def event_queue(cell: Client, *paths: str) -> Iterator[EventQueue]:
    """Yield an `EventQueue` for watches on these paths, and remove its watches on exit."""
    events = EventQueue()
    try:
        yield events
    finally:
        for path in paths:
            cell.unwatch(path, events.put)


def child_of(directory: str, name: str) -> str:
    """Return the path of `name` below a directory, which may be the root."""
    return f"/{name}" if directory == "/" else f"{directory}/{name}"


def parent_of(path: str) -> str:
    """Return the path of the parent."""
    return path.rpartition("/")[0] or "/"


_shielded: Final[set[asyncio.Task[None]]] = set()


async def shielded(closing: Coroutine[Any, Any, None]) -> None:
    """Run cleanup code to completion. If the caller is canceled, the cleanup continues in the background.

    `finally` is not enough: anyio, and therefore Starlette and FastAPI, cancel every later `await` of a canceled task.
    """
    task = asyncio.get_running_loop().create_task(closing)
    _shielded.add(task)
    task.add_done_callback(_shielded.discard)
    await asyncio.shield(task)


async def backoff(cell: Client, error: SynodError) -> None:
    """Wait until a request that failed with `error` can be retried: after a short pause, or after reconnecting.

    Raises:
        SynodError: `error` itself, if a retry cannot succeed: the client is closed, or a permanent limit was exceeded.
    """
    if isinstance(error, UserError) or cell.state == "closed" or not getattr(error, "passes", True):
        raise error
    if cell.state == "connected":
        await asyncio.sleep(RETRY_PAUSE_S)
    else:
        await cell.wait_connected()


async def wait_changed(cell: Client, path: str) -> bool:
    """Wait until the znode at `path` was changed or deleted; also returns after a failed request that may be repeated.

    Returns:
        True when there was no znode.

    Raises:
        SessionExpired: the session ended; the znode may still be there.
        NotApplied: the cell refuses to show both the znode and its siblings, or the client was closed.
    """
    parent = parent_of(path)
    with event_queue(cell, path, parent) as events:
        try:
            try:
                await cell.get(path, watch=events.put)
            except NoAuth:  # an ACL hides the znode and its deletion: watch the parent instead
                names = await cell.children(parent, watch=events.put)
                if path.rpartition("/")[2] not in names:
                    return True
            await events.wait()
        except NoNode:
            return True
        except TRANSIENT_ERRORS as error:
            await backoff(cell, error)
    return False


async def wait_gone(cell: Client, path: str) -> None:
    """Wait until there is no znode at `path`.

    Raises:
        Unavailable: the client was closed.
    """
    while True:
        try:
            if await wait_changed(cell, path):
                return
        except SessionExpired:
            await cell.wait_connected()


async def watch_for_deletion(
    cell: Client, path: str, czxid: int, lease: Lease, *, after_s: float = WATCH_AFTER_S
) -> None:
    """End the lease if another client deletes the znode of a hold. Run this in a separate task.

    A znode at the same path with a different `czxid` belongs to another holder, and counts as a deletion.
    """
    await asyncio.sleep(after_s)
    with contextlib.suppress(NotApplied):  # the session is over or the client closed: that ends the lease by itself
        while not lease.lost.is_set():
            with event_queue(cell, path) as events:
                try:
                    _, stat = await cell.get(path, watch=events.put)
                    if stat.czxid == czxid:
                        await events.wait()
                        continue
                except NoNode:
                    pass
                except TRANSIENT_ERRORS as error:
                    await backoff(cell, error)
                    continue
            lease.lose("its znode was deleted by an operator or another client")
