"""Tracking the work that a run starts in threads and subprocesses. The run's key remains held until all of it has finished.

Such work cannot be cancelled. It continues when the request is cancelled, when the response has been sent, and when the
application's own timeout abandons it. If the key's next run started then, the two would overlap.

The way a coroutine waits does not reveal whether a thread is working for it. The place where the work is submitted does: that code
runs in the context of the run, and returns a future that completes exactly when the work has finished.

    what runs the work                                                  where it is submitted
    ------------------------------------------------------------------  ------------------------------------------------
    an executor: `asyncio.to_thread`, Litestar, Django's sync views     `submit` of the standard library's executors
    anyio: `def` handlers of Starlette and FastAPI                      `AsyncIOBackend.run_sync_in_worker_thread`

`observe` makes both record the future, once and for the whole process. `runtime.thread_pools` has the patch of the executors.
A `threading.Thread` is not tracked, because most such threads serve the whole process, like that of a connection.
`discard_results` is used when the key is lost.
"""

import asyncio
import functools
import importlib
import inspect
import traceback
import types
from collections.abc import Callable, Coroutine, Generator
from concurrent.futures import Future
from typing import Any, Final

from synod.base import LockLost
from synod.framework.runs import Run, run_if_any, shown_key
from synod.runtime.libraries import unsupported
from synod.runtime.thread_pools import observe_executors

_ANYIO: Final = "anyio._backends._asyncio"


class _AnyioWork(Future[None]):
    """A function in one of anyio's threads. `waiter` is the application's task that awaits it; None if a framework does."""

    def __init__(self, waiter: asyncio.Task[Any] | None) -> None:
        super().__init__()
        self.waiter = waiter


@functools.cache
def observe() -> None:
    """Note from now on what runs start.

    Raises:
        UserError: anyio's threads cannot be tracked, so two runs of a key could overlap.
    """
    try:
        backend = importlib.import_module(_ANYIO).AsyncIOBackend
        backend.run_sync_in_worker_thread = _noting_threads(backend.run_sync_in_worker_thread)
    except (ImportError, AttributeError) as error:  # Starlette depends on anyio, so it is installed
        raise unsupported("anyio", "AsyncIOBackend.run_sync_in_worker_thread") from error
    observe_executors(lambda _, work: _note(work))


def _note(work: Future[Any]) -> None:
    run = run_if_any()
    if run is not None:
        run.works.add(work)
        work.add_done_callback(run.works.discard)


def _noting_threads(run_sync: Callable[..., Any]) -> Callable[..., Any]:
    """Return anyio's function that runs another one in a thread, with a note of a future for it: anyio has none."""

    @functools.wraps(run_sync)
    async def noting(function: Callable[..., Any], args: tuple[Any, ...], *more: Any, **options: Any) -> Any:  # noqa: ANN401 -- what the function returns
        run = run_if_any()
        if run is None:
            return await run_sync(function, args, *more, **options)
        work = _AnyioWork(None if _is_called_by_framework() else asyncio.current_task())

        def in_thread() -> Any:  # noqa: ANN401
            if not work.set_running_or_notify_cancel():
                return None  # its caller was cancelled before it began
            try:
                return function(*args)
            finally:
                work.set_result(None)

        _note(work)
        try:
            result = await _abandoned_with_key(run_sync(in_thread, (), *more, **options), run)
        except asyncio.CancelledError:
            if not work.cancel() and run.is_key_lost and work.waiter is None:
                await _outwait(work)
            raise
        finally:
            work.cancel()  # does nothing once the function has begun
        if (loss := work.exception()) is not None:
            await importlib.import_module(
                "anyio.lowlevel"
            ).checkpoint_if_cancelled()  # `except Exception` would catch `loss`
            raise loss
        return result

    return noting


@types.coroutine
def _abandoned_with_key(call: Coroutine[Any, Any, Any], run: Run) -> Generator[Any, Any, Any]:
    """Await `call`, but close it instead of passing a cancellation on to it if the run has lost its key.

    Since version 4.17, anyio holds back a cancellation until its thread has ended. Meanwhile, the other tasks of the
    caller's task group would keep running without the key. anyio's `abandon_on_cancel` would cure that too, but it also
    applies to every other cancellation, and changes what `from_thread.check_cancelled` sees.
    """
    resume: Callable[[], Any] = functools.partial(call.send, None)
    while True:
        try:
            awaited = resume()
        except StopIteration as end:
            return end.value
        try:
            resume = functools.partial(call.send, (yield awaited))
        except BaseException as error:
            if isinstance(error, asyncio.CancelledError) and run.is_key_lost:
                call.close()
                raise
            resume = functools.partial(call.throw, error)


def _is_called_by_framework() -> bool:
    """Return whether Starlette or FastAPI is starting a thread for a `def` handler, dependency, generator or background task."""
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        module: str = frame.f_globals.get("__name__", "")
        if not module.startswith((__name__, "anyio.", "starlette.concurrency")):
            return module.startswith(("starlette.", "fastapi."))
    return False


async def _outwait(work: Future[None]) -> None:
    """Delay a framework's cancellation until its thread has ended, or FastAPI would close the dependencies that it is using.

    The application's own calls get no delay: the other tasks of their task group would keep running without the key.
    """
    ended = asyncio.Event()
    call_after(work, ended.set)
    with importlib.import_module("anyio").CancelScope(shield=True):
        await ended.wait()


def shielded_tasks(run: Run) -> list[asyncio.Task[Any]]:
    """Return the application's tasks that anyio shields from their cancel scopes, because they are awaiting a thread."""
    waiters = [work.waiter for work in tuple(run.works) if isinstance(work, _AnyioWork)]
    return [task for task in waiters if task is not None and task.get_loop() is asyncio.get_running_loop()]


def discard_results(run: Run) -> None:
    """Make the unfinished work of a run that has lost its key end with `LockLost` instead of its result.

    Cancelling the request does not reach all code that waits for a result: a shielded task or another thread would continue,
    and write what was computed from outdated data. Work that starts later is cleanup, and keeps its result.
    """

    def fail(work: Future[Any], _result: object) -> None:
        key = shown_key(run.key, what="" if run.execution is None else run.execution.what)
        why = f"this request lost {key} while its thread was working: {run.loss}; the thread's result was discarded"
        work.set_exception(LockLost(why))

    for work in tuple(run.works):
        work.set_result = functools.partial(fail, work)  # type: ignore[method-assign]


def call_after(work: Future[Any], call: Callable[[], object]) -> None:
    """Call a function in the running event loop when this work has ended."""
    loop = asyncio.get_running_loop()

    def ended(_work: Future[Any]) -> None:
        if not loop.is_closed():
            loop.call_soon_threadsafe(call)

    work.add_done_callback(ended)
