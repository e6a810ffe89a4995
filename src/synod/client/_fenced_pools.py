"""Passes the fences of a caller (`_fences`) on to the jobs that it gives to a thread pool.

The standard library's pools pass no context on, and have no hook, so their methods are replaced for the whole process. Only the
fences are passed on: a job does not hold the locks, and a framework's variables may stand for a connection of one thread. A
`threading.Thread` gets no fence, because it may serve other code long after the lock.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from typing import Any, Final, TypeVar

T = TypeVar("T")

_THREAD_POOL_METHODS: Final = ("apply_async", "map", "map_async", "starmap", "starmap_async", "imap", "imap_unordered")
"""Of `multiprocessing.pool.ThreadPool`. Its `apply` calls `apply_async`."""

_adapted: Final[set[type]] = set()


def pass_to_pool_jobs(variable: ContextVar[T], of_caller: Callable[[], T]) -> None:
    """From now on, run each job with the variable set to what `of_caller` returned to the code that submitted it."""
    pools: dict[type, tuple[str, ...]] = {ThreadPoolExecutor: ("submit",)}
    if (thread_pool := getattr(sys.modules.get("multiprocessing.pool"), "ThreadPool", None)) is not None:
        pools[thread_pool] = _THREAD_POOL_METHODS
    for pool in pools.keys() - _adapted:
        for name in pools[pool]:
            setattr(pool, name, _passing_on(getattr(pool, name), variable, of_caller))
        _adapted.add(pool)


def _passing_on(submit: Callable[..., Any], variable: ContextVar[T], of_caller: Callable[[], T]) -> Callable[..., Any]:
    @functools.wraps(submit)
    def submit_fenced(pool: object, /, *args: Any, **kwargs: Any) -> object:  # noqa: ANN401 -- those of the pool
        if fences := of_caller():
            if args:
                args = (_with_value(args[0], variable, fences), *args[1:])
            elif "func" in kwargs:
                kwargs["func"] = _with_value(kwargs["func"], variable, fences)
        return submit(pool, *args, **kwargs)

    return submit_fenced


def _with_value(job: Callable[..., object], variable: ContextVar[T], value: T) -> Callable[..., object]:
    def fenced_job(*args: object, **kwargs: object) -> object:
        token = variable.set(value)
        try:
            return job(*args, **kwargs)
        finally:
            variable.reset(token)

    return fenced_job
