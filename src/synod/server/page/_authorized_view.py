"""Read access to a replica's tree for one dashboard user, who sees only what a client with the same credentials could read.

The exception is that `ip` entries of an ACL grant no access here. A tab says so if it hides something. To see data
below a znode whose children they may not list, users type its path.
"""

import copy
from collections.abc import Callable, Collection, Iterator
from typing import Any, Final

from synod.admin import ReplicaStatus
from synod.core.tree import permits_read
lazy from synod.core.replica import Rights
lazy from synod.core.tree import Tree, Znode

type Identity = tuple[bytes, bytes]
type Document = dict[str, Any]


TEXT_BYTES_MAX: Final = 64 * 1024
"""Maximum part of a value that is sent to a page."""

SILENT_SHARE: Final = 3
"""A live client pings more often than once in this share of its session timeout."""


class AuthorizedView:
    """A replica's state, filtered by the ACLs for one user.

    Args:
        tree: the current tree. Create a view for each request, because installing a snapshot replaces the tree.
        identities: the user's authenticated identities.
        status: the result of `host_status`; None for a view that only reads the tree.
        wall_ms: the current time.
        may_act: whether the user is an operator.
        rights: the limits of the user, if there are any.
    """

    def __init__(
        self,
        tree: Tree,
        identities: list[Identity],
        status: ReplicaStatus | None,
        wall_ms: int,
        *,
        may_act: bool = False,
        rights: Rights | None = None,
    ) -> None:
        self.tree = tree
        self.identities = identities
        self._status = status
        self.wall_ms = wall_ms
        self.may_act = may_act
        self._rights = rights
        self.chroot = b""
        """Locks outside this znode cannot be found; empty for the whole tree."""
        self.denied: set[bytes] = set()
        """The paths that this view and its copies have refused to read. A list that was built from it is then incomplete."""
        self._base = b""  # what the paths of `value` and `names` are relative to
        self._finds: dict[bytes, bool] = {}

    @property
    def status(self) -> ReplicaStatus:
        """The status of the replica that serves this view."""
        assert self._status is not None
        return self._status

    @property
    def key(self) -> tuple[object, ...]:
        """Equal for callers that see the same, and so can share results."""
        return (self.chroot, self._rights and self._rights.encode(), *self.identities)

    def limited_to(self, chroot: str) -> AuthorizedView:
        """Return a view that finds only locks below a chroot. Paths remain those of the cell."""
        view = self.knowing(chroot)
        view.chroot = chroot.encode(errors="surrogatepass")
        return view

    def with_status(self, status: ReplicaStatus) -> AuthorizedView:
        """Return a view that also has the status of its replica."""
        view = copy.copy(self)
        view._status = status  # noqa: SLF001 -- same class
        return view

    def inside(self) -> AuthorizedView:
        """Return a view whose paths are relative to the chroot, as for a client that has this chroot."""
        view = copy.copy(self)
        view._base = self.chroot  # noqa: SLF001 -- same class
        return view

    def noting_denials(self) -> AuthorizedView:
        """Return a view with its own `denied`."""
        view = copy.copy(self)
        view.denied = set() if self.may_enter_chroot else {self.chroot}
        return view

    @property
    def may_enter_chroot(self) -> bool:
        """Whether the user's rights cover any part of the chroot."""
        return not self.chroot or self.is_within_rights(self.chroot) or self.is_above_rights(self.chroot)

    @property
    def is_chroot_missing(self) -> bool:
        """Whether the chroot does not exist, as far as the user may know."""
        return bool(self.chroot) and self.may_enter_chroot and self.chroot not in self.tree.nodes

    def is_in_chroot(self, path: bytes) -> bool:
        """Whether a path of the cell is the chroot, or below it."""
        return not self.chroot or (path + b"/").startswith(self.chroot + b"/")

    def value(self, path: bytes) -> bytes | None:
        """Return a znode's value; None if it does not exist or may not be read."""
        node = self.tree.nodes.get(self._base + path)
        if node is None:
            return None
        if not self._may_read(self._base + path, node):
            self.denied.add(self._base + path)
            return None
        return node.data or b""

    def names(self, path: bytes) -> list[bytes]:
        """Return the names of a znode's children, sorted; none if they may not be read."""
        node = self.tree.nodes.get(self._base + path)
        if node is None or not node.children:
            return []
        if not permits_read(node.acl, self.identities):
            self.denied.add(self._base + path)
            return []
        rights = self._rights
        children: Collection[bytes] = node.children
        if rights is not None and not rights.may_read(self._base + path):
            children = [child for child in children if rights.may_read(child) or rights.is_above(child)]
        if len(children) < len(node.children):
            self.denied.add(self._base + path)
        return sorted(child.rpartition(b"/")[2] for child in children)

    def is_within_rights(self, path: bytes) -> bool:
        """Whether the user's rights cover a path of the cell, whatever its ACL says."""
        return self._rights is None or self._rights.may_read(path)

    def is_above_rights(self, path: bytes) -> bool:
        """Whether a path of the cell leads to one of a limited user's own paths."""
        return self._rights is not None and self._rights.is_above(path)

    def _may_read(self, path: bytes, node: Znode) -> bool:
        return self.is_within_rights(path) and permits_read(node.acl, self.identities)

    def may_list(self, directory: bytes) -> bool:
        """Whether the caller may know the children of a znode whose path it knows."""
        node = self.tree.nodes.get(directory or b"/")
        return node is not None and self._may_read(directory, node)

    def may_find(self, directory: bytes) -> bool:
        """Whether the caller can come to know the children of a znode: it may list all znodes on the way from the root.

        Access lists are not passed on. So a znode that all may read often lies below one whose children are hidden, and its path
        must not tell its name.
        """
        if not self.is_in_chroot(directory):
            return False
        way: list[bytes] = []
        while directory not in self._finds:
            way.append(directory)
            parent = directory.rpartition(b"/")[0]
            if not directory or not self.may_list(directory) or not self.is_within_rights(parent):
                self._finds[directory] = self.may_list(directory)  # a limited user knows its own paths
            else:
                directory = parent
        can = self._finds[directory]
        self._finds.update(dict.fromkeys(way, can))
        return can

    def knowing(self, path: str) -> AuthorizedView:
        """Return what the caller may see from a path on that it has named itself, though it may not be able to find it."""
        view = copy.copy(self)
        raw = path.rstrip("/").encode(errors="surrogatepass")
        known = (one for one in (raw, self.chroot) if one.startswith(b"/"))
        view._finds = {one: self.may_list(one) for one in known}  # noqa: SLF001 -- same class
        return view

    def records[T](self, directory: bytes, decode: Callable[[bytes], T]) -> Iterator[tuple[str, T]]:
        """Yield the name and the record of each child that has one."""
        for name in self.names(directory):
            found = self.record(directory + b"/" + name, decode)
            if found is not None:
                yield text(name), found

    def record[T](self, path: bytes, decode: Callable[[bytes], T]) -> T | None:
        """Read a znode with a decoder of `synod.formats`; None if it is missing, hidden, empty or something else."""
        try:
            return decode(value) if (value := self.value(path)) else None
        except ValueError:
            return None

    def silent_ms(self, session: int) -> int:
        """Return for how long the cell has not heard a session; 0 if it lives, or is not known."""
        known = self.tree.sessions.get(session)
        if known is None or known.silent_since_ms is None:
            return 0
        silent_ms = self.tree.cell_time_ms - known.silent_since_ms
        # A new leader logs every silence, also the pause between two pings of a live client.
        return silent_ms if silent_ms * SILENT_SHARE >= known.timeout_ms else 0


def text(data: bytes) -> str:
    """Return bytes that others have written as text."""
    return data.decode(errors="replace")
