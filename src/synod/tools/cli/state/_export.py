"""`synod state --export`: print the keys and calls of one moment, from a snapshot or else straight from their store."""

import asyncio
import contextlib
import sys
from collections.abc import AsyncIterator, Callable, Iterable
from functools import partial
from typing import Final

from synod.base import counted
from synod.formats.state import StoredCall
from synod.framework.state.admin import StateAdmin, line_of, line_of_call
from synod.framework.state.bulk import Row
from synod.framework.state.cell import KeepsChanging
from synod.framework.state.postgres import PostgresRows
from synod.tools.cli._output import print_error

from ._snapshot import NoSnapshot, Snapshot, WithAdmin, check_unchanged, locate_complete

_WRITE_BYTES: Final = 64 << 10
"""An export is written in parts of about this size, which is that of a pipe's buffer."""


def export(fill: Callable[[Snapshot], None], fallback: WithAdmin | None) -> None:
    """Print a snapshot. If there can be none, read the running state through `fallback`, or fail without one."""
    with contextlib.closing(Snapshot()) as snapshot:
        try:
            fill(snapshot)
            rows = snapshot.rows(is_sorted=True)
        except NoSnapshot as error:
            if fallback is None:
                raise
            reason = str(error)
        else:
            _export_rows(rows)
            return
    fallback(partial(_export_pages, reason=reason))


def _export_rows(rows: Iterable[Row | StoredCall]) -> None:
    with_nul = 0
    for row in rows:
        line = _line(row)
        with_nul += _has_nul(line)
        sys.stdout.buffer.write(line)
    _warn_of_nul(with_nul)


async def _export_pages(admin: StateAdmin, reason: str) -> None:
    with_nul, pending = 0, bytearray()
    async for row in _rows(admin, reason):
        line = _line(row)
        with_nul += _has_nul(line)
        pending += line
        if len(pending) >= _WRITE_BYTES:
            data, pending = pending, bytearray()
            await asyncio.to_thread(_write, data)  # a slow reader must not stop the session's heartbeats
    await asyncio.to_thread(_write, pending)
    _warn_of_nul(with_nul)


async def _rows(admin: StateAdmin, reason: str) -> AsyncIterator[Row | StoredCall]:
    """Yield the rows of one moment without a temporary file. `reason` says why there is no snapshot."""
    location = await locate_complete(admin)
    if isinstance(rows := await admin.rows(location), PostgresRows):
        advance = admin.progress.step("exporting records and tasks")
        async with contextlib.aclosing(rows.snapshot(is_sorted=True)) as pages:
            async for page in pages:
                for _, row in page:
                    yield row
                advance(len(page))
        await check_unchanged(admin, location)
        return
    try:
        found = await admin.in_cell.at_one_moment()
    except KeepsChanging:
        raise NoSnapshot(
            f"{admin.name} writes without a pause, so its records cannot be read at one moment. Nothing was exported. "
            f"Stop all instances, or get a snapshot: {reason}"
        ) from None
    await check_unchanged(admin, location)
    for row in found:
        yield row


def _line(row: Row | StoredCall) -> bytes:
    return line_of(row) if isinstance(row, Row) else line_of_call(row)


def _write(data: bytearray) -> None:
    sys.stdout.buffer.write(data)
    sys.stdout.buffer.flush()


def _has_nul(line: bytes) -> bool:
    return b"\\u0000" in line.replace(b"\\\\", b"")


def _warn_of_nul(lines: int) -> None:
    if lines:
        print_error(f"PostgreSQL's jsonb rejects NUL, which is in {counted(lines, 'line')}; use a json column")
