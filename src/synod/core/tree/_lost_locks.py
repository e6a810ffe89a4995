"""A history of lost locks: sequential ephemeral znodes that were deleted by an expiry or by another session.

The history helps an operator find out why a lock or a place in its queue was lost. It is local to each replica and
starts empty after a restart. No reply, digest or snapshot depends on it. Nothing is recorded when a client deletes its
own znodes or closes its session, so an ordinary release costs nothing.
"""

from collections import deque
from itertools import islice
from typing import Final

from ._acl import Acl
from ._session import Session
from ._znode import Znode

LOSSES_MAX: Final = 1_000
"""Maximum number of notes that are kept, and of those that the end of one session leaves."""

NUMBER_BYTES: Final = 10
"""Length of the number in the name of a sequential znode."""

AHEAD_MAX: Final = 8
"""Number of siblings that are searched for the lowest sequence number. Children are stored in order of creation, so the
lowest is among the first few, even while some of them are being replaced."""

VALUE_BYTES_MAX: Final = 200
"""Maximum part of a znode's value that a note keeps."""


class Loss:
    """The record of one lost znode, with the attributes that it had.

    Attributes:
        acl_above: the parent's ACL, which is copied because the parent may be deleted later. Only a client that may
            read the parent may see this znode's name.
        first: the path of the sibling that had the lowest sequence number, which may be this znode.
        at_ms: when the znode was deleted.
        timeout_ms: the timeout of the expired session; 0 if another session deleted the znode.
        by: the session that deleted the znode; 0 if its own session expired.
    """

    __slots__ = ("acl", "acl_above", "at_ms", "by", "ctime", "czxid", "data", "first", "owner", "path", "timeout_ms")

    def __init__(self, node: Znode, parent: Znode, at_ms: int, timeout_ms: int, by: int) -> None:
        self.path: bytes = node.path
        self.data: bytes = (node.data or b"")[:VALUE_BYTES_MAX]
        self.acl: Acl = node.acl
        self.acl_above: Acl = parent.acl
        self.owner: int = node.owner
        self.ctime: int = node.ctime
        self.czxid: int = node.czxid
        self.first: bytes = _first_of(parent)
        self.at_ms = at_ms
        self.timeout_ms = timeout_ms
        self.by = by


class Losses:
    """The most recent records of lost znodes, oldest first."""

    __slots__ = ("count", "kept")

    def __init__(self) -> None:
        self.kept: deque[Loss] = deque(maxlen=LOSSES_MAX)
        self.count = 0
        """How many there have ever been, so that a reader notices new ones."""

    def deleted(self, node: Znode, parent: Znode, at_ms: int, by: int) -> None:
        """Record that a session is deleting another session's ephemeral znode. Call this before the deletion."""
        loss = loss_of(node, parent, at_ms, by)
        if loss is not None:
            self.add(loss)

    def ended(self, session: Session, nodes: dict[bytes, Znode], at_ms: int) -> None:
        """Note that a silent session ends. Call this before its ephemerals are gone."""
        left = LOSSES_MAX
        for path in session.ephemerals:
            if left and path[-NUMBER_BYTES:].isdigit():
                left -= 1
                parent = nodes[path[: path.rfind(b"/")] or b"/"]
                self.add(Loss(nodes[path], parent, at_ms, session.timeout_ms, 0))

    def add(self, loss: Loss) -> None:
        """Keep a note."""
        self.kept.append(loss)
        self.count += 1


def loss_of(node: Znode, parent: Znode, at_ms: int, by: int) -> Loss | None:
    """Return the note for an ephemeral that another session deletes, perhaps in a transaction that is refused in the end.

    None if the znode has no number. Call this before it is gone.
    """
    return Loss(node, parent, at_ms, 0, by) if node.path[-NUMBER_BYTES:].isdigit() else None


def _first_of(parent: Znode) -> bytes:
    """Return the path of the child with the lowest number."""
    return min(islice(parent.children or (), AHEAD_MAX), key=_number_of, default=b"")


def _number_of(path: bytes) -> bytes:
    return path[-NUMBER_BYTES:]
