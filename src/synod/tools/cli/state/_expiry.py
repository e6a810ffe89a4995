"""Tells an operator when a key expires."""

from datetime import UTC, datetime, timedelta
from typing import cast

from synod.base import NoNode
from synod.client._internal import agreed_time
from synod.formats.state import CELL
from synod.framework.state.admin import StateAdmin
from synod.framework.state.cell import expires_at, expiry_of
lazy from synod.framework.state.postgres import PostgresRows


async def describe_expiry(admin: StateAdmin, key: str) -> str | None:
    """Return a sentence about the end of an existing key's lifetime; None if it has no lifetime."""
    location = await admin.locate()
    if location.store != CELL:
        end = await cast("PostgresRows", await admin.rows(location)).expires_at(key)
        return None if end is None else f"this record expires at {_when(end)}"
    try:
        data, stat = await admin.locator.cell.get(admin.locator.layout.key_path(key))
    except NoNode:
        return "this record has just expired, or was just deleted"
    if (end := expires_at(data, stat.mtime)) is None:
        return None
    latest = expiry_of(stat.mtime, end - stat.mtime / 1000, agreed_time.time())
    if latest - end < 1:
        return f"this record expires at {_when(end)}"
    # Clients cannot read the cell's time, so they know only the upper bound.
    return f"an outage has extended this record's lifetime. It expires no later than {_when(latest)}"


def _when(end: float) -> str:
    left = timedelta(seconds=max(0, round(end - agreed_time.time())))
    return f"{datetime.fromtimestamp(end, UTC):%Y-%m-%d %H:%M:%S} UTC, in {left}"
