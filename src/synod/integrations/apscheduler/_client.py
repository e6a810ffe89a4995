"""The asyncio client that the runs of one executor share.

The client is created when the first coroutine is due, because a scheduler may be created before its event loop runs. It
is closed once the scheduler has shut down and the last run has recorded its outcome.
"""

import asyncio
import contextlib
from collections.abc import Iterator

from synod.client import Cell, connect


class SharedClient:
    """A client that is created on first use. All methods run on one event loop."""

    def __init__(self) -> None:
        self._cell: asyncio.Task[Cell] | None = None
        self._runs: set[asyncio.Task[object]] = set()
        self._closing: asyncio.Task[None] | None = None

    @contextlib.contextmanager
    def in_use(self) -> Iterator[None]:
        """Keep the client open while the present task is in this block."""
        task = asyncio.current_task()
        assert task is not None
        self._runs.add(task)
        try:
            yield
        finally:
            self._runs.discard(task)

    async def get(self) -> Cell:
        """Return the client. Tasks that call this at the same time share one attempt to connect.

        Raises:
            Unavailable: no replica served the session in time; a later call tries again.
        """
        if self._cell is None or (self._cell.done() and not _is_open(self._cell)):
            self._cell = asyncio.get_running_loop().create_task(_connected())
        return await asyncio.shield(self._cell)

    def close_soon(self) -> None:
        """Close the client when no task uses it any more."""
        if self._cell is not None:
            self._closing = self._cell.get_loop().create_task(self._close(self._cell))

    async def _close(self, cell: asyncio.Task[Cell]) -> None:
        while self._runs:
            await asyncio.wait(self._runs)
        await asyncio.wait({cell})
        if _is_open(cell):
            await cell.result().close()


async def _connected() -> Cell:
    return await connect()


def _is_open(cell: asyncio.Task[Cell]) -> bool:
    return not cell.cancelled() and cell.exception() is None and not cell.result().is_closed
