"""Draining: an operator asks an instance to take no new requests by creating the znode `/drains/SERVICE/INSTANCE`.

The instance watches that znode, and sets the weight in its own entry to 0 while the znode exists. The instance thus remains the
only writer of its entry, and every caller that honors weights also honors the drain.
"""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final

from synod.base import DRAINS_PATH, NoAuth, NoNode, SynodError
from synod.client._internal import start_loop, waiting
lazy from synod.client import Cell

DRAINS: Final = DRAINS_PATH

HIDDEN_S: Final = 60.0
"""Polling interval for a drain request that an ACL hides: no watch fires when it becomes readable again."""


class Drain:
    """Watches the drain request for one instance, until it is stopped or the client is closed.

    Args:
        instance: the name of the instance's entry.
        on_change: called on the event loop when the request is created or deleted.
    """

    def __init__(self, cell: Cell, service: str, instance: str, on_change: Callable[[], object]) -> None:
        self.is_wished = False
        """Whether the instance shall take no new requests. While the cell cannot be reached, this stays as it was."""
        self._cell = cell
        self._path = f"{DRAINS}/{service}/{instance}"
        self._on_change = on_change
        self._over = 0  # the `czxid` of a wish that was for an earlier process
        self._known = asyncio.Event()
        self._task = start_loop(cell, f"the watch for drains of {service}", self._follow)

    async def known(self) -> None:
        """Wait until the cell has said whether there is a wish, or has refused to."""
        await self._known.wait()

    async def begin_anew(self) -> None:
        """Take the wish back, because the process that it was for has ended.

        Raises:
            SynodError: the cell did not answer.
        """
        with contextlib.suppress(NoNode, NoAuth):
            stat = await self._cell.exists(self._path)
            if stat is not None:
                self._over = stat.czxid
                self._learn(0)
                await self._cell.delete(self._path)

    def stop(self) -> None:
        """Follow it no more."""
        self._task.cancel()

    async def _follow(self) -> None:
        changes = self._cell.watch(self._path)
        while True:
            try:
                change = await anext(changes, None)
            except NoAuth:
                self._known.set()
                await asyncio.sleep(HIDDEN_S)
            except SynodError as error:
                try:
                    await waiting.backoff(self._cell, error)
                except SynodError:
                    self._known.set()
                    return  # the client is closed
            else:
                self._known.set()
                if change is None:
                    return
                self._learn(0 if change.stat is None else change.stat.czxid)

    def _learn(self, czxid: int) -> None:
        is_wished = czxid not in (0, self._over)
        if is_wished != self.is_wished:
            self.is_wished = is_wished
            self._on_change()
