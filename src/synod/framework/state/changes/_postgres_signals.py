"""The signals of `_change_signals` for a state in PostgreSQL, which is polled."""

import asyncio
from typing import Final

from synod.base import SynodError
from synod.client import Cell
from synod.client._internal import start_loop
from synod.framework.state.postgres import CONNECTIONS_MAX, IS_LIVE, PostgresRows, id_of, rows_among

from ._change_signals import POLL_S, Listener

_WRITE_IDS: Final = f"SELECT id, write_id FROM {rows_among('synod_state', 'id', '$2::bytea[]')} WHERE {IS_LIVE}"  # noqa: S608 -- constants


class PostgresSignals:
    """Signals from a periodic comparison of write ids."""

    reads_max: Final = CONNECTIONS_MAX // 3
    """Concurrent reads for watchers, which leave most connections to requests."""

    def __init__(self, cell: Cell, rows: PostgresRows) -> None:
        self._cell = cell
        self._rows = rows
        self._row_ids: dict[Listener, bytes] = {}
        self._poller: asyncio.Task[None] | None = None

    async def follow(self, listener: Listener) -> None:
        """Signal after the changes of the key, until cancelled."""
        self._row_ids[listener] = id_of(listener.key)
        poller = self._poller = self._poller or start_loop(self._cell, "the poll for watched records", self._poll)
        try:
            await asyncio.Event().wait()
        finally:
            del self._row_ids[listener]
            if not self._row_ids:
                poller.cancel()
                self._poller = None

    async def _poll(self) -> None:
        seen: dict[Listener, bytes | None] = {}
        while True:
            await asyncio.sleep(POLL_S)
            row_ids = dict(self._row_ids)
            try:
                found = dict(await self._rows.database.read(_WRITE_IDS, self._rows.name, [*row_ids.values()]))
            except SynodError:
                continue  # the periodic read of each key reports an outage that lasts
            before, seen = seen, {listener: found.get(row_id) for listener, row_id in row_ids.items()}
            for listener, write_id in seen.items():
                # A key can be created, read and deleted between two polls, which then both find no row.
                if write_id != before.get(listener) or (write_id is None and listener.has_state):
                    listener.refresh()
