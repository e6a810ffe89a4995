"""Asks the callers of services to report which instances they avoid. `synod.server.page._callers` reads the reports."""

from __future__ import annotations

import contextlib
import json
from typing import TYPE_CHECKING, Final

from synod.base import SynodError
from synod.server.page import CALLERS, guard_of
from synod.wire import PERM_CREATE, PERM_DELETE, PERM_READ, Create, SetData

from ._in_process_client import Request, acl_of, send_as_operator

if TYPE_CHECKING:
    from ._host import Host

REPORTS: Final = 50
"""About how many callers of a service report. Each report is a write, every 5 s."""


async def ask_callers(host: Host, services: list[str]) -> None:
    """Ask callers to report for a minute; with very many callers, a random share of them.

    Callers watch the znode that this writes. Those of this replica are known, and other replicas have about as many.
    """
    tree, requests = host.replica.tree, list[Request]()
    if CALLERS not in tree.nodes:
        requests.append(Create(CALLERS.decode(), b"", acl_of(tree.nodes[b"/"])))
    for service in services:
        path, guard = CALLERS + b"/" + service.encode(), guard_of(tree, service)
        if guard is tree.nodes[b"/"]:
            continue  # its name is no text, and only looks like this
        watching = len(tree.watches.table.get(path, ())) * len(host.replica.configuration.members)
        data = json.dumps({"share": min(1.0, REPORTS / max(1, watching))}).encode()
        if path in tree.nodes:
            requests.append(SetData(path.decode(), data))
            continue
        more = PERM_CREATE | PERM_DELETE  # a client that may see the instances may report about them
        acl = tuple(one._replace(perms=one.perms | more) if one.perms & PERM_READ else one for one in acl_of(guard))
        requests.append(Create(path.decode(), data, acl))
    with contextlib.suppress(SynodError):  # the page asks again
        await send_as_operator(host, *requests)
