"""Runs an event loop in a background thread, and lets other threads wait for coroutines on it.

Every blocking API uses `LoopThread`. Python runs signal handlers in the main thread between any two bytecodes, even in
the middle of such a wait, which has two consequences:

- A handler may call the loop itself. If the interrupted code held a mutex that the loop needs, that would deadlock. So
  threads and the loop share no mutex: each call has its own lock, which only the loop releases, and the set of open
  calls is changed only by atomic operations.
- A handler may raise, as Ctrl-C does, just after the coroutine has acquired something. `Call` then undoes the work.

Read `LoopThread.run`, `call`, then `_serve`. This module is shared as `threads`, so it also re-exports
the helpers of `fences/_lock_owner` and `_process_exit`.
"""

import asyncio
import contextlib
import inspect
import threading
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager
from contextvars import Context
from typing import Any, Final

from synod.base import SynodError, UserError
from synod.client.fences._lock_owner import (
    ThreadCaller,
    caller,
    generators,
    has_owner,
    needs_owner,
    run_for,
    this_caller,
)
from synod.runtime import platform

from . import _frozen_loops
from ._greenlets import own_asyncio_state, threads_are_greenlets
from ._process_exit import close_at_end, leave_at_end
from ._uwsgi import awaits_unsafe_fork, pause_before_unsafe_fork, warn_of_uwsgi_settings

__all__ = [
    "Call",
    "LoopEnded",
    "LoopThread",
    "ThreadCaller",
    "caller",
    "close_at_end",
    "end_other_tasks",
    "enter_block",
    "generators",
    "has_owner",
    "leave_at_end",
    "leave_block",
    "must_not_wait",
    "runs_event_loop",
    "this_caller",
]


GRACE_S: Final = 0.5
"""Seconds that `end_other_tasks` waits before it cancels. Tasks that wait on a closed client fail within a few iterations
of the loop."""


def runs_event_loop() -> bool:
    """Whether the calling thread runs an event loop, which must not wait."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


def must_not_wait(kind: type[BaseException] | None) -> bool:
    """Whether a `with` block of a generator is closed in a thread that runs an event loop.

    Garbage collection closes a forgotten generator in any thread, also in that of the client or of an embedded cell.
    That thread would wait for itself.

    Args:
        kind: the exception that ends the block.
    """
    return kind is GeneratorExit and runs_event_loop()


class LoopEnded(Exception):
    """The event loop has ended or is shutting down.

    Args:
        has_begun: True if the call had started and was canceled; False if it never started.
    """

    def __init__(self, *, has_begun: bool) -> None:
        super().__init__()
        self.has_begun = has_begun


class Call[T]:
    """A coroutine that a thread waits for, and that can be undone if the thread is interrupted.

    Args:
        work: the coroutine.
        give_back: undoes the work. It is called with a result that the interrupted thread never received.
    """

    def __init__(self, work: Coroutine[Any, Any, T], give_back: Callable[[T], Awaitable[object]] | None) -> None:
        self._work = work
        self._caller = this_caller() if needs_owner(work) else None
        self._undo_result = give_back
        self._task: asyncio.Task[Any] | None = None
        self._results: list[T] = []
        self._is_undone = False
        self.error: BaseException | None = None

    async def run(self) -> T:
        """Do the work."""
        self._task = asyncio.current_task()
        if self._caller is not None:
            run_for(self._caller)
        try:
            self._results.append(await self._work)
        except BaseException as error:
            self.error = error
            raise
        finally:
            # Freeing a task runs callbacks of weak references, where Python ignores an exception of a signal handler.
            # So the waiting thread must not have the last reference.
            self._task = None
        return self._results[0]

    async def undo(self) -> None:
        """Cancel the work, and undo it if it completed anyway. Only the first call has an effect."""
        if self._is_undone:
            return
        self._is_undone = True
        if self._task is None:
            self._work.close()
        else:
            self._task.cancel()
            await asyncio.wait({self._task})
        for result in self._results:
            if self._undo_result is not None:
                with contextlib.suppress(SynodError):  # the end of the session cleans up
                    await self._undo_result(result)


class _Outcome[T]:
    """The result that one thread waits for. Only the loop's thread sets it."""

    __slots__ = ("_error", "_results", "_settled", "is_settled")

    def __init__(self) -> None:
        self._settled = threading.Lock()
        self._settled.acquire()
        self._results: list[T] = []
        self._error: BaseException | None = None
        self.is_settled = False

    def take(self, task: asyncio.Task[T]) -> None:
        """Settle it with the result or the error of a task that has ended."""
        if task.cancelled():
            self.fail(LoopEnded(has_begun=True))
        elif (error := task.exception()) is not None:
            self.fail(error)
        else:
            self._results.append(task.result())
            self._settle()

    def fail(self, error: BaseException) -> None:
        """Settle it with an error, unless it is settled already."""
        if not self.is_settled:
            self._error = error
            self._settle()

    def _settle(self) -> None:
        self.is_settled = True
        self._settled.release()

    def result(self, timeout: float | None) -> T:
        """Wait for the result; only one thread may call this.

        Raises:
            TimeoutError: there was no result in time.
        """
        if not platform.interruptibly(self._wait, timeout):
            raise TimeoutError
        if self._error is not None:
            try:
                raise self._error
            finally:
                self._error = None  # its traceback refers to this frame
        return self._results[0]

    def _wait(self, timeout: float | None) -> bool:
        return self._settled.acquire(timeout=-1 if timeout is None else timeout)


