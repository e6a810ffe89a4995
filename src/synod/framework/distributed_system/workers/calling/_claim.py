"""The caller's end of one exchange with a worker: from asking for a slot to receiving the handler's result.

Each step of the protocol in `common._frames` is one method of `Claim`. They are called in this order:

    method               sends            receives
    -------------------  ---------------  -----------------------------------------------------------------
    `ask`                CLAIM or BORROW
    `wait_for_response`                   GRANT or FULL. `wait_for_grant` repeats this step until GRANT
    `send_head`          HEAD
    `wait_for_lock`                       READY, LOCKED or FULL. Only a write takes this step
    `run`                VALUE            RESULT, FAILED or LOCK_LOST. SAVING may come first, and MAY_SAVE responds

`_pool` takes the steps up to GRANT, and `_attempts` takes the others. If no request needs the granted slot, `give_back` ends
the exchange instead.

After a complete exchange, the connection is reused for another claim. Closing a claim earlier closes its connection, which is how
the worker learns that the exchange is canceled.
"""

import math
from collections.abc import Awaitable, Callable

from synod.framework.distributed_system.workers.common import (
    SILENT_S,
    Channel,
    Closed,
    Frame,
    Head,
    Kind,
    Reason,
    Registry,
    Silent,
)
from synod.framework.http.peers import NotSent
from synod.runtime.version import OLDEST_SUPPORTED, is_too_old

from ._known_worker import KnownWorker


class WorkerFailed(Exception):
    """An exchange has ended without a result.

    The message completes a sentence that starts with the worker's name, such as "has closed the connection".
    """


class Declined(WorkerFailed):
    """The worker has sent DECLINED, or is too old to be asked. The handler did not start and will not start.

    Attributes:
        is_healthy: whether the caller may try the same worker again immediately.
    """

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.is_healthy = reason == Reason.TRY_AGAIN


