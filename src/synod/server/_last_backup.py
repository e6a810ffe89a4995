"""The time of the cell's last backup. It is stored in a reserved znode, so every replica knows it, also after a restart.

`synod backup` causes the record, because only the command knows that the file was verified and stored.
"""

import json
from typing import Any, Final

from synod.base import NodeExists, UserError
from synod.wire import READ_ACL, Create, SetData
lazy from synod.core.replica import Replica

from ._in_process_client import send_as_operator
lazy from ._host import Host

LAST_BACKUP: Final = "/zookeeper/synod/backup"
"""Holds `{"cell_id": ..., "taken_ms": ...}`. A restored cell inherits the znode, but the backup was not one of that cell."""


def last_backup(replica: Replica) -> int | None:
    """When the last recorded backup of this cell was taken, in Unix seconds; None if there is none."""
    node = replica.tree.nodes.get(LAST_BACKUP.encode())
    if node is None:
        return None
    try:
        record = json.loads(node.data or b"")
        return int(record["taken_ms"]) // 1000 if record["cell_id"] == replica.first.cell_id else None
    except ValueError, KeyError, TypeError, OverflowError, RecursionError:
        return None  # an operator has overwritten the znode; the next backup repairs it


async def record_backup(host: Host, asked: dict[str, Any]) -> dict[str, Any]:
    """Record that a client has verified and stored a backup. The request has the `cell_id` and `taken_ms` of its header.

    Raises:
        UserError: the request is invalid, or describes a backup of another cell.
        NotApplied: the cell accepts no writes at present.
        OutcomeUnknown: the cell did not respond in time.
    """
    cell_id, taken_ms = asked.get("cell_id"), asked.get("taken_ms")
    if not isinstance(taken_ms, int) or isinstance(taken_ms, bool) or taken_ms <= 0:
        raise UserError("taken_ms must be a positive number of milliseconds since 1970")
    if cell_id != host.config.cell_id:
        raise UserError(f"the backup is not one of the cell {host.config.cell_id}. Nothing was recorded")
    taken_ms = min(taken_ms, host.corrected_ms())  # a time in the future would silence the alert
    data = json.dumps({"cell_id": cell_id, "taken_ms": taken_ms}).encode()
    try:
        await send_as_operator(host, Create(LAST_BACKUP, data, READ_ACL))
    except NodeExists:
        await send_as_operator(host, SetData(LAST_BACKUP, data))
    return {"last_backup": taken_ms // 1000}
