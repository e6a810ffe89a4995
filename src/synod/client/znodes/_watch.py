"""`Cell.watch`: iterates over the states of one znode, across one-shot watches, connections and sessions.

A protocol watch fires once, and reports only that something has changed. So the iterator reads the znode and sets the
watch in one request, waits, and reads again. It never misses the latest state. The counters in the stat show whether it
missed intermediate states. They restart when a znode is recreated, so after a creation or a deletion the zxid of the
event is compared too.
"""

import asyncio
import contextlib
from typing import NamedTuple, Self

from synod.base import NoAuth, NoNode, SessionExpired, SynodError
from synod.base._internal import next_version
from synod.client.protocol._event_zxids import zxid_of
from synod.client.protocol._watches import CHILD, CoalescedEvent
from synod.wire import (
    EVENT_CREATED,
    EVENT_DELETED,
    EVENT_NONE,
    STATE_CLOSED,
    Exists,
    GetChildren,
    GetData,
    Stat,
    WatcherEvent,
    take_children_stat,
    take_data,
    take_stat,
)

lazy from ._client import Client


class Change(NamedTuple):
    """The state of a watched znode, as `Cell.watch` yields it.

    Attributes:
        path: the znode's path.
        data: the znode's value. None if the znode does not exist, or if you watch its children.
        stat: the znode's `Stat`. None if the znode does not exist.
        children: the sorted names of the znode's children if you watch them and the znode exists. Otherwise None.
        gap: True if at least one state was skipped since the previous `Change`, or may have been. The client cannot be
            sure if the znode was created or deleted while it was disconnected, or if a sibling was created or deleted
            right after the znode's deletion. With Apache ZooKeeper before 3.9, a creation and a deletion that cancel
            each other out may go unnoticed.

    Example:
        ```python
        async for change in cell.watch("/config"):
            print("deleted" if change.stat is None else change.data)
        ```
    """

    path: str
    data: bytes | None
    stat: Stat | None
    children: tuple[str, ...] | None = None
    gap: bool = False


class Changes:
    """An iterator over the changes of one znode: see `Cell.watch`.

    No change is lost when a step is cancelled or times out: the next step resumes from the same point. Concurrent steps
    are serialized.
    """

    def __init__(self, cell: Client, path: str, *, children: bool) -> None:
        self._cell = cell
        self._path = path
        self._children = children
        self._last: Change | None = None
        self._cause: WatcherEvent | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._bell: _FirstEvent | None = None  # the watcher of the last read
        self._step = asyncio.Lock()
        self._is_over = False

    def __aiter__(self) -> Self:
        """Return this iterator."""
        return self

    async def __anext__(self) -> Change:
        """Wait for the next change; the first one is the present state."""
        async with self._step:
            while not self._is_over:
                change = await self._next()
                if change is not None:
                    return change
            raise StopAsyncIteration

    async def _next(self) -> Change | None:
        """Wait for an event, if a watch is set, and read again; None when that shows nothing new."""
        if self._bell is not None:
            self._cause = await self._bell.rung()
            self._unwatch()
            if self._cause.type == EVENT_NONE and self._cause.state == STATE_CLOSED:
                self._is_over = True
                return None
        last, cause, first_event = self._last, self._cause, _FirstEvent()
        self._loop = asyncio.get_running_loop()
        try:
            present = await _read(self._cell, self._path, first_event, children=self._children)
            has_gap = last is not None and (
                _has_gap(last, present, cause) or await _was_recreated(self._cell, last, present, zxid_of(cause))
            )
        except BaseException as error:
            self._cell.unwatch(self._path, first_event.put)
            if not isinstance(error, SynodError):
                raise
            self._cell.check_owner()
            if self._cell.is_closed:
                self._is_over = True
            elif isinstance(error, SessionExpired):
                self._cause = WatcherEvent(EVENT_NONE, 0, self._path)
            else:
                raise
            return None
        self._last, self._bell = present, first_event
        if self._is_over:
            self._unwatch()
            return None
        if last is None:
            return present
        return present._replace(gap=has_gap) if _differs(last, present, cause) else None

    async def aclose(self) -> None:
        """Stop watching; a step that waits ends the iteration."""
        self._is_over = True
        if self._bell is not None:
            self._bell.put(WatcherEvent(EVENT_NONE, STATE_CLOSED, self._path))
            self._unwatch()

    def __del__(self) -> None:
        """Remove the watcher if a `for` loop was left early. The garbage collector may run in any thread."""
        if self._bell is not None and self._loop is not None:
            with contextlib.suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(self._cell.unwatch, self._path, self._bell.put)

    def _unwatch(self) -> None:
        if self._bell is not None:
            self._cell.unwatch(self._path, self._bell.put)
            self._bell = None


