"""An ephemeral znode that gives this client an exclusive right: a lock, the run of a job, or a queue item.

All three are held in the same way, so they share `Hold`. A hold has four parts:

| part | purpose |
|---|---|
| fencing token | the znode's czxid, which lets a resource reject an earlier holder |
| lease (`connection/_lease`) | ends the hold before the session can expire, so before another client can take over |
| watch | ends the hold if an operator or another client deletes the znode |
| reaper (`_hold_reaper`) | deletes the znode if the hold was lost and the application never releases it |
"""

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

from synod.client.znodes._background import start_own_loop
from synod.client.znodes._waiting import WATCH_AFTER_S, watch_for_deletion
lazy from synod.client.connection._lease import Lease

from ._hold_reaper import HoldReaper
lazy from ._client import LockClient


class Hold:
    """An ephemeral znode that this client holds, from its creation until `close`.

    Only the object that the application uses (a `Lock`, `Claim` or `QueueItem`) may refer to the hold. The hold is then
    garbage-collected with that object, which is how it detects that the application has abandoned it.

    Args:
        cell: the client whose session created the znode.
        lease: a lease on that session.
        path: the znode's path.
        fencing_token: the znode's czxid.
        delete: deletes the znode of an abandoned hold. It must not refer to the application's object.
    """

    _is_open = False  # the value that `__del__` sees if `__init__` raised

    def __init__(
        self,
        cell: LockClient,
        lease: Lease,
        path: str,
        fencing_token: int,
        delete: Callable[[], Coroutine[Any, Any, None]],
    ) -> None:
        self.lease = lease
        self.fencing_token = fencing_token
        self._cell = cell
        self._reaper = HoldReaper(cell, lease, delete)
        self._watch = _DeletionWatch(cell, lease, path, fencing_token)
        self._is_open = True

    @property
    def is_valid(self) -> bool:
        """Whether no other client can have this right at this moment. False counts as reporting the loss."""
        if self._is_open and self.lease.left > 0:
            return True
        self.report_loss()
        return False

    @property
    def lost(self) -> asyncio.Event:
        """The event that is set when the hold is lost. Reading this property counts as reporting the loss."""
        self.report_loss()
        return self.lease.lost

    @property
    def is_loss_reported(self) -> bool:
        """Whether `report_loss` was called."""
        return self._reaper.is_noticed

    def report_loss(self) -> None:
        """Record that the application knows of the loss, or will as soon as it happens. Thread-safe."""
        self._reaper.noticed()

    def check(self) -> None:
        """Raise `LockLost` if the lease has ended."""
        if not self.is_valid:
            self.lease.check()

    def close(self) -> None:
        """Stop the watch, the reaper and the lease. The caller deletes the znode."""
        self._is_open = False
        self._watch.cancel()
        self._reaper.released()
        self.lease.let_go()

    def close_with(self, delete: Callable[[], Coroutine[Any, Any, None]]) -> asyncio.Task[None]:
        """Close the hold, and run `delete` in a background task that outlives a canceled caller.

        `delete` starts after any deletion by the reaper has finished. Of two concurrent deletions, the later one could
        remove the next holder's znode.
        """

        async def after_reaper() -> None:
            await self._reaper.wait_deleted()
            await delete()

        task = self._cell.run_in_background(after_reaper())
        task.add_done_callback(_retrieve_error)
        self.close()
        return task

    def __del__(self) -> None:
        """Delete the znode if the hold was lost and the application dropped it without a release."""
        if self._is_open:
            self._reaper.dropped()


class _DeletionWatch:
    """Runs `watch_for_deletion` for a hold that lasts. Most holds end sooner, and a timer costs them less than a task."""

    def __init__(self, cell: LockClient, lease: Lease, path: str, czxid: int) -> None:
        self._cell = cell
        self._lease = lease
        self._run = partial(watch_for_deletion, cell, path, czxid, lease, after_s=0)
        self._pending: asyncio.TimerHandle | asyncio.Task[None]
        self._pending = asyncio.get_running_loop().call_later(WATCH_AFTER_S, self._start)

    def _start(self) -> None:
        if self._lease.lost.is_set():  # the client may be closed, and its event loop too near its end to run a task
            return
        # If this loop fails and starts again, the lease continues. The fencing token protects the resource meanwhile.
        self._pending = start_own_loop(self._cell, "the watch on a held lock", self._run)

    def cancel(self) -> None:
        self._pending.cancel()


def _retrieve_error(task: asyncio.Task[None]) -> None:
    """Keep asyncio from logging the task's error: a caller that stopped waiting knows that the outcome is unknown."""
    if not task.cancelled():
        task.exception()
