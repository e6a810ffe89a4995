"""Holds the response of a pipelined write until its commit, while the application returns and the key's next write starts.

    the write                                         its save     its key is passed on
    ------------------------------------------------  -----------  ----------------------------------
    sends its whole response at once                  is deferred  when the application has returned
    streams, saves early, or has an outside effect    is awaited   when the request has ended

Application code for one key never overlaps. Start with `PipelinedWrite.defer`, then `PipelinedWrite.finish`.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable

from synod.base import OutcomeUnknown, SynodError
from synod.framework.runs import Gate
from synod.framework.service.keys.state import Stage
from synod.framework.state.saves import Saves


class PipelinedWrite(Gate):
    """A write that may have seen unsaved state. A failure to confirm that state is recorded in `Saves.failure`."""

    def __init__(self, loop: asyncio.AbstractEventLoop, stage: Stage, saves: Saves) -> None:
        self.loop = loop
        self._stage = stage
        self._saves = saves
        self._may_defer = True
        self._respond: Callable[[], Awaitable[None]] | None = None
        self._soon: asyncio.Handle | None = None
        self._delivery: asyncio.Task[None] | None = None

    @property
    def is_confirmed(self) -> bool:
        """Whether what the write has seen is known to be durable."""
        return self._stage.is_confirmed

    def hold_key(self) -> None:
        """Make the write wait for its commit before the application continues."""
        self._may_defer = False

    def defer(self) -> None:
        """Let the save for a complete response return before its commit. Call `respond` after that save."""
        self._stage.is_deferred = self._may_defer

    async def respond(self, respond: Callable[[], Awaitable[None]]) -> None:
        """Begin the response once it is true: now, or after this method has returned if the save was deferred."""
        if self._stage.is_deferred:
            self._stage.is_deferred = self._may_defer = False
            with contextlib.suppress(SynodError):  # `_deliver` gets the same error
                self._stage.enlist()
            self._respond, self._soon = respond, self.loop.call_soon(self._start_delivery)
        else:
            await self.confirm()
            await respond()

    def _start_delivery(self) -> None:
        """Respond from another task, because the application is still cleaning up."""
        if self._respond is not None:
            respond, self._respond = self._respond, None
            self._delivery = self.loop.create_task(self._deliver(respond))

    async def _deliver(self, respond: Callable[[], Awaitable[None]]) -> None:
        try:
            await self._stage.confirm()
        except SynodError as error:
            self._saves.failure, self._saves.is_saved = error, False
        else:
            await respond()

    async def confirm(self) -> None:
        """Wait until what the write has seen is durable. From here on, it behaves like a write without a pipeline."""
        if self.loop is not asyncio.get_running_loop():
            await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(self.confirm(), self.loop))
            return
        self._stage.is_deferred = self._may_defer = False
        self._start_delivery()
        if self._delivery is not None and self._delivery is not asyncio.current_task():
            await asyncio.wait([self._delivery])
        try:
            await self._stage.confirm()
        except SynodError as error:
            if not isinstance(self._saves.failure, OutcomeUnknown):
                self._saves.failure = error
            raise

    async def finish(self) -> None:
        """Pass the key on, now that the application has returned, and wait for the commit."""
        if self._soon is None:
            with contextlib.suppress(SynodError):  # even an exception depends on what the handler saw
                await self.confirm()
            return
        self._soon.cancel()
        run, respond, self._respond = self._stage.run, self._respond, None
        assert run.turn is not None
        run.attach_saver(None)
        run.turn.pass_on()
        if respond is not None:
            await self._deliver(respond)
        elif self._delivery is not None:
            await self._delivery

    def close(self) -> None:
        """Note that the request has ended. A request that was canceled sends nothing more."""
        self._may_defer, self._respond, self._soon = False, None, None
        if self._delivery is not None:
            self._delivery.cancel()
        self._stage.close()
        if self._stage.is_confirmed:  # otherwise `Run.confirm` must still fail in a task that outlives the request
            self._stage.run.attach_gate(None)
