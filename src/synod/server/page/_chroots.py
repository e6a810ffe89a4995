"""Finds the applications that use a chroot, and lists their services, jobs and settings.

Only clients know their chroot. The cell sees it as a znode that has one of synod's directories, such as `/shop/jobs`.

They appear on the usual tabs with the chroot next to their names, and locks have their full paths. Commands such as
`synod jobs` and `synod services` list only the chroot in `--cell`. The search visits up to 5,000 znodes, the smallest
directories first. If that does not cover the tree, a note says so, and `?chroot=` or `--cell HOSTS/shop` still reaches
a chroot.
"""

import heapq
import re
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from synod.formats.services import REFUSALS_PATH
lazy from synod.core.tree import Tree

from ._authorized_view import AuthorizedView, Document, text
from ._jobs import JOBS, jobs
from ._services import SERVICES, SHARDS, services
from ._settings import SETTINGS, settings
from ._state import STATE
from ._time_slice import TimeSlice

ZNODES_MAX: Final = 5_000
"""Znodes that one search visits. It takes small directories first, so that an application's data cannot crowd out a chroot."""

LISTS: Final[dict[str, Callable[[AuthorizedView, TimeSlice], Awaitable[list[Document]]]]] = {
    "services": services,
    "jobs": jobs,
    "settings": settings,
}
"""The lists that each chroot has."""

_LIST_OF: Final = {
    SERVICES: "services",
    SHARDS: "services",
    REFUSALS_PATH.encode(): "services",
    JOBS: "jobs",
    SETTINGS: "settings",
}
_DIRECTORIES: Final = tuple(_LIST_OF)

_NO_CHROOTS: Final = re.compile(
    rb"/zookeeper|.*/(?:shards/[^/]+/owners|state/[^/]+/(?:keys|answers|retries|calls))", re.DOTALL
)
"""synod's own large directories."""

_LOCKS: Final = re.compile(rb".*/locks(?:/.*)?", re.DOTALL)
"""A directory here that is too large to search has a znode for each key or waiter, so the search is complete without it."""


class Chroots(NamedTuple):
    """The result of a search, which does not depend on the viewer.

    Args:
        by_list: the znodes that may be chroots, by the name of the list to which they would add.
        with_state: the znodes that may be chroots with state, and so with workers.
        is_complete: False if the search has left out some directories.
    """

    by_list: dict[str, set[bytes]]
    with_state: set[bytes]
    is_complete: bool


async def find_chroots(tree: Tree, start: bytes, time_slice: TimeSlice) -> Chroots:
    """Search for chroots below a znode; `start` is empty for the root."""
    found: dict[str, set[bytes]] = {name: set() for name in LISTS}
    with_state: set[bytes] = set()
    waiting, left = [(0, start)], ZNODES_MAX
    while waiting:
        _, path = heapq.heappop(waiting)
        node = tree.nodes.get(path or b"/")
        children = (node and node.children) or ()
        if len(children) > left and _LOCKS.fullmatch(path):
            continue
        if (left := left - len(children)) < 0:
            return Chroots(found, with_state, is_complete=False)
        may_be_chroot = path != start and not path.endswith(_DIRECTORIES)  # a service can be named `jobs`
        for child in children:
            if may_be_chroot and (name := _LIST_OF.get(child[len(path) :])):
                found[name].add(path)
            if may_be_chroot and child == path + STATE:
                with_state.add(path)
            if (below := tree.nodes[child].children) and not _NO_CHROOTS.fullmatch(child):
                heapq.heappush(waiting, (len(below), child))
        await time_slice.checkpoint()
    return Chroots(found, with_state, is_complete=True)


async def nested(name: str, view: AuthorizedView, chroots: Chroots, time_slice: TimeSlice) -> list[Document]:
    """Return a list's rows from all chroots. Each row has its `chroot`, relative to that of the view."""
    rows = []
    for chroot in sorted(chroots.by_list[name]):
        if not view.may_find(chroot) and not view.is_above_rights(chroot):
            view.denied.add(chroot)
            continue
        inside = view.limited_to(text(chroot)).inside()
        rows += [
            row | {"chroot": text(chroot.removeprefix(view.chroot))}
            for row in await LISTS[name](inside, time_slice)
            if name != "services" or _is_service(row, inside)
        ]
    return rows


def _is_service(row: Document, view: AuthorizedView) -> bool:
    """Whether a row has instances, or has had some. Other programs have directories named `services` too."""
    if not row["is_down"]:
        return any(one["address"] for one in row["instances"])
    path = view.chroot + row["path"].encode()
    node = view.tree.nodes.get(path + b"/instances" if row["path"].encode().startswith(SHARDS) else path)
    return node is not None and not node.data and node.pzxid != node.czxid
