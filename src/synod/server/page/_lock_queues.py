"""Reads a lock from the names of its znodes: who holds it, and who waits for it.

A lock is a directory with one ephemeral sequential znode for each holder or waiter (a "contender"). The lowest sequence
number holds the lock. The name contains a marker: `__lock__`, `__rlock__` (a reader) or `__lease__` (a semaphore) for synod
and kazoo, and `-lock-` or `-latch-` for Curator. synod's names also say where the contender runs: `PROGRAM.HOST.PID.TASK-<digits>__lock__<number>`.

The dashboard does not apply a semaphore's limit, so all its clients appear as holders. Candidates in an election appear as waiters.
"""

import re
from dataclasses import dataclass, field
from typing import Any, Final, Protocol
from urllib.parse import unquote

from synod.base import JOBS_PATH, LEASE_MARK, LOCK_MARK, READ_LOCK_MARK, SHARDS_PATH
from synod.formats import Origin, readable_lock_path
lazy from synod.core.tree import Tree

from ._authorized_view import AuthorizedView, Document, text

_CONTENDER: Final = re.compile(
    rf"(?P<id>.*?)(?P<mark>{LOCK_MARK}|{READ_LOCK_MARK}|{LEASE_MARK}|-lock-|-latch-)(?P<number>-?\d{{1,12}})$".encode(),
    re.DOTALL,
)

_LONG_KEY: Final = re.compile(r"/%%([^/]{90,}?)(?:%[0-9A-F]?)?-[0-9a-f]+$")
"""The name of a long key's lock: its encoded beginning, which may end within an escape, and its digest."""

_INTERNAL: Final = re.compile(
    rf".*(?:{SHARDS_PATH}/[^/]+/(?:planner|owners/[0-9a-f]+)|{JOBS_PATH}/[^/]+/(?:[^/]+/leader|\.beat))".encode()
)
"""Paths of synod's own locks, below any chroot: the shards of services, and the elections for services and jobs."""

SHARED_MARKS: Final = (READ_LOCK_MARK.encode(), LEASE_MARK.encode())
"""Marks of contenders that do not exclude each other: readers, and the clients of a semaphore."""

LISTED_CONTENDERS_MAX: Final = 10
"""How many contenders of each lock the list of locks shows."""

IDENTIFIER_BYTES_MAX: Final = 200
"""Maximum part of a contender's identifier that is shown."""


@dataclass(slots=True)
class Contender:
    """A holder of a lock, or a waiter.

    Args:
        path: the path of its znode.
        number: the sequence number of its znode, which decides its place in the queue.
        since_ms: when its znode was created. For a holder, use `state_since_ms`, which leaves out its wait.
        token: its fencing token.
        is_shared: whether other shared contenders may hold the lock at the same time.
        identifier: the text that the client supplied. Check the znode's ACL before you show it to a viewer.
        origin: its program, host, process and task. None if the znode's name does not contain them.

    Attributes:
        task: identifies who holds or waits: the session, host, process and task, or only the session if there is no origin.
    """

    path: bytes
    number: int
    session: int
    since_ms: int
    token: int
    is_shared: bool
    identifier: str
    origin: Origin | None = None
    task: object = field(init=False)

    def __post_init__(self) -> None:
        origin = self.origin
        self.task = (self.session, origin.host, origin.pid, origin.task) if origin else self.session

    @property
    def lock_path(self) -> bytes:
        """The path of the lock that it holds or waits for."""
        return self.path.rpartition(b"/")[0]

    def state_since_ms(self, tree: Tree) -> int:
        """Return since when it holds the lock, or since when it waits."""
        return tree.handovers.acquired_ms.get(self.path, self.since_ms)

    def describe(self, view: AuthorizedView) -> Document:
        """Return the dashboard's JSON for this contender.

        `silent_ms` is the time since its last heartbeat, if heartbeats have stopped. Its session then expires in `passes_in_ms`.
        """
        silent_ms = view.silent_ms(self.session)
        session = view.tree.sessions.get(self.session)
        return {
            "node": text(self.path.rpartition(b"/")[2]),
            "name": self.name_for(view),
            "host": self.origin.host if self.origin else "",
            "pid": self.origin.pid if self.origin else 0,
            "session": f"0x{self.session:x}",
            "since_ms": self.state_since_ms(view.tree),
            "silent_ms": silent_ms,
            "passes_in_ms": max(0, session.timeout_ms - silent_ms) if silent_ms and session is not None else None,
        }

    def name_for(self, view: AuthorizedView) -> str:
        """Return its identifier if it has one that the viewer may read, and otherwise the name of its program."""
        identifier = text((view.value(self.path) or b"")[:IDENTIFIER_BYTES_MAX])
        return identifier or (self.origin.what if self.origin else "")

    def matches(self, search: str, view: AuthorizedView) -> bool:
        """Whether its name, host, process ID or session ID contains a search text, which must be in lower case."""
        place = f"{self.origin.host}:{self.origin.pid}" if self.origin else ""
        return search in f"{self.name_for(view)}\n{place}\n0x{self.session:x}".lower()


