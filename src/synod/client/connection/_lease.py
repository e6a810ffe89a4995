"""The lease: how long a client can be sure that its session, and so its locks, still exist.

The cell expires a session, and deletes its ephemeral znodes, when it has heard nothing from the client for one session
timeout. A partitioned client cannot be told about that, so it must work out for itself when to stop. It knows one
thing: if the cell responded to a ping, the cell received that ping no earlier than the client sent it. The session
therefore cannot expire before the send time plus the session timeout. The lease ends a little earlier:

    deadline = send time of the last acknowledged ping + session timeout - margin

    client   ping sent |------------------ lease ------------------| lock is lost
    cell       ping received |--------------- session timeout ---------------| next holder

The margin is a sixteenth of the session timeout. It covers clock drift of up to 6%, and the time needed to stop the
protected work. Only durations are compared, so the clocks need not be synchronized. The client's clock keeps running
while the machine is suspended. Apache ZooKeeper's servers respond to pings without asking their leader, so there the
lease is half the timeout, and a session with ephemerals renews it only by writes.

The session computes the deadline (`protocol/_keepalive`) and moves it with every acknowledged ping. Each lock, claim or queue
item has its own `Lease` object, which reads that deadline and is in one of three states:

| state | meaning | the holder |
|---|---|---|
| safe | connected, and the deadline has not passed | works |
| jeopardy | disconnected, but the deadline has not passed | may work; reconnecting in time makes the lease safe again |
| lost | the deadline has passed, the session has ended, or the znode was deleted | must stop; this state is final |

A lease only tells the holder when to stop. A process can freeze between checking its lease and writing, and resume
after another client has taken over. The fencing token (see `locks/_lock`) lets the resource reject that late write.

Read `Lease.left`, `heard` and `lose`.
Ref: Burrows 2006 s2.8 (jeopardy, safe, expired).
"""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Protocol

from synod.base import SECOND, LockLost, Micros
from synod.client.protocol._keepalive import Keepalive
from synod.client.protocol._pending import Changed, LeaseExpired, State
from synod.runtime.forks import notice_fork


class LeaseKeeper(Protocol):
    """What a lease needs of its client."""

    _lease_clock: tuple[Keepalive, Callable[[], Micros]]

    @property
    def state(self) -> State:
        """The session's state."""

    @property
    def session_id(self) -> int:
        """The ID of the current session."""

    @property
    def is_closed(self) -> bool:
        """Whether the client has stopped permanently."""

    @property
    def refusal(self) -> str:
        """Why the cell rejects the client, or an empty string."""

    @property
    def lease_deadline(self) -> Micros:
        """Until when the session is safe."""

    def call_soon(self, function: Callable[[], object]) -> None:
        """Call a function on the client's event loop, from any thread."""

    def tell(self, callback: Callable[[], object]) -> None:
        """Call a function, and report what it raises."""

    def let_go(self, lease: Lease) -> None:
        """Stop tracking a lease."""