class Claim:
    """A request for one slot of a worker and, once the slot is granted, the right to run one handler in it.

    Every coroutine raises `WorkerFailed` if the connection fails or the worker declines. The owner must always call `close`.

    Attributes:
        may_have_started: whether the handler may have started: the value was sent, and the worker has not declined it.
        on_close: an optional callback, which `close` calls once.
    """

    def __init__(self, worker: KnownWorker) -> None:
        self.worker = worker
        self.may_have_started = False
        self.on_close: Callable[[], None] | None = None
        self._channel: Channel | None = None  # set from `ask` until the exchange ends

    # -- getting a slot -------------------------------------------------------------------------------

    async def ask(self, registry: Registry, connect_s: float, *, lender_id: bytes | None = None) -> None:
        """Get a connection to the worker, and ask for a slot. This does not wait for the response.

        Args:
            registry: provides the proof that this client may call the workers.
            connect_s: the timeout for opening a connection, if no idle connection can be reused.
            lender_id: the ID of the running handler that sends this request, to borrow that handler's slot. None asks for
                any free slot.

        Raises:
            NoAuth: this client may not write the namespace, so it may not call the workers.
        """
        if is_too_old(version := self.worker.entry.synod):  # it would save without asking, and would not convert values
            raise Declined(f"runs synod {version}, which is too old. Upgrade it to {OLDEST_SUPPORTED} first")
        try:
            proof = await registry.prove_write_access()
            self._channel = await self.worker.channel(proof, connect_s)
        except NotSent as failure:
            raise WorkerFailed(f"cannot be reached ({_cause_of(failure)})") from None
        operation = self.worker.operation
        if lender_id is None:
            self._channel.send(Kind.CLAIM, operation)
        elif operation:
            self._channel.send(Kind.BORROW, lender_id, b" ", operation)
        else:
            self._channel.send(Kind.BORROW, lender_id)

    async def wait_for_response(self, silent_s_max: float = math.inf) -> bool:
        """Wait for the worker's next response to `ask`, and return whether the slot is granted.

        False means that all slots are busy. The claim stays in the worker's queue, and the grant follows later.

        Raises:
            Silent: the worker has not responded within `silent_s_max`. The claim remains valid, so the owner may keep waiting.
        """
        frame = await self._read_frame(silent_s_max)
        self.worker.note_response()
        return frame.kind is Kind.GRANT

    async def wait_for_grant(self) -> None:
        """Wait without a timeout until the worker grants the slot."""
        is_granted = False
        while not is_granted:
            is_granted = await self.wait_for_response()

    # -- using the slot -------------------------------------------------------------------------------

    def send_head(self, head: Head) -> None:
        """Tell the worker which request will use the slot."""
        assert self._channel is not None
        # A read needs no lock, so its value follows immediately, and both frames can be sent together.
        self._channel.send(Kind.HEAD, head.encode(), has_more=not head.is_write)

    async def wait_for_lock(self) -> Frame:
        """Wait while the worker acquires the lock on a write's key.

        Returns:
            One of these frames:

            - READY: the worker has the lock and a slot. Call `run` next.
            - LOCKED: the worker did not get the lock in time. The exchange is complete.
            - FULL: the worker has the lock, but gave up the slot while it waited for that lock. It now needs another
              slot, so call this method again to keep waiting.
        """
        try:
            frame = await self._read_frame(SILENT_S)
        except Silent as silence:  # a healthy worker sends heartbeats while it waits for the lock
            raise WorkerFailed(str(silence)) from None
        if frame.kind is Kind.LOCKED:
            self._release_connection_for_reuse()
        return frame

    @property
    def has_unread_frame(self) -> bool:
        """Whether the worker has sent a frame that this claim has not read yet."""
        return self._channel is not None and self._channel.has_frames

    async def run(self, value: list[bytes], before_save: Callable[[], Awaitable[None]]) -> Frame:
        """Send the request's encoded value, which starts the handler. Return the RESULT, FAILED or LOCK_LOST frame.

        If the handler asks to save, it may do so when `before_save` has returned.
        """
        assert self._channel is not None
        # If the connection has already ended, `send` drops the value, so the handler cannot start. The read below then
        # reports why the connection ended.
        self.may_have_started = self._channel.is_open
        self._channel.send(Kind.VALUE, *value)
        # There is no limit on silence, because a healthy handler can block the worker's whole process.
        while (frame := await self._read_frame(math.inf)).kind is Kind.SAVING:
            await before_save()
            self.allow_saving()
        self._release_connection_for_reuse()
        return frame

    def allow_saving(self) -> None:
        """Promise a running handler that its request will not be repeated."""
        if self._channel is not None and self.may_have_started:
            self._channel.send(Kind.MAY_SAVE)

    # -- ending the exchange --------------------------------------------------------------------------

    def give_back(self) -> None:
        """Tell the worker that the granted slot is not needed, and close the claim."""
        assert self._channel is not None
        self._channel.send(Kind.UNUSED)
        self._release_connection_for_reuse()
        self.close()

    def close(self) -> None:
        """Cancel the exchange if it is still in progress, and call `on_close`. Closing twice is harmless.

        Canceling closes the connection. The worker then frees the slot and the lock, unless the handler has already started.
        """
        channel, self._channel = self._channel, None
        if channel is not None:
            channel.close("was left")
        on_close, self.on_close = self.on_close, None
        if on_close is not None:
            on_close()

    def _release_connection_for_reuse(self) -> None:
        """Add the connection of a complete exchange to the worker's idle connections, so that `close` leaves it open."""
        assert self._channel is not None
        self.worker.keep(self._channel)
        self._channel = None

    async def _read_frame(self, silent_s_max: float) -> Frame:
        """Return the worker's next frame. A closed connection raises `WorkerFailed`, and DECLINED raises `Declined`."""
        assert self._channel is not None
        try:
            frame = await self._channel.read(silent_s_max)
        except Closed as closed:
            raise WorkerFailed(str(closed)) from None
        if frame.kind is Kind.DECLINED:
            # The worker guarantees that the handler did not start, even if the value was already sent.
            self.may_have_started = False
            raise Declined(frame.reason)
        return frame


def _cause_of(failure: NotSent) -> str:
    """Return the underlying cause of a failure to connect, such as a refused connection.

    The message of `NotSent` itself also says that "the request was not applied", which does not fit a claim.
    """
    if isinstance(failure.__cause__, TimeoutError):
        return "the connection timed out"
    return str(failure.__cause__ or failure)
