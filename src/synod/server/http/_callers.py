"""Asks the callers and the instances of services for reports. `synod.server.page._callers` reads the reports.

Only callers know what is in flight. Each report is a write, so they report only while someone views the dashboard.
"""

import contextlib
from collections.abc import Iterator
from typing import Final

from synod.base import SHARDS_PATH, SynodError
from synod.base._internal import is_edge_address
from synod.formats.services import (
    ReportRequest,
)
from synod.server._in_process_client import Request, acl_of, send_as_operator
from synod.server.page import CALLERS, guard_of
from synod.wire import PERM_CREATE, PERM_DELETE, PERM_READ, Create, SetData
lazy from synod.core.tree import Tree
lazy from synod.server._host import Host

REPORTS: Final = 50
"""About how many callers of a service report. Each report is a write, every 5 s."""

INSTANCE_REPORTS_PER_S: Final = 1.0
"""Reports of all instances together. With more instances, each reports less often, so that the cost stays the same."""

EVERY_S_MIN: Final = 2.0
EVERY_S_MAX: Final = 20.0
"""The limits of the pause between two reports of an instance."""


def _count(tree: Tree, path: bytes) -> int:
    node = tree.nodes.get(path)
    return 0 if node is None else len(node.children or ())


async def ask_callers(host: Host, services: list[str], *, is_scraped: bool = False) -> None:
    """Ask callers to report for a minute; with very many callers, a random share of them.

    Callers watch the znode that this writes. Those of this replica are known, and other replicas have about as many.
    With `is_scraped`, instances keep reporting after that minute, so that later scrapes need not write.
    """
    tree, by_chroot = host.replica.tree, dict[bytes, list[str]]()
    for service in services:
        parent, _, name = service.rpartition("/")
        by_chroot.setdefault(parent.encode(), []).append(name)
    shards = (tree.nodes.get(chroot + SHARDS_PATH.encode()) for chroot in {b"", *by_chroot})
    instances = sum(_count(tree, path + b"/instances") for node in shards for path in (node and node.children) or ())
    every_s = min(max(instances / INSTANCE_REPORTS_PER_S, EVERY_S_MIN), EVERY_S_MAX)
    for chroot, names in by_chroot.items():
        with contextlib.suppress(SynodError):  # the page asks again
            await send_as_operator(host, *_questions(host, chroot, names, every_s, is_scraped=is_scraped))


def _questions(
    host: Host, chroot: bytes, services: list[str], every_s: float, *, is_scraped: bool
) -> Iterator[Request]:
    tree = host.replica.tree
    if (root := tree.nodes.get(chroot or b"/")) is None:
        return
    if chroot + CALLERS not in tree.nodes:
        yield Create((chroot + CALLERS).decode(), b"", acl_of(root))
    replicas = sum(not is_edge_address(member.address) for member in host.replica.configuration.members)
    for service in services:
        path, guard = chroot + CALLERS + b"/" + service.encode(), guard_of(tree, service, chroot)
        if guard is root:
            continue  # its name is no text, and only looks like this
        watching = len(tree.watches.table.get(path, ())) * replicas
        watching -= _count(tree, chroot + f"{SHARDS_PATH}/{service}/instances".encode())
        was_scraped = path in tree.nodes and ReportRequest.decode(tree.nodes[path].data or b"").is_scraped
        data = ReportRequest(
            min(1.0, REPORTS / max(1, watching)), round(every_s, 1), is_scraped or was_scraped
        ).encode()
        if path in tree.nodes:
            yield SetData(path.decode(), data)
            continue
        more = PERM_CREATE | PERM_DELETE  # a client that may see the instances may report about them
        acl = tuple(one._replace(perms=one.perms | more) if one.perms & PERM_READ else one for one in acl_of(guard))
        yield Create(path.decode(), data, acl)
