"""Passes the fences of a caller (`_fences`) on to the jobs that it gives to a thread pool.

The standard library's pools pass no context on, and have no hook, so their methods are replaced for the whole process. Only the
fences are passed on: a job does not hold the locks, and a framework's variables may stand for a connection of one thread. A
`threading.Thread` gets no fence, because it may serve other code long after the lock.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import ContextVar
from typing import Any, Final, TypeVar

T = TypeVar("T")

_POOL_METHODS: Final = ("apply_async", "map", "map_async", "starmap", "starmap_async", "imap", "imap_unordered")
"""Of the pools of `multiprocessing`. Their `apply` calls `apply_async`."""

_adapted: Final[dict[ContextVar[Any], set[type]]] = {}
"""The classes that pass each variable on."""


def pass_to_pool_jobs(variable: ContextVar[T], of_caller: Callable[[], T]) -> None:
    """From now on, run each job and its callbacks with the variable set to what `of_caller` returned to their submitter."""
    kinds: dict[type, tuple[str, ...]] = {ThreadPoolExecutor: ("submit",), Future: ("add_done_callback",)}
    if "multiprocessing" in sys.modules:
        from multiprocessing.pool import Pool  # only here: it takes a while to load

        kinds[Pool] = _POOL_METHODS
    adapted = _adapted.setdefault(variable, set())
    for kind in kinds.keys() - adapted:
        for name in kinds[kind]:
            setattr(kind, name, _passing_on(getattr(kind, name), variable, of_caller))
        adapted.add(kind)


def _passing_on(submit: Callable[..., Any], variable: ContextVar[T], of_caller: Callable[[], T]) -> Callable[..., Any]:
    @functools.wraps(submit)
    def submit_fenced(pool: object, /, *args: Any, **kwargs: Any) -> object:  # noqa: ANN401 -- those of the pool
        if fences := of_caller():
            functions = ["callback", "error_callback"]
            if _runs_jobs_here(pool):
                functions += ["fn", "func"]
                args = (*(_with_value(job, variable, fences) for job in args[:1]), *args[1:])
            if not isinstance(pool, ThreadPoolExecutor):  # whose keywords belong to the job
                for name in kwargs.keys() & functions:
                    kwargs[name] = kwargs[name] and _with_value(kwargs[name], variable, fences)
        return submit(pool, *args, **kwargs)

    return submit_fenced


def _runs_jobs_here(pool: object) -> bool:
    """Whether its jobs run in this interpreter. Other jobs share no client with the caller, and must be picklable."""
    if isinstance(pool, ThreadPoolExecutor):
        module = sys.modules.get("concurrent.futures.interpreter")
        return not isinstance(pool, getattr(module, "InterpreterPoolExecutor", ()))
    return isinstance(pool, (Future, getattr(sys.modules.get("multiprocessing.pool"), "ThreadPool", Future)))


def _with_value(job: Callable[..., object], variable: ContextVar[T], value: T) -> Callable[..., object]:
    def fenced_job(*args: object, **kwargs: object) -> object:
        token = variable.set(value)
        try:
            return job(*args, **kwargs)
        finally:
            variable.reset(token)

    return fenced_job
