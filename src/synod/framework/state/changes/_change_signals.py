"""Tells the reader of a watched key when to read again. A signal carries no state, so a needless one is harmless.

The cell has watches. PostgreSQL is polled: `NOTIFY` serializes commits, does not pass a transaction pooler, and would not be
sent by an expiry.
"""

import asyncio
import contextlib
from typing import Final, Protocol

from synod.base import SynodError
from synod.client._internal import agreed_time
from synod.framework.state.cell import CellStore, expires_at

PAUSE_S: Final = 0.05
"""Minimum time between two reads of a key. Changes in between are merged."""

POLL_S: Final = 0.2
"""Time between two checks of all watched keys in PostgreSQL, which share one statement."""

RETRY_S: Final = 1.0
"""Time after which a failed read or a refused watch is tried again."""

_EXPIRY_S: Final = 1.2
"""Time after the end of a key's lifetime by which the cell has deleted its znode, or shows that it has expired."""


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
                            timer.callback(
                                loop.call_later(end + _EXPIRY_S - agreed_time.time(), listener.refresh).cancel
                            )
                        await asyncio.sleep(PAUSE_S)
            listener.refresh()
            await asyncio.sleep(RETRY_S)