class LoopThread:
    """An event loop in a daemon thread. It runs until the coroutine passed to `end` has finished.

    Args:
        name: the thread's name.
        make_loop: creates the event loop; None uses asyncio's default. So does a greenlet, in which uvloop would
            block all other greenlets.

    Raises:
        UserError: the loop cannot run, because an unknown library has replaced Python's threads.
    """

    def __init__(self, name: str, make_loop: Callable[[], asyncio.AbstractEventLoop] | None = None) -> None:
        warn_of_uwsgi_settings(needs_threads=not threads_are_greenlets())
        if make_loop is None or threads_are_greenlets():
            make_loop = platform.server_loop() or asyncio.new_event_loop
        self._attach(make_loop())
        self._is_joined = False
        self._failure: BaseException | None = None
        self._started = threading.Lock()
        self._started.acquire()
        self.loop.call_soon(self._started.release)
        self.thread = threading.Thread(target=self._serve, name=name, daemon=True, context=Context())
        self.thread.start()
        try:
            self._started.acquire()
        except BaseException:  # a signal handler raised: nothing would ever end the thread
            self.soon(self.loop.stop)
            raise
        if self._failure is not None:
            raise UserError(
                f"cannot start another event loop ({self._failure}). Nothing was sent. If a library has "
                "replaced Python's threads, only one client can run in a process, so share that client."
            ) from self._failure

    def _attach(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.is_closing = False
        self.is_over = False
        self._may_be_forked = awaits_unsafe_fork()
        self._open: set[_Outcome[Any]] = set()
        self._ending: asyncio.Task[None] | None = None

    @classmethod
    def of_running_loop(cls) -> LoopThread:
        """Let other threads use the caller's own event loop. Instead of calling `end`, set `is_closing`."""
        runner = cls.__new__(cls)
        runner._attach(asyncio.get_running_loop())  # noqa: SLF001 -- its own class
        runner.thread = threading.current_thread()
        return runner

    @property
    def is_current(self) -> bool:
        """Whether this is the loop's own thread, which must not wait for the loop."""
        return threading.current_thread() is self.thread

    def run[T](
        self,
        work: Coroutine[Any, Any, T],
        undo: Callable[[T], Awaitable[object]] | None = None,
        *,
        undo_wait_s: float = 0.0,
    ) -> T:
        """Run a coroutine on the loop and wait for its result. If the thread is interrupted, undo the work.

        Args:
            work: the coroutine. It is canceled if a signal handler raises in the waiting thread.
            undo: called on the loop with the result, if the coroutine completed but the interrupted thread never got it.
            undo_wait_s: how long an interrupted thread waits for the undo, which then continues in the background.

        Raises:
            LoopEnded: the loop was closed before or during the call.
        """
        try:
            call = Call(work, undo)
        except BaseException:
            work.close()
            raise
        try:
            if self.is_closing:
                raise LoopEnded(has_begun=False)
            return self.call(call.run)
        except LoopEnded as ended:
            if not ended.has_begun:
                work.close()
            leave_at_end()
            raise
        except BaseException as error:
            is_interrupted = error is not call.error and not self.is_closing
            try:
                if self.is_over:
                    work.close()  # the signal handler closed the loop before the work started
                if self.is_closing:
                    leave_at_end()
                if is_interrupted and undo_wait_s:
                    with contextlib.suppress(Exception):
                        self.call(call.undo, timeout=undo_wait_s)
                elif is_interrupted:
                    self.finish(call.undo)
            finally:
                if is_interrupted:
                    self.finish(call.undo)  # a second interrupt may have arrived before the undo was scheduled
            raise

    def call[T](self, function: Callable[[], Coroutine[Any, Any, T]], *, timeout: float | None = None) -> T:
        """Call a coroutine function on the loop, and wait for what it returns.

        Args:
            function: called only if the coroutine will run.
            timeout: in seconds; None waits without limit. After a timeout the coroutine goes on.

        Raises:
            LoopEnded: the event loop ended before the coroutine did.
            TimeoutError: there was no result in time.
        """
        outcome: _Outcome[T] = _Outcome()
        self._open.add(outcome)
        try:
            self.soon(self._begin, function, outcome)
            # When the loop ends, it settles the open calls. A call that was added after that must notice the end here.
            if (self.is_over or self.loop.is_closed()) and not outcome.is_settled:
                raise LoopEnded(has_begun=False)
            return outcome.result(timeout)
        finally:
            self._open.discard(outcome)
            if self._may_be_forked:
                pause_before_unsafe_fork()

    def soon(self, function: Callable[..., object], *args: object) -> None:
        """Call a function on the loop, and do not wait for it; do nothing if the loop has ended."""
        with contextlib.suppress(RuntimeError):  # the loop is closed
            self.loop.call_soon_threadsafe(function, *args)

    def finish(self, function: Callable[[], Coroutine[Any, Any, object]]) -> None:
        """Call a coroutine function on the loop, and do not wait for it; its errors are ignored.

        An interrupted thread releases its locks in this way.
        """
        outcome: _Outcome[object] = _Outcome()
        self.soon(self._begin, function, outcome)

    def _begin[T](self, function: Callable[[], Coroutine[Any, Any, T]], outcome: _Outcome[T]) -> None:
        if self._ending is not None:
            outcome.fail(LoopEnded(has_begun=False))
        else:
            self.loop.create_task(function()).add_done_callback(outcome.take)

    def end(self, last: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run `last`, which ends every other task, and then end the thread. Only the first call has an effect."""
        self.is_closing = True
        self.soon(self._end, last)

    def _end(self, last: Callable[[], Coroutine[Any, Any, None]]) -> None:
        if self._ending is None:
            self._ending = self.loop.create_task(last())
            self._ending.add_done_callback(lambda _: self.loop.stop())

    def wait_ended(self, timeout: float | None) -> None:
        """Wait until the thread has ended, or the timeout in seconds is over."""
        outcome: _Outcome[None] = _Outcome()
        self._open.add(outcome)
        try:
            if not self.is_over:
                with contextlib.suppress(LoopEnded, TimeoutError):
                    outcome.result(timeout)
        finally:
            self._open.discard(outcome)
        # Python's own `join` takes mutexes: a signal handler that has interrupted it must not join as well.
        if self.is_over and not self._is_joined:
            self._is_joined = True
            self.thread.join(timeout)

    def _serve(self) -> None:
        """Run the event loop in its thread. SystemExit and KeyboardInterrupt from a callback do not end it."""
        _frozen_loops.freeze_at_end(self.loop)
        has_ended = False
        while not has_ended:
            try:
                with own_asyncio_state():
                    self.loop.run_forever()
                    self._cancel_unstarted_tasks()
                has_ended = True
            except SystemExit, KeyboardInterrupt:
                pass
            except Exception as failure:  # noqa: BLE001 -- the loop cannot run, which the constructor reports
                self._failure, has_ended = failure, True
                with contextlib.suppress(RuntimeError):  # released already: the loop did run
                    self._started.release()
        _frozen_loops.forget(self.loop)
        self.loop.close()
        self.is_over = True
        for outcome in tuple(self._open):
            outcome.fail(LoopEnded(has_begun=False))

    def _cancel_unstarted_tasks(self) -> None:
        """End the tasks that timers and callbacks created in the last iteration. Python would warn of their coroutines."""
        while tasks := [task for task in asyncio.all_tasks(self.loop) if _is_unstarted(task)]:
            for task in tasks:
                task.cancel()
            self.loop.call_soon(self.loop.stop)
            self.loop.run_forever()  # one iteration, in which they end


def _is_unstarted(task: asyncio.Task[Any]) -> bool:
    work = task.get_coro()
    return inspect.iscoroutine(work) and inspect.getcoroutinestate(work) == inspect.CORO_CREATED


async def end_other_tasks() -> None:
    """Wait briefly for the loop's other tasks, then cancel them: a stopped loop would never wake a waiting thread."""
    waiting = asyncio.all_tasks() - {asyncio.current_task()}
    if waiting:
        _, waiting = await asyncio.wait(waiting, timeout=GRACE_S)
    for task in waiting:
        task.cancel()
    await asyncio.gather(*waiting, return_exceptions=True)
    await asyncio.get_running_loop().shutdown_asyncgens()


def enter_block(name: str, block: AbstractAsyncContextManager[object]) -> LoopThread:
    """Enter a block of asyncio in a thread of its own, for a program without asyncio; return the thread.

    If the caller is interrupted meanwhile, the block is left again.
    """

    async def leave(_: object) -> None:
        await block.__aexit__(None, None, None)

    runner = LoopThread(name)
    entering = Call(_entered(block), leave)
    try:
        runner.call(entering.run)
    except BaseException:
        runner.call(entering.undo)  # it continues if this thread was interrupted
        runner.end(_nothing)
        raise
    return runner


async def _entered(block: AbstractAsyncContextManager[object]) -> object:
    return await block.__aenter__()


def leave_block(runner: LoopThread, block: AbstractAsyncContextManager[object], timeout: float) -> None:
    """Leave the block that `enter_block` has entered, and wait for the end of its thread, `timeout` seconds at most."""
    try:
        runner.call(lambda: _left(block))
    finally:
        runner.end(_nothing)
        runner.wait_ended(timeout)


async def _left(block: AbstractAsyncContextManager[object]) -> None:
    await block.__aexit__(None, None, None)


async def _nothing() -> None:
    pass
