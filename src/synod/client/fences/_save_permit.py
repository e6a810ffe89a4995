"""Holds back the writes of a handler whose caller would repeat it, until that caller has promised not to.

A read is repeated if its worker is lost. So its handler asks the caller before its first save. A caller that has agreed does not
repeat the read. A caller that repeats it can no longer agree, because its connection has ended. So at most one attempt saves,
whatever the network loses. A notice without a response could itself be lost.

Like a fence, the permit reaches the handler's tasks and the jobs that it gives to a thread pool. It covers the writes through any
client or system of the process.

An `async def` handler that makes a blocking call stops the event loop that would receive the response. Such a call only sends the
notice: see `before_blocking_save`.
"""

import asyncio
import os
import threading
from collections.abc import Callable
from contextvars import ContextVar
from typing import Final

from synod.base import NotApplied
from synod.runtime.contexts import uninherited
from synod.runtime.thread_pools import pass_to_pool_jobs

_current: Final[ContextVar[SavePermit | None]] = uninherited(ContextVar("synod_save_permit", default=None))


class SavePermit:
    """Of one running handler. Create it on the worker's event loop, where `ask` is called and `decide` must be.

    Args:
        session_s: the worker's session timeout. A write on another event loop waits no longer, because the handler may
            be blocking the worker's loop until that write has ended.

    Attributes:
        is_granted: None until the decision.
    """

    def __init__(self, ask: Callable[[], None], *, session_s: float) -> None:
        self.is_granted: bool | None = None
        self._ask, self._loop, self._pid = ask, asyncio.get_running_loop(), os.getpid()
        self._thread_id, self._session_s = threading.get_ident(), session_s
        self._has_asked = False
        self._waiting: dict[asyncio.Future[None], None] = {}

    @property
    def is_awaited(self) -> bool:
        """Whether the caller was asked, and has not responded."""
        return self._has_asked and self.is_granted is None

    @property
    def holds_back(self) -> bool:
        """Whether a write must call `require`. It must not overtake the writes that are still waking up."""
        return (not self.is_granted or bool(self._waiting)) and self._pid == os.getpid()

    def enter(self) -> None:
        """Apply the permit to the caller's context, for as long as that exists."""
        pass_to_pool_jobs(_current, _current.get)
        _current.set(self)

    def decide(self, *, is_granted: bool) -> None:
        """Let all writes pass, or none. Only the first decision counts."""
        if self.is_granted is None:
            self.is_granted = is_granted
            for turn in self._waiting:
                _wake(turn)

    def grant_if_in_own_thread(self) -> None:
        """If this is the thread of the worker's event loop, ask the caller, and do not wait for the response."""
        if self.is_granted is None and threading.get_ident() == self._thread_id:
            self._ask_once()
            self.decide(is_granted=True)

    async def require(self) -> None:
        """Wait for the caller's agreement, on any event loop, or raise `NotApplied`."""
        if asyncio.get_running_loop() is self._loop:
            await self._wait()
        elif self.is_granted is None:
            await self._wait_on_other_loop()
        if not self.is_granted:
            raise NotApplied(
                "nothing was saved, because this read lost its caller before its first save, and may be repeated on "
                "another worker. To save nevertheless, send it with idempotent=True or False."
            )

    async def _wait_on_other_loop(self) -> None:
        try:
            async with asyncio.timeout(self._session_s):
                await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(self._wait(), self._loop))
        except TimeoutError:
            raise NotApplied(
                f"nothing was saved, because this read got no response from its caller within {self._session_s:g} s. If "
                "an `async def` handler waits for a thread, it must await that thread, as with `asyncio.to_thread`."
            ) from None

    def _ask_once(self) -> None:
        if not self._has_asked:
            self._has_asked = True
            self._ask()

    async def _wait(self) -> None:
        turn: asyncio.Future[None] = self._loop.create_future()
        self._waiting[turn] = None
        try:
            if self.is_granted is not None:
                self._loop.call_soon(_wake, turn)
            else:
                self._ask_once()
            await turn
        finally:
            del self._waiting[turn]


def _wake(turn: asyncio.Future[None]) -> None:
    if not turn.done():
        turn.set_result(None)


def permit_of_caller() -> SavePermit | None:
    """Return the permit that a write of the calling task or thread must wait for, if there is one."""
    permit = _current.get()
    return permit if permit is not None and permit.holds_back else None


def before_blocking_save() -> None:
    """Call this in a thread that is about to block for a write. Otherwise an `async def` handler would wait for itself."""
    if (permit := permit_of_caller()) is not None:
        permit.grant_if_in_own_thread()
