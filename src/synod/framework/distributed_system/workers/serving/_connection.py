"""The worker's end of one connection: it checks who calls, and serves one `Exchange` after the other.

DECLINED promises that the handler did not start. So if anything interrupts an exchange after the start, the connection is closed.
"""

import asyncio
import hmac
from collections.abc import Callable
from contextvars import Context
from typing import Final

from synod.framework.distributed_system.workers.common import (
    PROTOCOL_VERSION,
    SILENT_S,
    Channel,
    Closed,
    Event,
    Frame,
    Hello,
    Kind,
    Reason,
    Silent,
    session_end_s,
)
from synod.framework.http.peers import hash_of_proof, keep_alive
from synod.runtime.background import reported

from ._exchange import Exchange
from ._shared import Decline, Shared

_HELLO_BYTES_MAX: Final = 1024

_DECLINED_S: Final = 60.0
"""Time after which a declined connection is closed, if its caller has not done so. Only callers close other connections."""


class Connection:
    """Serves one connection in a task of its own. The worker calls `tick` every `TICK_S`.

    Args:
        on_change: called when an exchange, the task or the connection has ended.
    """

    def __init__(self, worker: Shared, on_change: Callable[[Connection], None]) -> None:
        self._worker, self._on_change = worker, on_change
        self.channel = Channel(self._note_closed, _HELLO_BYTES_MAX)
        self.channel.on_may_save = self._note_may_save
        self._exchange: Exchange | None = None
        serving = asyncio.get_running_loop().create_task(self._serve(), context=Context())
        self._task = reported("a worker's connection", serving)
        self._task.add_done_callback(lambda _: on_change(self))

    @property
    def is_busy(self) -> bool:
        """Whether an exchange is in progress."""
        return self._exchange is not None

    @property
    def is_finished(self) -> bool:
        """Whether the connection and its task have ended."""
        return self._task.done() and not self.channel.is_open

    def tick(self) -> None:
        """Count silence, and let the exchange send its signs of life."""
        self.channel.tick()
        if self._task.done() and self.channel.silent_s >= _DECLINED_S:
            self.channel.close_without_reset()
        elif self._exchange is not None:
            self._exchange.on(Event.TICK)

    def decline_if_waiting(self) -> None:
        """Decline a request that has not started, unless a running handler waits for it."""
        if self._exchange is not None and not self._exchange.is_nested:
            self._exchange.on(Event.DRAIN_BEGAN)

    def decline(self) -> None:
        """End an idle connection, whose caller can go to another worker."""
        assert self._exchange is None
        self.channel.send_last(Kind.DECLINED, Reason.STOPPING.encode())
        self._task.cancel()

    def abort(self) -> None:
        """Stop as in a crash: a running handler loses its lock, and its caller gets no result."""
        if self._exchange is not None:
            self._exchange.abandon()  # right now, because the system may release all locks before the task runs again
        self.channel.close_without_reset()
        self._task.cancel()

    def _note_may_save(self) -> None:
        if self._exchange is not None:
            self._exchange.allow_saving()

    def _note_closed(self, _: Channel) -> None:
        if self._exchange is None:
            self._task.cancel()
        else:
            self._exchange.on(Event.CALLER_LEFT)
        self._on_change(self)

    async def _serve(self) -> None:
        try:
            caller_hash = self._authenticate(await self.channel.read(SILENT_S))
            unheard_s = session_end_s(self._worker.registry.cell.session_timeout_ms)
            keep_alive(self.channel.transport, unheard_ms=round(1000 * unheard_s))
            while True:
                claim = await self.channel.read()
                self._exchange = Exchange(self._worker, self.channel, self._task, caller_hash, claim)
                try:
                    await self._exchange.serve()
                finally:
                    self._exchange = None
                    self._on_change(self)
        except Decline as decline:
            self.channel.send_last(Kind.DECLINED, str(decline).encode())
        except Silent:  # a frozen caller must not keep a slot or a lock
            self.channel.send_last(Kind.DECLINED, Reason.TRY_AGAIN.encode())
        except Closed:
            pass
        except BaseException:  # the program can cancel this task too, as `asyncio.run` does at its end
            if not self.channel.has_sent_last_frame:
                self.channel.close_without_reset()
            raise

    def _authenticate(self, first: Frame) -> str:
        """Check HELLO, and return the hash of the caller's proof."""
        hello = Hello.decode(first.payload)
        if hello is None or not hmac.compare_digest(hello.secret, self._worker.secret):
            raise Decline("has ended, and another process has its port")
        if hello.version != PROTOCOL_VERSION:
            raise Decline(f"speaks only version {PROTOCOL_VERSION} of the protocol")
        return hash_of_proof(hello.proof.encode())
