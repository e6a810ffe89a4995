"""The work that a run has started in threads and in other processes. Its key stays taken until all of that has ended.

Such work cannot be cancelled: it goes on when the request is cut off, when it has answered already, and when a timeout
of the application has given the work up. If the next run of the key began then, it would work beside it.

How a coroutine waits for a thread does not tell whether one is at work. Where work is started does: that happens in the
context of the run, and a future says for certain when the work has ended.

    runner of the work                                                  where it is started
    ------------------------------------------------------------------  ------------------------------------------------
    an executor: `asyncio.to_thread`, Litestar, Django's plain views    `submit` of the standard library's executors
    anyio: plain functions of Starlette and FastAPI                     `AsyncIOBackend.run_sync_in_worker_thread`

So these two are replaced, once in a process, by functions that also note the future. A `threading.Thread` does not count:
most of them serve the whole process, such as that of a connection.

Read `observe`.
"""

from __future__ import annotations

import asyncio
import functools
import importlib
from collections.abc import Callable
from concurrent.futures import Future, ProcessPoolExecutor, ThreadPoolExecutor
from typing import Any, Final

from ._run import run_if_any

_ANYIO: Final = "anyio._backends._asyncio"


@functools.cache
def observe() -> None:
    """Note from now on what runs start."""
    for executor in (ThreadPoolExecutor, ProcessPoolExecutor):
        executor.submit = _noting(executor.submit)  # type: ignore[method-assign]
    try:
        backend = importlib.import_module(_ANYIO).AsyncIOBackend
    except ImportError:
        return
    backend.run_sync_in_worker_thread = _noting_threads(backend.run_sync_in_worker_thread)


def _note(work: Future[Any]) -> None:
    run = run_if_any()
    if run is not None:
        run.works.add(work)
        work.add_done_callback(run.works.discard)


def _noting(submit: Callable[..., Future[Any]]) -> Callable[..., Future[Any]]:
    """Return the function `submit` of an executor, with a note of each future."""

    @functools.wraps(submit)
    def noting(*args: Any, **kwargs: Any) -> Future[Any]:  # noqa: ANN401 -- those of the function
        work = submit(*args, **kwargs)
        _note(work)
        return work

    return noting


def _noting_threads(run_sync: Callable[..., Any]) -> Callable[..., Any]:
    """Return anyio's function that runs another one in a thread, with a note of a future for it: anyio has none."""

    @functools.wraps(run_sync)
    async def noting(function: Callable[..., Any], args: tuple[Any, ...], *more: Any, **options: Any) -> Any:  # noqa: ANN401 -- what the function returns
        if run_if_any() is None:
            return await run_sync(function, args, *more, **options)
        work: Future[None] = Future()

        def in_thread() -> Any:  # noqa: ANN401
            if not work.set_running_or_notify_cancel():
                return None  # its caller was cancelled before it began
            try:
                return function(*args)
            finally:
                work.set_result(None)

        _note(work)
        try:
            return await run_sync(in_thread, (), *more, **options)
        finally:
            work.cancel()  # does nothing once the function has begun

    return noting


def call_after(work: Future[Any], call: Callable[[], object]) -> None:
    """Call a function in the running event loop when this work has ended."""
    loop = asyncio.get_running_loop()

    def ended(_work: Future[Any]) -> None:
        if not loop.is_closed():
            loop.call_soon_threadsafe(call)

    work.add_done_callback(ended)
