"""Checkers for locks and watches: pure functions that work on simulated histories, recorded ones and your own.

The checkers for registers are in `_linearizability`.
"""

from bisect import bisect_right
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Literal

from synod.base import Micros
from synod.wire import EVENT_CHILDREN_CHANGED, EVENT_DATA_CHANGED


@dataclass(frozen=True, slots=True)
class Holding:
    """An interval during which a client was entitled to believe that it held a lock.

    Attributes:
        lock: The name of the lock.
        client: The client that held the lock.
        token: The fencing token.
        since: The start of the interval, in microseconds.
        until: The end of the interval, in microseconds.

    Example:
        ```python
        assert exclusive([Holding("/a", 1, 7, since=0, until=10), Holding("/a", 2, 9, since=10, until=20)]) is None
        ```
    """

    lock: str
    client: int
    token: int
    since: Micros
    until: Micros


def exclusive(holdings: Sequence[Holding]) -> str | None:
    """Check that no two clients held a lock concurrently, and that fencing tokens increased.

    Args:
        holdings: The intervals, in any order.

    Returns:
        A description of the violation, or `None`.
    """
    by_lock: dict[str, list[Holding]] = {}
    for holding in holdings:
        by_lock.setdefault(holding.lock, []).append(holding)
    for lock, held in sorted(by_lock.items()):
        held.sort(key=lambda h: (h.since, h.until))
        longest = held[0]  # of those so far, the one that ends last: it need not be the one before
        for before, after in pairwise(held):
            if after.since < longest.until and after.client != longest.client:
                return (
                    f"{lock} was held by client {longest.client} until {longest.until} and by client {after.client} "
                    f"from {after.since}"
                )
            longest = max(longest, after, key=lambda h: h.until)
            if after.token < before.token or (after.token == before.token and after.client != before.client):
                return f"{lock} was given the token {after.token} after the token {before.token}"
    return None


@dataclass(frozen=True, slots=True)
class Seen:
    """One thing that a connection observed.

    Attributes:
        kind: `"armed"` if a watch was set, `"event"` for a watch event, or `"reply"` for a response.
        path: The path of the znode.
        zxid: The zxid of the event, or the znode's `mzxid` in a response.

    Example:
        ```python
        assert watches_ordered([Seen("armed", "/a", 1), Seen("event", "/a", 2), Seen("reply", "/a", 2)]) is None
        ```
    """

    kind: Literal["armed", "event", "reply"]
    path: str
    zxid: int


def watches_ordered(seen: Sequence[Seen]) -> str | None:
    """Check that each watch event arrived before any response that shows its change.

    Args:
        seen: The observations of one connection, in order.

    Returns:
        A description of the violation, or `None`.
    """
    armed: dict[str, int] = {}
    for item in seen:
        if item.kind == "armed":
            armed.setdefault(item.path, item.zxid)
        elif item.kind == "event":
            if item.path not in armed:
                return f"an event for {item.path} came twice, or for a watch that was not set"
            del armed[item.path]
        elif item.path in armed and item.zxid > armed[item.path]:
            return f"a reply showed {item.path} at zxid {item.zxid} before the event of the watch set at {armed[item.path]}"
    return None


@dataclass(frozen=True, slots=True)
class Event:
    """A change as a watch reports it: its zxid, type and path."""

    zxid: int
    type: int
    path: str


@dataclass(slots=True)
class Span:
    """An interval during which a connection had a persistent watch.

    Args:
        recursive: whether the watch covers all descendants. A recursive watch reports no changes of a list of children.
        since: the zxid of the response that set the watch.
        until: all events up to this zxid have reached the client.
        told: the events, in the order of their arrival.
    """

    client: int
    path: str
    recursive: bool
    since: int
    until: int
    told: list[Event]

    def covers(self, change: Event) -> bool:
        """Whether the watch is for this."""
        if self.recursive:
            below = self.path if self.path == "/" else f"{self.path}/"
            return change.type != EVENT_CHILDREN_CHANGED and (change.path == self.path or change.path.startswith(below))
        return change.path == self.path


def watches_complete(
    spans: Sequence[Span], known: Collection[Event], *, spare: Mapping[str, int], secret: Collection[str] = ()
) -> str | None:
    """Check that persistent watches reported every change once, in order, and nothing else. Returns the violation, or None.

    The changes are known from what clients did and saw, and from the events of all watches. All of these must agree.

    Args:
        spans: the watches of all clients.
        known: changes that certainly happened.
        spare: for each path, how many more changes of its value are possible because of writes without a response.
        secret: paths that some clients may not read.
    """
    happened = set(known)
    for span in spans:
        before: set[Event] = set()
        zxid = span.since
        for change in span.told:
            if not span.covers(change):
                return f"{_watcher(span)} was told of {change}"
            # The end of a session takes all its ephemerals at one zxid: their parent is told of each.
            if change in before and change.type != EVENT_CHILDREN_CHANGED:
                return f"{_watcher(span)} was told of {change} twice"
            if change.zxid < zxid or change.zxid == span.since:
                return f"{_watcher(span)} was told of {change} after zxid {zxid}"
            before.add(change)
            zxid = change.zxid
        happened |= before
    for path, writes in spare.items():
        unwritten = sorted(
            c.zxid for c in happened.difference(known) if c.path == path and c.type == EVENT_DATA_CHANGED
        )
        if len(unwritten) > writes:
            return f"watches told of changes of {path} at {unwritten}, and {writes} writes there have no answer"
    order = sorted((c for c in happened if c.path not in secret), key=lambda c: (c.zxid, c.path, c.type))
    zxids = [change.zxid for change in order]
    for span in spans:
        told = set(span.told)
        for change in order[bisect_right(zxids, span.since) : bisect_right(zxids, span.until)]:
            if change not in told and span.covers(change):
                return f"{_watcher(span)} was never told of {change}, and has heard of all up to zxid {span.until}"
    return None


def _watcher(span: Span) -> str:
    return (
        f"client {span.client}, which watches {span.path}{' and below' if span.recursive else ''} since {span.since},"
    )
