"""Tells the reader of a watched key when to read again. A signal carries no state, so a needless one is harmless.

The cell has watches. PostgreSQL is polled: `NOTIFY` serializes commits, does not pass a transaction pooler, and would be
sent neither by 0.3.0 nor by an expiry.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from typing import Final, Protocol

from synod.base import SynodError
from synod.framework.state.cell import CellStore, expires_at
from synod.framework.state.commit import Store
from synod.framework.state.location import LocatedStore, StateReader
from synod.framework.state.postgres import CONNECTIONS_MAX, IS_LIVE, PostgresRows, id_of

PAUSE_S: Final = 0.05
"""Minimum time between two reads of a key. Changes in between are merged."""

POLL_S: Final = 0.2
"""Time between two checks of all watched keys in PostgreSQL, which share one statement."""

RETRY_S: Final = 1.0
"""Time after which a failed read or a refused watch is tried again."""

_EXPIRY_S: Final = 1.2
"""Time after the end of a key's lifetime by which the cell has deleted its znode, or shows that it has expired."""

_WRITE_IDS: Final = f"SELECT id, write_id FROM synod_state WHERE name = $1 AND id = ANY ($2) AND {IS_LIVE}"  # noqa: S608 -- constants


class Listener(Protocol):
    """The reader of one key."""

    key: str

    @property
    def has_state(self) -> bool:
        """Whether its latest read has found the key."""
        ...

    def refresh(self) -> None:
        """Make it read again."""
        ...


class CellSignals:
    """Signals from one watch for each key."""

    reads_max: Final = 100
    """Concurrent reads for watchers. Writes queue behind them on the same connection."""

    def __init__(self, store: CellStore) -> None:
        self._store = store

    async def follow(self, listener: Listener) -> None:
        """Signal once the key is watched, and after its changes, until cancelled."""
        path = self._store.layout.key_path(listener.key)
        loop = asyncio.get_running_loop()
        while True:
            # The read reports a failure that concerns the watchers.
            with contextlib.suppress(SynodError), contextlib.ExitStack() as timer:
                async with contextlib.aclosing(self._store.cell.watch(path)) as changes:
                    async for change in changes:
                        listener.refresh()
                        timer.close()
                        if change.stat and (end := expires_at(change.data or b"", change.stat.mtime)):
                            # No watch fires while an expired znode waits for its deletion.
                            timer.callback(loop.call_later(end + _EXPIRY_S - time.time(), listener.refresh).cancel)
                        await asyncio.sleep(PAUSE_S)
            listener.refresh()
            await asyncio.sleep(RETRY_S)


class PostgresSignals:
    """Signals from a periodic comparison of write ids."""

    reads_max: Final = CONNECTIONS_MAX // 3
    """Concurrent reads for watchers, which leave most connections to requests."""

    def __init__(self, rows: PostgresRows) -> None:
        self._rows = rows
        self._row_ids: dict[Listener, bytes] = {}
        self._poller: asyncio.Task[None] | None = None

    async def follow(self, listener: Listener) -> None:
        """Signal after the changes of the key, until cancelled."""
        self._row_ids[listener] = id_of(listener.key)
        poller = self._poller = self._poller or asyncio.create_task(self._poll())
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


def signals_of(source: Store | StateReader) -> CellSignals | PostgresSignals:
    """Return the signals for a result of `open_store` or `reader_of`."""
    located = source.located if isinstance(source, StateReader) else source
    assert isinstance(located, LocatedStore)
    return CellSignals(located.store) if isinstance(located.store, CellStore) else PostgresSignals(located.store.rows)
