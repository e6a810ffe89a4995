"""One client for many feeds. It is not their instance's own client, because writes would queue behind a scan.

The client connects for the first feed, and closes with the last one, which ends its recursive watch.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from typing import NamedTuple

from synod.client import Cell
from synod.formats.state import Layout

from ._delay_log import DelayLog
from ._key_tree import KeyTree


class Shared(NamedTuple):
    """What the feeds of one started client have in common."""

    tree: KeyTree
    delay_log: DelayLog


class SharedClient:
    """Lends one client to all feeds of a state.

    Args:
        connect: creates a client that is not started.
        name: of the service.
    """

    def __init__(self, connect: Callable[[], Cell], name: str) -> None:
        self._connect, self._name = connect, name
        self._shared: Shared | None = None
        self._feeds = 0
        self._starting = asyncio.Lock()

    @contextlib.asynccontextmanager
    async def use(self) -> AsyncIterator[Shared]:
        """Keep the client open during the block. This raises like `Cell.start`."""
        self._feeds += 1
        try:
            async with self._starting:
                if self._shared is None or self._shared.tree.cell.is_closed:  # as after rejected credentials
                    tree = KeyTree(await self._connect(), self._connect, Layout(self._name))
                    self._shared = Shared(tree, DelayLog(self._name))
            yield self._shared
        finally:
            self._feeds -= 1
            if not self._feeds and self._shared is not None:
                cell, self._shared = self._shared.tree.cell, None
                await cell.close()
