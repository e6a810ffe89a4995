"""Why the previous holders of a lock lost it. A replica knows only the losses since it started: see `synod.core.tree`.

A holder was *unresponsive* if it crashed, froze or was disconnected for longer than its session timeout. Otherwise, an
operator broke the lock, or another client deleted the znode. A lock that was broken through a different replica also
appears as deleted by a client. Holders that released the lock or closed their session are not listed.
"""

from collections import OrderedDict
from typing import Any, Final

from synod.core.tree import permits_read
lazy from synod.core.tree import Loss, Tree

from ._authorized_view import AuthorizedView, Document, text
from ._lock_queues import SHARED_MARKS, Contender, contender_of

BEFORE_MAX: Final = 3
"""Former holders of a lock that are shown."""

TAKEN_MAX: Final = 1_000
"""Locks of which this replica knows which operator has broken them."""


class Losses:
    """An index of this replica's lost locks by path, shared by all viewers."""

    def __init__(self) -> None:
        self._taken: OrderedDict[str, tuple[str, str]] = OrderedDict()
        self._read: tuple[Tree | None, int] = None, 0
        self._found: dict[bytes, list[tuple[Loss, Contender]]] = {}

    def taken(self, path: str, by: str, why: str) -> None:
        """Note which operator takes a lock from the contender at a path, and why. `by` may be empty."""
        self._taken[path] = by, why
        if len(self._taken) > TAKEN_MAX:
            self._taken.popitem(last=False)

    def of(self, view: AuthorizedView, lock: bytes) -> list[Document]:
        """Return the latest holders that lost a lock, the last one first."""
        tree = view.tree
        if self._read != (tree, tree.losses.count):
            self._read = tree, tree.losses.count
            self._sort(tree)
        found = self._found.get(lock, ())
        shown = lock
        while shown and shown not in tree.nodes:
            shown = shown.rpartition(b"/")[0]  # the cell deletes empty directories of locks after a while
        if not found or not view.may_list(shown):
            return []
        return [
            self._described(view, loss, one) for loss, one in found if permits_read(loss.acl_above, view.identities)
        ]

    def _sort(self, tree: Tree) -> None:
        self._found = {}
        for loss in reversed(tree.losses.kept):
            one = contender_of(loss.path, loss)
            if one is None:
                continue
            shares = one.is_shared and any(mark in loss.first for mark in SHARED_MARKS)
            known = self._found.setdefault(one.lock_path, [])
            if (loss.first == loss.path or shares) and len(known) < BEFORE_MAX:
                known.append((loss, one))

    def _described(self, view: AuthorizedView, loss: Loss, one: Contender) -> Document:
        identifier = one.identifier if permits_read(loss.acl, view.identities) else ""
        taken = self._taken.get(text(loss.path))
        by, why = taken or (f"0x{loss.by:x}" if loss.by else "", "")
        origin: Any = one.origin
        return {
            "name": identifier or (origin.what if origin else ""),
            "host": origin.host if origin else "",
            "pid": origin.pid if origin else 0,
            "session": f"0x{one.session:x}",
            "since_ms": one.since_ms,
            "lost_ms": loss.at_ms,
            "reason": "operator" if taken else "client" if loss.by else "silent",
            "silent_ms": loss.timeout_ms,
            "by": by,
            "why": why,
        }
