"""The ordinary reads of callers whom `_value_cache` cannot serve in time, shared so that a crowd sends few requests.

Callers of one key share one read. Callers of many different keys would still flood a slow cell, so they first need to know
whether the cell is slow or only the cache's connection has stalled. Once in `LATE_S`, one of them makes a *trial* read, which
can reach another node. A single trial would not do, because it can reach the stalled node too.

    before the first trial ends   the other callers
    ----------------------------  ---------------------------
    the cache gets a response     keep waiting for the cache
    the cache gets no response    turn to ordinary reads

A caller only joins a read that began after its own call. The result is therefore as current as that of its own read,
whatever its `max_age` is, and includes the system's own writes.
"""

import asyncio
import contextlib
import math
from collections.abc import Callable, Coroutine, Hashable
from functools import partial
from typing import Any, Final, NamedTuple

from synod.framework.distributed_system.requests import RequestDeadline

type OrdinaryRead[T] = Callable[[RequestDeadline], Coroutine[Any, Any, T]]


LATE_S: Final = 0.1
"""A response that takes longer is late. It is also the least time between two trials, or two `sync` requests, that overlap."""


class WantedRead(NamedTuple):
    """The ordinary read that one caller may need.

    Attributes:
        name: is equal for reads with equal results and timeouts.
        after: how many reads had begun at the caller's call.
    """

    name: Hashable
    read: OrdinaryRead[Any]
    timeout_s: float | None
    after: int


class _Read(NamedTuple):
    number: int
    task: asyncio.Task[Any]


class SharedReads:
    """The running ordinary reads. Each has its own task, which outlives a caller that is canceled."""

    def __init__(self) -> None:
        self._begun = 0
        self._latest: dict[Hashable, _Read] = {}
        self._tasks: set[asyncio.Task[Any]] = set()
        self._cache_responses = 0
        self._has_stalled: asyncio.Future[bool] | None = None
        """The verdict of the running trials, or None if none is running."""
        self._next_trial_at = 0.0

    def note_cache_response(self) -> None:
        """Take note that the cache's connection works."""
        self._cache_responses += 1

    def want(self, subject: Hashable, read: OrdinaryRead[Any], timeout_s: float | None) -> WantedRead:
        """Describe a caller's read, at its call. `subject` is equal for reads with equal results."""
        if timeout_s is not None:  # round up, so that callers that pass on what is left of a deadline share reads too
            timeout_s = 2.0 ** math.ceil(math.log2(max(timeout_s, 1)))
        return WantedRead((subject, timeout_s), read, timeout_s, after=self._begun)

    def join(self, wanted: WantedRead) -> asyncio.Task[Any]:
        """Return a running read that serves a caller, or begin one."""
        if (task := self._running(wanted)) is None:
            self._begun += 1
            task = asyncio.create_task(wanted.read(RequestDeadline(wanted.timeout_s)))
            self._latest[wanted.name] = _Read(self._begun, task)
            self._tasks.add(task)
            task.add_done_callback(partial(self._forget, wanted.name))
        return task

    async def wait_for_turn(
        self, refreshing: asyncio.Task[Any], wanted: WantedRead, patience_s: float | None
    ) -> asyncio.Task[Any] | None:
        """Return the caller's ordinary read once it should make one, or None if the cache has finished before that.

        Args:
            refreshing: the cache's work for this caller.
            wanted: the caller's ordinary read.
            patience_s: how long the caller may wait for the trial reads of others; None is no limit.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(patience_s):
                while not refreshing.done() and self._running(wanted) is None:
                    has_stalled = self._has_stalled
                    if has_stalled is None or asyncio.get_running_loop().time() >= self._next_trial_at:
                        return self._begin_trial(wanted)
                    await wait_for_first(refreshing, has_stalled)
                    if has_stalled.done() and has_stalled.result():
                        break
        return None if refreshing.done() else self.join(wanted)

    def _running(self, wanted: WantedRead) -> asyncio.Task[Any] | None:
        latest = self._latest.get(wanted.name)
        return latest.task if latest is not None and latest.number > wanted.after else None

    def _begin_trial(self, wanted: WantedRead) -> asyncio.Task[Any]:
        loop = asyncio.get_running_loop()
        self._next_trial_at = loop.time() + LATE_S
        if self._has_stalled is None:
            self._has_stalled = loop.create_future()
        trial = self.join(wanted)
        trial.add_done_callback(partial(self._end_trial, self._has_stalled, self._cache_responses))
        return trial

    def _end_trial(self, has_stalled: asyncio.Future[bool], responses_before: int, _trial: asyncio.Task[Any]) -> None:
        if not has_stalled.done():
            has_stalled.set_result(self._cache_responses == responses_before)
            self._has_stalled = None

    def _forget(self, name: Hashable, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if name in self._latest and self._latest[name].task is task:
            del self._latest[name]
        if not task.cancelled():
            task.exception()  # the cache may have served all of its callers


async def wait_for_first(*tasks: asyncio.Future[Any]) -> None:
    """Wait until one of the tasks ends. `asyncio.wait` removes its callbacks, which takes quadratic time for a crowd."""
    has_ended = asyncio.Event()
    for task in tasks:
        task.add_done_callback(lambda _: has_ended.set())
    await has_ended.wait()
