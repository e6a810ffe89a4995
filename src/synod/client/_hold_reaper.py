"""The znode of a lock, queue item or run that was lost while its session lives on.

A lease ends when the cell does not answer in time. If the whole cell was down, the session survives that, and the znode
still keeps all other clients out. Whether that is right depends on what the program knows:

| the program | its znode |
|---|---|
| releases | is deleted, as always |
| has not asked whether it still holds | stays: the program may still work, and will release at its end |
| has been told of the loss, or has asked for the event `lost` | is deleted one session timeout later, as if the session had expired |
| drops the object after the loss | is deleted at once |

Read `HoldReaper.noticed`.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any

from synod.base import SynodError

if TYPE_CHECKING:
    from ._cell import Cell
    from ._lease import Lease

_log = logging.getLogger("synod.client._leftover")


class HoldReaper:
    """Deletes the znode of a lost lease if the program will probably never release it.

    Args:
        cell: the client that has the session.
        lease: of what the znode stands for.
        delete: deletes the znode. It must not refer to the object that the program holds.
    """

    def __init__(self, cell: Cell, lease: Lease, delete: Callable[[], Coroutine[Any, Any, None]]) -> None:
        self._cell = cell
        self._lease = lease
        self._delete: Callable[[], Coroutine[Any, Any, None]] | None = delete
        self._deleting: asyncio.Task[None] | None = None
        self.is_noticed = False
        self._timer: asyncio.TimerHandle | None = None

    def noticed(self) -> None:
        """Note that the program knows of the loss, or will as soon as it happens. Any thread may call this."""
        if not self.is_noticed:
            self.is_noticed = True
            self._cell.call_soon(lambda: self._lease.on_lost(self._begin_grace))

    def dropped(self) -> None:
        """Note that the program has dropped its object. Any thread may call this."""
        if self._lease.lost.is_set():
            self._cell.call_soon(self._give_up)

    def released(self) -> None:
        """Note that the program's own release deletes the znode."""
        self._delete = None
        if self._timer is not None:
            self._timer.cancel()

    async def wait_deleted(self) -> None:
        """Wait until a deletion by this object is over. A second one beside it could hit the znode of the next holder."""
        if self._deleting is not None:
            await asyncio.wait({self._deleting})

    def _begin_grace(self) -> None:
        if self._delete is not None:
            self._timer = asyncio.get_running_loop().call_later(self._cell.session_timeout_ms / 1_000, self._give_up)

    def _give_up(self) -> None:
        delete = self._delete
        self.released()
        if delete is None or self._cell.is_closed or self._cell.session_id != self._lease.session_id:
            return  # the end of the session has deleted the znode
        _log.warning(
            "%s was lost and not released: it is given up, so that other clients can have it", self._lease.what
        )
        self._deleting = self._cell.run_in_background(_quietly(delete))


async def _quietly(delete: Callable[[], Coroutine[Any, Any, None]]) -> None:
    with contextlib.suppress(SynodError):  # the client is closed: the end of its session deletes the znode
        await delete()


Leftover = HoldReaper  # the released name in `synod.client`
