"""The dashboard's buttons for a stored call in the cell: retry it now, or drop it.

Both are safe while the call runs. An attempt saves only if it can delete the name that it has loaded.
"""

import logging
import re
import shlex
from typing import Final

from synod.base import STATE_PATH, QuotaExceeded, UserError, printable
from synod.core.tree import SUPER
from synod.formats.state import CELL, StoredCall, retried_call_name
from synod.server._in_process_client import acl_of, send_as_operator
from synod.server.page import AuthorizedView, DashboardState, location_of
from synod.wire import Create, Delete, Multi
lazy from synod.server._host import Host

from ._page_actions import Document, Refused, because

logger = logging.getLogger("synod.server")

_LOGGED: Final = {
    "retry": "call: %s of %s was retried by %s%s",
    "drop": "call: %s of %s was dropped by %s%s",
}


async def control_call(host: Host, shared: DashboardState, asked: Document) -> Document:
    """Do the request's `action` to the call with its `id`, in the state at `path`.

    Raises:
        Refused: the cell has no such call, or the state may not be changed now.
        NotApplied: the call has just run or failed again.
    """
    root, call_id, action, why = (str(asked.get(key, "")) for key in ("path", "id", "action", "why"))
    state = re.fullmatch(rf".*{STATE_PATH}/([^/]+)", root)
    if action not in _LOGGED or state is None or not StoredCall.is_id(call_id):
        raise UserError("the request needs the state's `path`, the call's `id`, and an `action`: retry or drop")
    view = AuthorizedView(host.replica.tree, [(SUPER, b"")], None, host.corrected_ms())
    nodes, raw_root = view.tree.nodes, root.encode(errors="surrogatepass")
    location = location_of(view, raw_root)
    if location.store != CELL:
        command = shlex.join(("synod", "state", state[1], f"--{action}", call_id, "--database", "URL"))
        raise Refused(f"the task is in PostgreSQL, which replicas cannot reach. Nothing was changed. Run `{command}`")
    if location.unfinished or raw_root + b"/clients/command" in nodes:
        raise Refused("a restore or `synod state` has not finished with this service. Nothing was changed")
    try:
        if changes := _changes(view, _find(view, raw_root, call_id), action):
            # Creating the znode fails if a move has just begun, which could copy the call under both of its names.
            guard = f"{root}/clients/command"
            await send_as_operator(host, Multi((*changes, Create(guard), Delete(guard))))
    except QuotaExceeded:
        raise Refused(
            "the quota of pending tasks is full. Nothing was changed. Drop tasks, or raise the limit with `synod state`"
        ) from None
    finally:
        shared.results.forget()
    logger.warning(_LOGGED[action], call_id, printable(root), printable(asked["by"]) or "an operator", because(why))
    return {"id": call_id, "action": action}


def _find(view: AuthorizedView, root: bytes, call_id: str) -> bytes:
    """Return the path of a call, which changes with every failure."""
    raw_id = call_id.encode()
    bucket = view.tree.nodes.get(b"%s/calls/%s" % (root, raw_id[:2]))
    for path in (bucket and bucket.children) or ():
        if path.endswith(raw_id) and StoredCall.is_name(path.rpartition(b"/")[2].decode(errors="replace")):
            return path
    raise Refused(f"there is no task {call_id}. It has succeeded or was dropped. Nothing was changed")


def _changes(view: AuthorizedView, path: bytes, action: str) -> list[Create | Delete]:
    if action == "drop":
        return [Delete(path.decode())]
    bucket, _, name = path.decode().rpartition("/")
    if (new_name := retried_call_name(name, view.wall_ms)) is None:
        return []
    node = view.tree.nodes[path]
    return [Delete(path.decode()), Create(f"{bucket}/{new_name}", node.data or b"", acl_of(node))]
