"""The table of a client's registered watches, and the rules for which of them an event triggers.

The server's watches fire once and belong to a connection. After a reconnect the client registers them again (`restore`)
with the last zxid that it has seen. If a znode changed after that zxid, the server fires the watch immediately.

A watch whose watchers were all removed stays on the server until it fires. Such *abandoned* watches are counted,
because a replica limits the number of watches per connection. When there are many, they are removed (`take_abandoned`).

A *tree* watcher gets every event at or below its path until the session ends. Its watch is not restored: see `client/_tree_watch`.

Ref: Apache ZooKeeper 3.8, `ZKWatchManager.materialize`; `removeWatches` of its protocol.
"""

import itertools
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from typing import Final

from synod.wire import (
    EVENT_CHILDREN_CHANGED,
    EVENT_CREATED,
    EVENT_DATA_CHANGED,
    EVENT_DELETED,
    WATCHER_CHILDREN,
    WATCHER_DATA,
    RemoveWatches,
    SetWatches,
    WatcherEvent,
)

type Watcher = Callable[[WatcherEvent], object]
"""Called once with an event. EVENT_NONE means that the watch is gone, and that the caller should read again: the
session has ended (`state` says how), or a replica refused to set the watch again (`state` is 0)."""


class CoalescedEvent(WatcherEvent):
    """An event after a reconnect. It stands for everything that happened to the znode during the disconnection."""

    __slots__ = ()


DATA: Final = 0
EXIST: Final = 1
CHILD: Final = 2

_USED_UP: Final = {
    EVENT_CREATED: (DATA, EXIST),
    EVENT_DATA_CHANGED: (DATA, EXIST),
    EVENT_DELETED: (DATA, EXIST, CHILD),
    EVENT_CHILDREN_CHANGED: (CHILD,),
}

_TYPES: Final = (WATCHER_DATA, WATCHER_DATA, WATCHER_CHILDREN)
"""The protocol's watcher type of each kind; DATA and EXIST have the same one."""

_TABLES: Final = {WATCHER_DATA: (DATA, EXIST), WATCHER_CHILDREN: (CHILD,)}

_FRAME_BYTES: Final = 128 * 1024
"""Maximum length of the paths in one SetWatches frame, so that the frame stays below the server's limit. ZooKeeper's
own client uses the same value. A longer path gets a frame of its own."""

RESTORE_BYTES: Final = 19
"""How many bytes longer the SetWatches request for one watch is than the read that has set the watch."""


def type_of(kind: int) -> int:
    """Return the protocol's watcher type for this kind of watch."""
    return _TYPES[kind]


class WatchTable:
    """Watchers by kind and path.

    Invariant: a path that is a key has at least one watcher.
    Invariant: an abandoned watch has no watcher of its type at its path.
    """

    __slots__ = ("_abandoned", "_tables", "_trees")

    def __init__(self) -> None:
        self._tables: tuple[dict[str, list[Watcher]], ...] = ({}, {}, {})
        self._abandoned: dict[tuple[int, str], None] = {}  # (type, path), the oldest first
        self._trees: dict[str, Watcher] = {}

    def __len__(self) -> int:
        return sum(len(table) for table in self._tables)

    @property
    def abandoned(self) -> int:
        """Number of watches on the server that have no watcher here."""
        return len(self._abandoned)

    def has(self, path: str, watcher: Watcher) -> bool:
        """Whether this watcher waits for an event at this path."""
        return any(watcher in table.get(path, ()) for table in self._tables)

    def add(self, kind: int, path: str, watcher: Watcher) -> None:
        """Register a watcher, after the reply to its read has shown that the server has set the watch."""
        self._abandoned.pop((_TYPES[kind], path), None)
        watchers = self._tables[kind].setdefault(path, [])
        if watcher not in watchers:
            watchers.append(watcher)

    def add_tree(self, path: str, watcher: Watcher) -> None:
        """Register the one watcher of a path and of everything below it."""
        self._trees[path] = watcher

    def abandon(self, kind: int, path: str) -> None:
        """Note a watch on the server whose watcher was removed."""
        type_ = _TYPES[kind]
        if not any(path in self._tables[table] for table in _TABLES[type_]):
            self._abandoned[type_, path] = None

    def remove(self, path: str, watcher: Watcher) -> None:
        """Never call this watcher again; it need not be registered."""
        for kind, table in enumerate(self._tables):
            watchers = table.get(path)
            if watchers is not None and watcher in watchers:
                watchers.remove(watcher)
                if not watchers:
                    del table[path]
                    self.abandon(kind, path)

    def take_abandoned(self, count: int, spared: Container[tuple[int, str]]) -> list[RemoveWatches]:
        """Forget the oldest abandoned watches; returns the requests that remove them from the server.

        Args:
            count: the maximum number.
            spared: types and paths of reads in flight that set the same watch again.
        """
        oldest = [key for key in itertools.islice(self._abandoned, count) if key not in spared]
        for key in oldest:
            del self._abandoned[key]
        return [RemoveWatches(path, type_) for type_, path in oldest]

    def fire(self, event: WatcherEvent) -> list[Watcher]:
        """Remove and return the watchers that an event is for."""
        fired: list[Watcher] = []
        for root, watcher in self._trees.items():
            if root == "/" or f"{event.path}/".startswith(f"{root}/"):
                fired.append(watcher)
        for kind in _USED_UP.get(event.type, ()):
            if self._abandoned:
                self._abandoned.pop((_TYPES[kind], event.path), None)
            for watcher in self._tables[kind].pop(event.path, ()):
                if watcher not in fired:
                    fired.append(watcher)
        return fired

    def clear(self) -> list[tuple[str, Watcher]]:
        """Remove all watchers, and return them with their paths."""
        everything = [(path, w) for table in self._tables for path, watchers in table.items() for w in watchers]
        everything += self._trees.items()
        self._trees.clear()
        for table in self._tables:
            table.clear()
        self._abandoned.clear()
        return everything

    def restore(self, zxid: int, chroot_length: int = 0) -> Iterator[SetWatches]:
        """Return the requests that set all watches again on a new connection; each leaves space for a chroot."""
        self._abandoned.clear()
        return set_watches(zxid, self._tables, chroot_length)


def set_watches(zxid: int, paths: Sequence[Iterable[str]], chroot_length: int) -> Iterator[SetWatches]:
    """Yield the requests that set watches as of a zxid. `paths` has those of DATA, EXIST and CHILD."""
    kinds: tuple[list[str], ...] = ([], [], [])
    size = 0
    for kind, table in enumerate(paths):
        for path in table:
            more = 4 + 4 * (chroot_length + len(path))  # a character takes at most four bytes
            if size and size + more > _FRAME_BYTES:
                yield SetWatches(zxid, *map(tuple, kinds))
                kinds, size = ([], [], []), 0
            kinds[kind].append(path)
            size += more
    if size:
        yield SetWatches(zxid, *map(tuple, kinds))
