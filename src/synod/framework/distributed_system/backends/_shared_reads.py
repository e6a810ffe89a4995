"""The ordinary reads of callers whom `_value_cache` cannot serve in time, shared so that a crowd sends few requests.

If the cache's responses are late, the cell is slow or the cache's connection has stalled. To tell which, one caller at a
time makes an ordinary read, which can reach another node:

    before this trial read ends   the other callers
    ----------------------------  -----------------------------------------------------------
    the cache gets a response     keep waiting for the cache
    the cache gets no response    turn to ordinary reads

A caller only joins a read that began after its own call. The result is therefore as current as that of its own read,
whatever its `max_age` is, and includes the system's own writes.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable, Coroutine, Hashable
from functools import partial
from typing import Any, NamedTuple, TypeVar

from synod.framework.distributed_system.requests import RequestDeadline

T = TypeVar("T")

OrdinaryRead = Callable[[RequestDeadline], Coroutine[Any, Any, T]]


class _Read(NamedTuple):
    number: int
    task: asyncio.Task[Any]


class SharedReads:
    """The running ordinary reads. Each has its own task, which outlives a caller that is canceled.

    Attributes:
        begun: how many reads have begun. A caller notes this number at its call.
    """

    def __init__(self) -> None:
        self.begun = 0
        self._latest: dict[Hashable, _Read] = {}
        self._tasks: set[asyncio.Task[Any]] = set()
        self._cache_responses = 0
        self._trial: asyncio.Task[bool] | None = None

    def note_cache_response(self) -> None:
        """Take note that the cache's connection works."""
        self._cache_responses += 1

    def join(self, subject: Hashable, read: OrdinaryRead[T], *, after: int, seconds: float | None) -> asyncio.Task[T]:
        """Return a running read, or begin one.

        Args:
            subject: is equal for reads with equal results.
            read: reads from the nodes.
            after: the value of `begun` at the caller's call.
            seconds: the caller's timeout. The read's timeout is no shorter.
        """
        if seconds is not None:  # callers that pass on what is left of their own deadlines share reads too
            seconds = 2.0 ** math.ceil(math.log2(max(seconds, 1)))
        name = (subject, seconds)
        latest = self._latest.get(name)
        if latest is None or latest.number <= after:
            self.begun += 1
            latest = self._latest[name] = _Read(self.begun, asyncio.create_task(read(RequestDeadline(seconds))))
            self._tasks.add(latest.task)
            latest.task.add_done_callback(partial(self._forget, name))
        return latest.task

    async def wait_for_turn(
        self, refreshing: asyncio.Task[Any], join: Callable[[], asyncio.Task[T]], patience_s: float | None
    ) -> asyncio.Task[T] | None:
        """Return the caller's ordinary read once it should make one, or None if the cache has finished before that.

        Args:
            refreshing: the cache's work for this caller.
            join: returns the caller's ordinary read.
            patience_s: how long the caller may wait for the trial reads of others; None is no limit.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(patience_s):
                while not refreshing.done():
                    if self._trial is None or self._trial.done():
                        reading = join()
                        self._trial = asyncio.create_task(self._has_stalled(reading))
                        return reading
                    trial = self._trial
                    await wait_for_first(refreshing, trial)
                    if trial.done() and trial.result():
                        break
        return None if refreshing.done() else join()

    async def _has_stalled(self, reading: asyncio.Task[Any]) -> bool:
        """Whether an ordinary read ends before the cache gets any response."""
        responses = self._cache_responses
        await asyncio.wait([reading])
        return self._cache_responses == responses

    def _forget(self, name: Hashable, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if name in self._latest and self._latest[name].task is task:
            del self._latest[name]
        if not task.cancelled():
            task.exception()  # the cache may have served all of its callers


async def wait_for_first(*tasks: asyncio.Task[Any]) -> None:
    """Wait until one of the tasks ends. `asyncio.wait` removes its callbacks, which takes quadratic time for a crowd."""
    has_ended = asyncio.Event()
    for task in tasks:
        task.add_done_callback(lambda _: has_ended.set())
    await has_ended.wait()
