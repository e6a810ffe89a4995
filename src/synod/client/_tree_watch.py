"""Follows all znodes below a path, for a caller that keeps a copy of them.

A recursive watch ends with its connection, and the protocol cannot tell it what happened between two connections.
`missed_events` finds that out with ordinary watches.
"""

from collections.abc import Iterable

from synod.base import SessionExpired
from synod.wire import EVENT_NONE, WATCH_PERSISTENT_RECURSIVE, AddWatch, WatcherEvent

from ._cell import Cell
from ._own_clients import session_of
from .protocol._watches import Watcher, set_watches


async def watch_tree(cell: Cell, path: str, watcher: Watcher) -> None:
    """Report every change at or below a path, until the connection ends. Call this again on each new connection."""
    session_of(cell).watches.add_tree(path, watcher)  # first, because an event may directly follow the response
    await cell.submit(AddWatch(path, WATCH_PERSISTENT_RECURSIVE), path, None, repeatable=True)


async def missed_events(
    cell: Cell, zxid: int, *, data: Iterable[str] = (), children: Iterable[str] = ()
) -> list[WatcherEvent]:
    """Return an event for each of these znodes that is missing, or whose data or children have changed after a zxid.

    This leaves a watch on each of the other znodes, so close the client afterward.

    Raises:
        SessionExpired: events may have been lost.
    """
    events: list[WatcherEvent] = []
    session_of(cell).watches.add_tree("/", events.append)
    await cell.sync()
    for request in set_watches(zxid, (data, (), children), len(cell.chroot)):
        await cell.submit(request, "/", None, repeatable=True)  # the events precede the response
    if any(event.type == EVENT_NONE for event in events):
        raise SessionExpired("the session expired while it was searching for changes. Nothing was changed.")
    return events.copy()  # closing the client adds an event
