"""`synod state --export`: print a snapshot, or else the keys and calls as they are read one after another."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import AsyncIterator, Callable, Iterable
from functools import partial
from typing import Final

from synod.base import SynodError, counted
from synod.formats.state import StoredCall
from synod.framework.state.admin import StateAdmin, all_calls, line_of, line_of_call
from synod.framework.state.bulk import KEYS, Row, Rows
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
        line = line_of(row) if isinstance(row, Row) else line_of_call(row)
        with_nul += _has_nul(line)
        sys.stdout.buffer.write(line)
    _warn_of_nul(with_nul)


async def _export_pages(admin: StateAdmin, reason: str) -> None:
    location = await locate_complete(admin)
    was_in_use, with_nul = await admin.locator.instances(), 0
    pending = bytearray()
    try:
        async for line in _lines(admin, await admin.rows(location)):
            with_nul += _has_nul(line)
            pending += line
            if len(pending) >= _WRITE_BYTES:
                data, pending = pending, bytearray()
                await asyncio.to_thread(_write, data)  # a slow reader must not stop the session's heartbeats
    except SynodError:
        _write(pending)  # what could be read
        raise
    await asyncio.to_thread(_write, pending)
    await check_unchanged(admin, location)
    if was_in_use or await admin.locator.instances():
        print_error(f"{admin.name} is running, so the records were exported at different moments, not as a snapshot")
        if await admin.locator.has_had_calls():
            print_error(
                "the tasks may not match the records, so importing this export can lose or repeat their effects"
            )
        print_error(f"{reason} Or stop all instances.")
    _warn_of_nul(with_nul)


async def _lines(admin: StateAdmin, rows: Rows) -> AsyncIterator[bytes]:
    async for page in admin.pages(rows, KEYS, "exporting"):
        for row in page:
            yield line_of(row)
    advance = admin.progress.step("exporting tasks")
    async for call in all_calls(rows.calls):
        yield line_of_call(call)
        advance(1)


def _write(data: bytearray) -> None:
    sys.stdout.buffer.write(data)
    sys.stdout.buffer.flush()


def _has_nul(line: bytes) -> bool:
    return b"\\u0000" in line.replace(b"\\\\", b"")


def _warn_of_nul(lines: int) -> None:
    if lines:
        print_error(f"PostgreSQL's jsonb rejects NUL, which is in {counted(lines, 'line')}; use a json column")
