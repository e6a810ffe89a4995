"""The one patch of the standard library's pools, which pass no context on to their jobs and have no hook.

    function                 used for                                 applies to
    -----------------------  ---------------------------------------  ---------------------------------------------------
    `pass_to_pool_jobs`      the fences of locks, and save permits    `ThreadPoolExecutor`, the pools of `multiprocessing`,
                                                                      and the callbacks of their jobs
    `pass_to_executor_jobs`  transactions                             `ThreadPoolExecutor`
    `observe_executors`      the keys of runs, and the load of a pool `ThreadPoolExecutor` and `ProcessPoolExecutor`

Each method is replaced for the whole process, when it is first needed. The replacement reads what has been registered at each
call, so the order of the registrations does not matter. `run_in_executor` and `asyncio.to_thread` call `submit`.

Only the registered variables are passed on, because those of a framework may stand for a connection of one thread. A job in another
process or interpreter gets none, and neither does a `threading.Thread`; see `contexts`.
"""

import functools
import sys
from collections.abc import Callable, Hashable, Sequence
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextvars import ContextVar
from typing import Any, Final

from .imports import when_imported

type Values = Sequence[tuple[ContextVar[Any], object]]
"""Context variables, each with the value that it gets in a job."""

_POOL_METHODS: Final = ("apply_async", "map", "map_async", "starmap", "starmap_async", "imap", "imap_unordered")
"""Of the pools of `multiprocessing`. Their `apply` calls `apply_async`."""

# Another thread may register at any time, so the patches iterate over copies.
_for_all_pools: Final[dict[ContextVar[Any], Callable[[], object]]] = {}
_for_executors: Final[set[Callable[[], Values]]] = set()
_observers: Final[set[Callable[[Executor, Future[Any]], None]]] = set()
_patched_submit: Final[dict[type[Executor], object]] = {}


def pass_to_pool_jobs[T](variable: ContextVar[T], of_caller: Callable[[], T]) -> None:
    """From now on, run each job and its callbacks with the variable set to what `of_caller` returned to their submitter.

    A false value is not passed on.
    """
    _for_all_pools[variable] = of_caller
    _patch_executor(ThreadPoolExecutor, user=variable)
    _patch_futures()
    when_imported("multiprocessing.pool", _patch_multiprocessing)


def pass_to_executor_jobs(of_caller: Callable[[], Values]) -> None:
    """From now on, run each job of a `ThreadPoolExecutor` with the values that `of_caller` returned to its submitter."""
    _for_executors.add(of_caller)
    _patch_executor(ThreadPoolExecutor, user=of_caller)


def observe_executors(observer: Callable[[Executor, Future[Any]], None]) -> None:
    """From now on, call `observer` with the executor and the future of each job, in the context of its submitter.

    It may be called more than once for a job.
    """
    from concurrent.futures import ProcessPoolExecutor  # only here: it loads `multiprocessing`

    _observers.add(observer)
    _patch_executor(ThreadPoolExecutor, user=observer)
    _patch_executor(ProcessPoolExecutor, user=observer)


@functools.cache
def _patch_executor(kind: type[Executor], *, user: Hashable) -> None:  # noqa: ARG001 -- a key of the cache
    """Check the patch once for each user, because other code may have restored the original, as `mock.patch` does at its end.

    If another library has only wrapped the patch, a job passes two of them, which does no harm.
    """
    if kind.submit is _patched_submit.get(kind):
        return
    submit: Callable[..., Future[Any]] = kind.submit

    @functools.wraps(submit)
    def patched[T](executor: Executor, job: Callable[..., T], /, *args: object, **kwargs: object) -> Future[T]:
        values = _values_for_all_pools()
        for of_caller in _for_executors.copy():
            values += of_caller()
        if values and _uses_threads(executor):
            job = _with_values(job, values)
        future = submit(executor, job, *args, **kwargs)
        for observer in _observers.copy():
            observer(executor, future)
        return future

    _patched_submit[kind] = patched
    kind.submit = patched  # type: ignore[method-assign, assignment]  # executors have no hook


@functools.cache
def _patch_futures() -> None:
    add_done_callback = Future.add_done_callback

    @functools.wraps(add_done_callback)
    def patched(future: Future[Any], fn: Callable[[Future[Any]], object]) -> None:
        values = _values_for_all_pools()
        add_done_callback(future, _with_values(fn, values) if values else fn)

    Future.add_done_callback = patched  # type: ignore[method-assign, assignment]  # futures have no hook


@functools.cache
def _patch_multiprocessing() -> None:
    from multiprocessing.pool import Pool, ThreadPool  # only here: it takes a while to load

    def passing_values(submit: Callable[..., object]) -> Callable[..., object]:
        @functools.wraps(submit)
        def patched(pool: Pool, /, func: Callable[..., object], *args: object, **kwargs: Any) -> object:  # noqa: ANN401 -- those of the pool
            if values := _values_for_all_pools():
                if isinstance(pool, ThreadPool):
                    func = _with_values(func, values)
                for name in ("callback", "error_callback"):
                    if kwargs.get(name) is not None:
                        kwargs[name] = _with_values(kwargs[name], values)
            return submit(pool, func, *args, **kwargs)

        return patched

    for method in _POOL_METHODS:
        setattr(Pool, method, passing_values(getattr(Pool, method)))


def _values_for_all_pools() -> list[tuple[ContextVar[Any], object]]:
    return [(variable, value) for variable, of_caller in _for_all_pools.copy().items() if (value := of_caller())]


def _uses_threads(executor: Executor) -> bool:
    """Whether its jobs run in this interpreter. Other jobs share no objects with the caller, and must be picklable."""
    interpreter_pool = getattr(sys.modules.get("concurrent.futures.interpreter"), "InterpreterPoolExecutor", ())
    return isinstance(executor, ThreadPoolExecutor) and not isinstance(executor, interpreter_pool)


def _with_values[T](job: Callable[..., T], values: Values) -> Callable[..., T]:
    def job_with_values(*args: object, **kwargs: object) -> T:
        tokens = [variable.set(value) for variable, value in values]
        try:
            return job(*args, **kwargs)
        finally:
            for token in tokens:
                token.var.reset(token)

    return job_with_values