@dataclass(slots=True)
class Queue:
    """A lock with its contenders. After `sort`, the holders come first, and then the waiters in the order of their arrival.

    Attributes:
        is_internal: whether it is one of synod's own locks.
    """

    path: bytes
    contenders: list[Contender] = field(default_factory=list)
    is_internal: bool = field(init=False)

    def __post_init__(self) -> None:
        self.is_internal = _INTERNAL.fullmatch(self.path) is not None

    def add(self, tree: Tree, path: bytes) -> None:
        """Add the znode at `path`, if it still exists and is a contender."""
        node = tree.nodes.get(path)
        contender = None if node is None else contender_of(path, node)
        if contender is not None:
            self.contenders.append(contender)

    def sort(self) -> None:
        """Put the contenders in the order in which they get the lock."""
        if len(self.contenders) > 1:
            self.contenders.sort(key=lambda contender: contender.number)

    def holders(self) -> list[Contender]:
        """Return the first contender, or all shared contenders before the first exclusive one."""
        if not self.contenders[0].is_shared:
            return self.contenders[:1]
        for position, contender in enumerate(self.contenders):
            if not contender.is_shared:
                return self.contenders[:position]
        return self.contenders[:]

    def waiters(self) -> list[Contender]:
        """Return the contenders that do not hold the lock yet."""
        return self.contenders[len(self.holders()) :]

    def path_matches(self, search: str) -> bool:
        """Whether its path, as stored, displayed or decoded, contains a search text, which must be in lower case.

        The path of a long key has only the key's beginning, so a text that contains this beginning matches too.
        """
        path = text(self.path)
        if "%" not in path:
            return search in path.lower()
        if any(search in spelling.lower() for spelling in (path, readable_lock_path(path), unquote(path))):
            return True
        long_key = _LONG_KEY.search(path)
        return long_key is not None and unquote(long_key[1], errors="ignore").lower() in search

    def refreshed(self, tree: Tree) -> Queue | None:
        """Return the queue without the contenders that have left since the scan, or None if the lock is free now.

        A moment after a scan, a busy lock has only new contenders. So the lock is read again, unless more remain than the list shows.
        """
        remaining = [contender for contender in self.contenders if contender.path in tree.nodes]
        if len(remaining) == len(self.contenders):
            return self
        if len(remaining) > LISTED_CONTENDERS_MAX:
            return Queue(self.path, remaining)
        return _read_queue(tree, self.path)


class Ephemeral(Protocol):
    """The fields that a contender is built from: those of its znode, or of the record of a deleted znode."""

    owner: int
    ctime: int
    czxid: int
    data: Any


def contender_of(path: bytes, node: Ephemeral) -> Contender | None:
    """Return the contender that an ephemeral znode stands for, or None if its name has no marker of a lock."""
    match = _CONTENDER.match(path.rpartition(b"/")[2])
    if match is None:
        return None
    return Contender(
        path=path,
        number=int(match["number"]),
        session=node.owner,
        since_ms=node.ctime,
        token=node.czxid,
        is_shared=match["mark"] in SHARED_MARKS,
        identifier=text((node.data or b"")[:IDENTIFIER_BYTES_MAX]),
        origin=Origin.of(text(match["id"])),
    )


def queue_at(tree: Tree, path: str) -> Queue | None:
    """Return the current queue of the lock at `path`, or None if the lock is free."""
    return _read_queue(tree, path.encode(errors="surrogatepass"))


def _read_queue(tree: Tree, path: bytes) -> Queue | None:
    directory = tree.nodes.get(path or b"/")
    if directory is None:
        return None
    queue = Queue(path.rstrip(b"/"))
    for child in directory.children or ():
        queue.add(tree, child)
    queue.sort()
    return queue if queue.contenders else None


def holder_named(tree: Tree, path: str, name: str) -> str:
    """Check that the znode `name` holds the lock at `path` now. Return its identifier, or else `name`; "" if it is no holder."""
    queue = queue_at(tree, path)
    if queue is None:
        return ""
    for holder in queue.holders():
        if holder.path.endswith(f"/{name}".encode(errors="surrogatepass")):
            return holder.identifier or name
    return ""
