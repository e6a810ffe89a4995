"""The thread pools of an application, and how many of their threads are free.

framework             the pool of its `def` handlers
--------------------  ------------------------------------------------------------------
FastAPI, Starlette    anyio's default limiter
Litestar              the loop's default executor, or that of `set_asyncio_executor`
Flask, Django (WSGI)  the executor of `WsgiAdapter`
Django (ASGI)         none: each request gets a thread of its own
"""

import asyncio
import importlib
import math
import sys
from collections.abc import Iterable
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from typing import Any, Final

from anyio.to_thread import current_default_thread_limiter

from synod.runtime.libraries import PYTHON, warn_unsupported
from synod.runtime.thread_pools import observe_executors

from ._lane import Threads

_UNFINISHED: Final = "synod_unfinished"
"""The attribute of a counted executor that has the futures of its unfinished work."""


class _AnyioThreads:
    """The application can change the number of threads at any time."""

    def __init__(self) -> None:
        self._limiter = current_default_thread_limiter()

    @property
    def size(self) -> float:
        return self._limiter.total_tokens

    @property
    def free(self) -> float:
        return self._limiter.available_tokens or -self._limiter.statistics().tasks_waiting

    @property
    def users(self) -> Iterable[object]:
        return self._limiter.statistics().borrowers


class _ExecutorThreads:
    """Counts the unfinished work of an executor, which tells neither its size nor its load."""

    def __init__(self, executor: ThreadPoolExecutor) -> None:
        self.size: float = getattr(executor, "_max_workers", math.inf)
        if self.size == math.inf:
            effect = "Requests wait inside the thread pool, where an overload cannot drop them. Set `concurrency`."
            warn_unsupported(PYTHON, "ThreadPoolExecutor._max_workers", effect=effect)
        self._unfinished: set[Future[Any]] = vars(executor).setdefault(_UNFINISHED, set())
        observe_executors(_count_work)

    @property
    def free(self) -> float:
        return self.size - len(self._unfinished)

    @property
    def users(self) -> Iterable[object]:
        return self._unfinished.copy()


def _count_work(executor: Executor, work: Future[Any]) -> None:
    if (unfinished := getattr(executor, _UNFINISHED, None)) is not None:
        unfinished.add(work)
        work.add_done_callback(unfinished.discard)


class ThreadPools:
    """The pools of this process. Create them in the running loop, before the application's lifespan."""

    def __init__(self) -> None:
        self._litestar = _litestar_executor()
        self._counted: dict[ThreadPoolExecutor, Threads] = {}

    def by_name(self, wsgi: ThreadPoolExecutor | None) -> dict[str, Threads]:
        """Return the pools of one application by the names in `Route.pool`, given its executor if it uses WSGI."""
        if wsgi is not None:
            return {"wsgi": self._count(wsgi)}
        pools: dict[str, Threads] = {"anyio": _AnyioThreads()}
        if self._litestar is not None:
            pools["litestar"] = self._count(self._litestar)
        return pools

    def _count(self, executor: ThreadPoolExecutor) -> Threads:
        if executor not in self._counted:
            self._counted[executor] = _ExecutorThreads(executor)
        return self._counted[executor]


def _litestar_executor() -> ThreadPoolExecutor | None:
    """A loop does not reveal its default executor, so it gets one like the one that it would create."""
    if sys.modules.get("litestar") is None:
        return None
    executor: ThreadPoolExecutor | None = importlib.import_module("litestar.concurrency").get_asyncio_executor()
    if executor is None:
        executor = ThreadPoolExecutor(thread_name_prefix="asyncio")
        asyncio.get_running_loop().set_default_executor(executor)
    return executor
