"""Deletes the znode of a lost lock, claim or queue item if the application never releases it.

A lease ends when the cell does not respond in time. After an outage of the whole cell, the session can outlive its
lease, and the znode then keeps blocking other clients. What happens next depends on what the application knows:

| the application | the znode |
|---|---|
| releases the hold | is deleted, as usual |
| has not checked whether it still holds | stays: the application may still be working, and will release afterward |
| was told of the loss, or has read the `lost` event | is deleted one session timeout later, as if the session had expired |
| drops the object after the loss | is deleted immediately |

Each `Hold` has one reaper. Start with `HoldReaper.noticed`.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Coroutine
from typing import Any

from synod.base import SynodError
from synod.client.znodes._background import start_task
lazy from synod.client.connection._lease import Lease

lazy from ._client import LockClient

_log = logging.getLogger("synod.client")


class HoldReaper:
    """Deletes the znode of a lost lease if the application will probably never release it.

    Args:
        cell: the client that owns the session.
        lease: the lease of the hold.
        delete: deletes the znode. It must not refer to the application's object.
    """

    def __init__(self, cell: LockClient, lease: Lease, delete: Callable[[], Coroutine[Any, Any, None]]) -> None:
        self._cell = cell
        self._lease = lease
        self._delete: Callable[[], Coroutine[Any, Any, None]] | None = delete
        self._deleting: asyncio.Task[None] | None = None
        self.is_noticed = False
        self._timer: asyncio.TimerHandle | None = None

    def noticed(self) -> None:
        """Record that the application knows of the loss, or will as soon as it happens. Thread-safe."""
        if not self.is_noticed:
            self.is_noticed = True
            self._cell.call_soon(lambda: self._lease.on_lost(self._begin_grace))

    def dropped(self) -> None:
        """Record that the application has dropped its object. Thread-safe."""
        if self._lease.lost.is_set():
            self._cell.call_soon(self._give_up)

    def released(self) -> None:
        """Record that the application is releasing the hold, so the reaper has nothing to do."""
        self._delete = None
        if self._timer is not None:
            self._timer.cancel()

    async def wait_deleted(self) -> None:
        """Wait for the reaper's deletion, if any. A concurrent second deletion could remove the next holder's znode."""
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
            "%s was lost and not released; releasing it now so that other clients can acquire it", self._lease.what
        )
        self._deleting = start_task(self._cell, "the release of a lost lock", _quietly(delete))


async def _quietly(delete: Callable[[], Coroutine[Any, Any, None]]) -> None:
    with contextlib.suppress(SynodError):  # the client is closed: the end of its session deletes the znode
        await delete()