class _FirstEvent:
    """A watcher that keeps the first event."""

    __slots__ = ("_event", "_heard")

    def __init__(self) -> None:
        self._event = asyncio.Event()
        self._heard: WatcherEvent | None = None

    def put(self, event: WatcherEvent) -> None:
        if self._heard is None:
            self._heard = event
            self._event.set()

    async def rung(self) -> WatcherEvent:
        await self._event.wait()
        assert self._heard is not None
        return self._heard


async def _read(cell: Client, path: str, first_event: _FirstEvent, *, children: bool) -> Change:
    """Return the present state, and set a watch with the same request."""
    while True:
        try:
            if children:
                names, stat = await cell.submit(
                    GetChildren(path, watch=True, with_stat=True), path, take_children_stat,
                    forever=True, watcher=first_event.put, kind=CHILD, repeatable=True,
                )  # fmt: skip
                return Change(path, None, stat, tuple(sorted(names)))
            data, stat = await cell.submit(
                GetData(path, watch=True), path, take_data, forever=True, watcher=first_event.put, repeatable=True
            )
            return Change(path, data, stat)
        except NoNode:
            pass
        try:
            await cell.submit(
                Exists(path, watch=True), path, take_stat, forever=True, watcher=first_event.put, repeatable=True
            )
        except NoNode:
            return Change(path, None, None)
        cell.unwatch(path, first_event.put)  # it was created between the two requests: read again


def _differs(last: Change, present: Change, cause: WatcherEvent | None) -> bool:
    if last.stat is None or present.stat is None:
        return last.stat is not present.stat or cause is not None
    if last.stat.czxid != present.stat.czxid:
        return True
    if last.children is None:  # zxids, and not only the counters, which a restore sets back
        return last.stat.mzxid != present.stat.mzxid or _count(last) != _count(present)
    return last.stat.pzxid != present.stat.pzxid or _count(last) != _count(present)


def _has_gap(last: Change, present: Change, cause: WatcherEvent | None) -> bool:
    """Whether a state between the two was missed."""
    kind = EVENT_NONE if cause is None or isinstance(cause, CoalescedEvent) else cause.type
    if last.stat is None:
        return present.stat is None or kind != EVENT_CREATED or _count(present) != 0
    if present.stat is None:
        return kind != EVENT_DELETED
    if last.stat.czxid != present.stat.czxid:
        return True
    if present.children is None:
        return present.stat.version != next_version(last.stat.version)
    return (present.stat.cversion - last.stat.cversion) % (1 << 32) != 1  # it wraps too, but does not skip -1


async def _was_recreated(cell: Client, last: Change, present: Change, zxid: int | None) -> bool:
    """Whether the znode may have been created again after the creation or deletion that has this zxid."""
    if zxid is None:
        return False
    if present.stat is not None:
        return last.stat is None and present.stat.czxid > zxid
    parent = present.path.rpartition("/")[0] or "/"  # a deleted znode leaves a trace only there
    try:
        stat = await cell.submit(Exists(parent, watch=False), parent, take_stat, forever=True, repeatable=True)
    except NoNode, NoAuth:
        return True
    return stat.pzxid > zxid


def _count(change: Change) -> int:
    """Return the counter of what is watched: of changes to the data, or to the list of children."""
    assert change.stat is not None
    return change.stat.version if change.children is None else change.stat.cversion