class Lease:
    """Reports whether something that depends on a session, such as a lock, is still safe. Created by `Cell.lease`.

    Locks, claims and queue items have their own leases. You need this class only to build your own recipe.

    Example:
        ```python
        await cell.create("/workers/a", ephemeral=True, makepath=True)
        lease = cell.lease("the worker slot a")
        try:
            await lease.lost.wait()
        finally:
            lease.let_go()
        ```

    Args:
        cell: The client that owns the session.
        what: Names the dependent object in error messages, such as "the lock /locks/a".
        session_id: The session that the object depends on.

    Attributes:
        jeopardy: An event that is set while the client is disconnected from the cell, and cleared when it reconnects.
        lost: An event that is set permanently when the lease ends, before the cell can expire the session.
        reason: Why the lease was lost.
    """

    def __init__(self, cell: LeaseKeeper, what: str, session_id: int) -> None:
        self.jeopardy = asyncio.Event()
        self.lost = asyncio.Event()
        self.session_id = session_id
        self.reason = ""
        self.what = what
        self._cell = cell
        self._callbacks: list[Callable[[], object]] = []
        self._watched = True
        self._is_over = False
        self._keepalive, self._now = cell._lease_clock  # noqa: SLF001 -- a service checks a lease for every write

    def begin(self) -> None:
        """Initialize the lease from the session's current state. It may be lost from the start."""
        if self._cell.session_id != self.session_id or self._cell.state in ("expired", "closed"):
            self.lose("the session has ended")
        elif self._cell.is_closed:  # the cell may have ended the session before its response arrives
            self.lose("its client is being closed")
        elif not self.left:
            self.lose("the session's lease had already expired")
        elif self._cell.state != "connected":
            self.jeopardy.set()

    @property
    def deadline(self) -> float:
        """When the lease ends if the cell stops responding, in seconds on the client's clock."""
        return self._cell.lease_deadline / SECOND

    @property
    def left(self) -> float:
        """Seconds until the lease ends if the cell stops responding; 0 if it is lost.

        This reads the clock, so it is correct even if the event loop was blocked. A result of 0 is final because the
        caller acts on it, even though a response waiting in the socket might still renew the session.
        """
        notice_fork()
        return self._left

    @property
    def _left(self) -> float:
        """`left` without the system call that notices a fork, for an event loop that checks the lease at every write."""
        if self._is_over:
            return 0.0
        left = (self._keepalive.lease_deadline - self._now()) / SECOND
        if left > 0:
            return left
        self._is_over = True
        self._cell.call_soon(lambda: self.lose("the cell did not respond in time"))  # callable from any thread
        return 0.0

    def check(self) -> None:
        """Raise an error if the lease has ended.

        Raises:
            LockLost: the lease has ended, and another client may hold the lock.
        """
        if self._watched and not self.left:
            self.lose("the cell did not respond in time")
        if self.lost.is_set():
            raise self.error()

    def error(self) -> LockLost:
        """Return the error that explains why the lease was lost."""
        return LockLost(
            f"{self.what} was lost: {self.reason}. The work that it protects may be incomplete, and another client "
            "may hold it now. Acquire it again before you continue, and use fencing tokens to reject late writes."
        )

    def on_lost(self, callback: Callable[[], object]) -> None:
        """Call `callback` when the lease is lost, or immediately if it is already lost.

        Args:
            callback: A function without arguments. If it raises, the error is logged and the other callbacks still run.
        """
        if self.lost.is_set():
            self._cell.tell(callback)
        else:
            self._callbacks.append(callback)

    def lose(self, reason: str) -> None:
        """Mark the lease as lost and run the callbacks. Does nothing after `let_go`."""
        if not self._watched:
            return
        self.reason = reason
        self._is_over = True
        callbacks, self._callbacks = self._callbacks, []
        self.let_go()
        self.lost.set()
        for callback in callbacks:
            self._cell.tell(callback)

    def leave(self, reason: str) -> None:
        """Mark the lease as lost without running callbacks, as in a forked child or after the event loop has ended."""
        self.reason = reason
        self._is_over = True
        self._watched = False
        self._callbacks.clear()
        with contextlib.suppress(RuntimeError):  # the loop is closed, or belongs to the parent process
            self.lost.set()

    def let_go(self) -> None:
        """Stop tracking the session, because nothing depends on the lease anymore."""
        self._watched = False
        self._callbacks.clear()
        self._cell.let_go(self)

    def heard(self, event: Changed | LeaseExpired) -> None:
        """Update the state after a session event. The client calls this for each of its leases."""
        if isinstance(event, LeaseExpired):
            self.lose(self._cell.refusal or "the session's lease expired before the cell responded")
        elif event.state == "suspended":
            self.jeopardy.set()
        elif event.state == "connected" and self._cell.session_id == self.session_id:
            self.jeopardy.clear()
        else:
            self.lose(event.reason)
