"""The lease: until when the locks and other ephemerals of a session are safe.

Read `Lease`. Ref: Burrows 2006 s2.8 (jeopardy, safe, expired).
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import TYPE_CHECKING

from synod.base import SECOND, LockLost

from ._pending import Changed, LeaseExpired

if TYPE_CHECKING:
    from ._cell import Cell


class Lease:
    """Tells whether something that depends on a session, such as a lock, is still safe. Created by `Cell.lease`.

    `jeopardy` is set while the client has no connection to the cell, and cleared when it has one again. `lost` is set
    once, before the cell could give the lock to another client, and stays set.

    Args:
        cell: the client that has the session.
        what: what depends on the session, for the error message, such as "the lock /locks/a".
        session_id: of the session.
    """

    def __init__(self, cell: Cell, what: str, session_id: int) -> None:
        self.jeopardy = asyncio.Event()
        self.lost = asyncio.Event()
        self.session_id = session_id
        self.reason = ""
        self.what = what
        self._cell = cell
        self._callbacks: list[Callable[[], object]] = []
        self._watched = True
        self._has_run_out = False

    def begin(self) -> None:
        """Take over the present state of the session."""
        if self._cell.session_id != self.session_id or self._cell.state in ("expired", "closed"):
            self.lose("the session is over")
        elif self._cell.is_closed:  # the cell may have ended the session, although its answer is not here yet
            self.lose("its client is being closed")
        elif not self.left:
            self.lose("its session's lease had ended already")
        elif self._cell.state != "connected":
            self.jeopardy.set()

    @property
    def deadline(self) -> float:
        """When the lease ends if the cell does not answer any more: seconds on the client's clock."""
        return self._cell.lease_deadline / SECOND

    @property
    def left(self) -> float:
        """Seconds until the lease ends if the cell does not answer any more; 0 when it is lost.

        0 is final, although an answer that waits in the socket may renew the session's lease: the caller acts on it.
        """
        if self._has_run_out or self.lost.is_set():
            return 0.0
        left = (self._cell.lease_deadline - self._cell.now()) / SECOND
        if left > 0:
            return left
        self._has_run_out = True
        self._cell.call_soon(lambda: self.lose("the cell did not answer in time"))  # any thread may ask
        return 0.0

    def check(self) -> None:
        """Raise an error if the lease has ended.

        Raises:
            LockLost: it has; another client may hold the lock.
        """
        if self._watched and not self.left:
            self.lose("the cell did not answer in time")
        if self.lost.is_set():
            raise self.error()

    def error(self) -> LockLost:
        """Return the error that says why the lease was lost."""
        return LockLost(
            f"{self.what} was lost: {self.reason}; the work that it protects may be done in part, and another client "
            "may hold it now: compare fencing tokens where it matters, and acquire it again"
        )

    def on_lost(self, callback: Callable[[], object]) -> None:
        """Call this when the lease is lost, or at once if it was lost already.

        An error of the callback is logged, and the other callbacks run.
        """
        if self.lost.is_set():
            self._cell.tell(callback)
        else:
            self._callbacks.append(callback)

    def lose(self, reason: str) -> None:
        """End the lease and call the callbacks, unless `let_go` was called before."""
        if not self._watched:
            return
        self.reason = reason
        callbacks, self._callbacks = self._callbacks, []
        self.let_go()
        self.lost.set()
        for callback in callbacks:
            self._cell.tell(callback)

    def leave(self, reason: str) -> None:
        """End the lease without callbacks, in a child process or after the event loop has ended."""
        self.reason = reason
        self._watched = False
        self._callbacks.clear()
        with contextlib.suppress(RuntimeError):  # the loop is closed, or belongs to the parent process
            self.lost.set()

    def let_go(self) -> None:
        """Stop watching the session: nothing depends on the lease any more."""
        self._watched = False
        self._callbacks.clear()
        self._cell.let_go(self)

    def heard(self, event: Changed | LeaseExpired) -> None:
        """Process a change of the session; called by the client."""
        if isinstance(event, LeaseExpired):
            self.lose(self._cell.refusal or "its session's lease ended before the cell answered again")
        elif event.state == "suspended":
            self.jeopardy.set()
        elif event.state == "connected" and self._cell.session_id == self.session_id:
            self.jeopardy.clear()
        else:
            self.lose(event.reason)
