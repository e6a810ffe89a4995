"""How threads call an event loop that runs in a thread of its own.

Python runs signal handlers in the main thread, between any two bytecodes, also in the middle of such a call. If the
main thread held a mutex that the event loop needs as well, a handler that waits for the loop would deadlock. So threads
and the loop share no mutex: each call has its own lock, which only the loop releases, and the set of open calls is
changed only by atomic operations of the interpreter.

Read `LoopThread.call`, then `_serve`.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import inspect
import os
import sys
import threading
import weakref
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager
from contextvars import ContextVar
from pathlib import Path
from types import CodeType, FrameType
from typing import Any, Final, Generic, TypeVar

from synod.base import SynodError, UserError

T = TypeVar("T")
Function = TypeVar("Function", bound=Callable[..., Any])


class ThreadCaller:
    """One piece of work in a thread: the owner of the locks that it acquires, which must not wait for these.

    The thread itself is not the owner. Web frameworks run each plain function of a request in any free thread of a
    pool, and the thread serves other requests while the first one still holds its lock.

    Attributes:
        thread: identifies the thread.
        is_job: whether this is one job of several, and not the whole thread.
    """

    __slots__ = ("__weakref__", "is_job", "thread")

    def __init__(self, thread: object, *, is_job: bool) -> None:
        self.thread = thread
        self.is_job = is_job


class _Callers(threading.local):
    """The callers of one thread: there is one object for each piece of work."""

    def __init__(self) -> None:
        thread = object()  # unique, while a later thread may get the same ident
        self.whole = ThreadCaller(thread, is_job=False)
        self.jobs: weakref.WeakKeyDictionary[object, ThreadCaller] = weakref.WeakKeyDictionary()
        self.numbered: tuple[object, _Job] = None, _Job()  # the last job that only has a number, and its object


class _Job:
    """Identifies a request, as two may have equal values in their `environ`; or a job that only has a number."""


_callers: Final = _Callers()


def this_caller() -> ThreadCaller:
    """Return the present piece of work of the calling thread: in a pool one function, elsewhere the whole thread.

    The tasks of an event loop are one piece of work, because none of them runs while one makes the thread wait.
    """
    job = _job_of_pool()
    if job is None:
        return _callers.whole
    if isinstance(job, tuple):
        if _callers.numbered[0] != job:
            _callers.numbered = job, _Job()
        job = _callers.numbered[1]
    return _callers.jobs.setdefault(job, ThreadCaller(_callers.whole.thread, is_job=True))


_JOBS: Final = (
    ("concurrent.futures.thread", "_WorkItem", "run", ("self",)),
    ("anyio._backends._asyncio", "WorkerThread", "run", ("future",)),  # FastAPI and Starlette
    ("trio._core._thread_cache", "WorkerThread", "_handle_job", ("fn",)),
    ("multiprocessing.pool", "worker", "", ("job", "i")),
)
"""Functions in which the threads of a pool run their jobs, and the variables that identify a job there."""

_WSGI: Final = frozenset({"start_response", "get_environment", "make_environ", "wsgi_app", "get_script_name"})
"""Names that a function with the `environ` of a WSGI request uses: in wsgiref, gunicorn and cheroot, in waitress, in
werkzeug, in Flask and in Django. The last two are for servers in C."""

_REQUEST: Final = "synod.job"
"""The key of a WSGI request's `environ` with its `_Job`."""


def _job_of_pool() -> object:
    """Return what identifies the present job of a thread that runs one job after the other, else None.

    A context variable cannot tell two jobs apart, because most pools run all jobs of a thread in one context. So this
    looks at the functions that the thread is in: those of the known pools, and a WSGI server, which has the `environ` of a
    request.
    """
    codes = {}
    for module, name, method, variables in _JOBS:
        run = getattr(sys.modules.get(module), name, None)
        run = getattr(run, method, None) if method else run
        if run is not None:
            codes[id(run.__code__)] = variables
    request: object = None
    frame: FrameType | None = sys._getframe()  # noqa: SLF001 -- there is no other way to tell two jobs apart
    while frame is not None:
        code = frame.f_code
        if id(code) in codes:
            found = tuple(frame.f_locals.get(name) for name in codes[id(code)])
            return request or (found if len(found) > 1 else found[0])
        if not _WSGI.isdisjoint(code.co_names):
            known = frame.f_locals
            server = known.get("self")
            of_server = (getattr(server, name, None) for name in ("environ", "env"))  # in wsgiref and cheroot
            for value in (*known.values(), *of_server):
                if type(value) is dict and "wsgi.version" in value:
                    request = value.setdefault(_REQUEST, _Job())  # the outermost one, as inner ones may be copies
                    break
        frame = frame.f_back
    return request


def generators() -> tuple[FrameType, ...]:
    """Return the generators that the calling code runs in.

    Web frameworks run the beginning and the end of a dependency with `yield` as two jobs, often in two threads.
    """
    found = []
    frame: FrameType | None = sys._getframe()  # noqa: SLF001 -- as above
    while frame is not None:
        if frame.f_code.co_flags & inspect.CO_GENERATOR:
            found.append(frame)
        frame = frame.f_back
    return tuple(found)


_for_thread: ContextVar[tuple[object, ThreadCaller] | None] = ContextVar("synod_for_thread", default=None)
"""A task that a thread waits for, and the `ThreadCaller` that waits. Tasks that it starts inherit this value."""


def caller() -> object:
    """Return the present owner of locks: the `ThreadCaller` that waits for the present task, else the task itself."""
    task, thread = asyncio.current_task(), _for_thread.get()
    return thread[1] if thread is not None and thread[0] is task else task


_with_owner: Final[set[CodeType]] = set()
_OWN: Final = this_caller.__code__.co_filename.removesuffix(str(Path("client", "_threads.py")))
"""The folder of this package."""


def has_owner(function: Function) -> Function:
    """Mark a coroutine function of this package that asks for `caller`.

    A thread that calls it finds out what it is doing. That takes 10 to 100 us, which other calls need not spend.
    """
    _with_owner.add(function.__code__)
    return function


def _may_ask(work: Coroutine[Any, Any, object]) -> bool:
    """Whether a coroutine may ask for `caller`: a marked one, or any of the program, which may take locks itself."""
    code = getattr(work, "cr_code", None)
    return code is None or code in _with_owner or not code.co_filename.startswith(_OWN)


_program_ends: Final = threading.Event()
_children: Final[set[int]] = set()
"""Process ids of this process, if `multiprocessing` has forked it and it has something to close, and of its
ancestors."""

_to_close: Final[weakref.WeakKeyDictionary[object, Callable[[], object]]] = weakref.WeakKeyDictionary()
"""What `_end_child` closes, with the function that does it."""


def close_at_end(owner: object, close: Callable[[], object]) -> None:
    """Call `close` at the end of a process that `multiprocessing` has forked, if `owner` still exists.

    In other processes `atexit` and `weakref.finalize` do it. A forked one runs no inherited `atexit` handlers, and up
    to Python 3.12 none at all. It runs the finalizers of `multiprocessing`, but before it waits for its threads, which
    may still work under a lock: so `close` waits for them.
    """
    processes = sys.modules.get("multiprocessing.process")
    is_forked = (
        processes is not None
        and processes.parent_process() is not None
        and getattr(processes.current_process(), "_start_method", "")
        != "spawn"  # a spawned process ends like any program
    )
    atexit.unregister(_program_ends.set)
    atexit.register(_program_ends.set)  # registered last, so it runs first, before anything is closed
    if is_forked:
        _to_close[owner] = close
        if os.getpid() not in _children:
            from multiprocessing.util import Finalize  # only here: it takes a while to load

            _children.add(os.getpid())
            Finalize(None, _end_child, exitpriority=0)


def _end_child() -> None:
    """Close everything when all threads that Python waits for have ended."""
    _program_ends.set()
    if _to_close and _threads_to_wait_for():
        threading.Thread(target=_close_after_threads, name="synod-last", daemon=False).start()
    else:
        _close_after_threads()


def _threads_to_wait_for() -> list[threading.Thread]:
    known = (threading.main_thread(), threading.current_thread())
    return [thread for thread in threading.enumerate() if not (thread.daemon or thread in known)]


def _close_after_threads() -> None:
    while _to_close and (others := _threads_to_wait_for()):
        others[0].join()
    with contextlib.ExitStack() as closing, contextlib.suppress(KeyError):  # calls each, even if one raises
        while True:
            owner, close = _to_close.popitem()
            closing.callback(lambda _owner, close: close(), owner, close)  # the owner must exist until then


def leave_at_end() -> None:
    """End the calling thread silently if it is a daemon thread and the program is ending.

    Called before an error is raised that says that the client is closed. The thread's code does not expect that error,
    and would print a traceback at the end of the program. SystemExit prints none.
    """
    if _program_ends.is_set() and threading.current_thread().daemon:
        raise SystemExit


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
    """The event loop has ended, or is about to.

    Args:
        has_begun: whether the call had begun, and was cancelled; else it never began.
    """

    def __init__(self, *, has_begun: bool) -> None:
        super().__init__()
        self.has_begun = has_begun


class Call(Generic[T]):
    """A coroutine that a thread waits for, and that is undone when the thread is interrupted.

    Args:
        work: the coroutine.
        give_back: called with the coroutine's result when the thread was interrupted before it got the result.
    """

    def __init__(self, work: Coroutine[Any, Any, T], give_back: Callable[[T], Awaitable[object]] | None) -> None:
        self._work = work
        self._caller = this_caller() if _may_ask(work) else None
        self._give_back = give_back
        self._task: asyncio.Task[Any] | None = None
        self._results: list[T] = []
        self._is_undone = False
        self.error: BaseException | None = None

    async def run(self) -> T:
        """Do the work."""
        self._task = asyncio.current_task()
        if self._caller is not None:
            _for_thread.set((self._task, self._caller))
        try:
            self._results.append(await self._work)
        except BaseException as error:
            self.error = error
            raise
        return self._results[0]

    async def undo(self) -> None:
        """Cancel the work, and give its result back if it was done nevertheless. Only the first call has an effect."""
        if self._is_undone:
            return
        self._is_undone = True
        if self._task is None:
            self._work.close()
        else:
            self._task.cancel()
            await asyncio.wait({self._task})
        for result in self._results:
            if self._give_back is not None:
                with contextlib.suppress(SynodError):  # the end of the session cleans up
                    await self._give_back(result)


class _Outcome(Generic[T]):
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
        if not self._settled.acquire(timeout=-1 if timeout is None else timeout):
            raise TimeoutError
        if self._error is not None:
            try:
                raise self._error
            finally:
                self._error = None  # its traceback refers to this frame
        return self._results[0]


class LoopThread:
    """An event loop in a daemon thread. It runs until the coroutine that `end` was given is done.

    Args:
        name: of the thread.
        make_loop: makes the event loop; None makes one of asyncio's.

    Raises:
        UserError: no event loop can run in a thread, because a library has replaced Python's threads.
    """

    def __init__(self, name: str, make_loop: Callable[[], asyncio.AbstractEventLoop] | None = None) -> None:
        self.loop = asyncio.new_event_loop() if make_loop is None else make_loop()
        self.is_over = False
        self._open: set[_Outcome[Any]] = set()
        self._ending: asyncio.Task[None] | None = None
        self._is_joined = False
        self._failure: BaseException | None = None
        self._started = threading.Lock()
        self._started.acquire()
        self.loop.call_soon(self._started.release)
        self.thread = threading.Thread(target=self._serve, name=name, daemon=True)
        self.thread.start()
        try:
            self._started.acquire()
        except BaseException:  # a signal handler raised: nothing would ever end the thread
            self.soon(self.loop.stop)
            raise
        if self._failure is not None:
            raise UserError(
                f"another event loop cannot run here ({self._failure}); nothing was sent: where gevent or eventlet has replaced "
                f"Python's threads, one client can run in a process: share it"
            ) from self._failure

    @property
    def is_current(self) -> bool:
        """Whether this is the loop's own thread, which must not wait for the loop."""
        return threading.current_thread() is self.thread

    def call(self, function: Callable[[], Coroutine[Any, Any, T]], *, timeout: float | None = None) -> T:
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
            if self.is_over and not outcome.is_settled:
                raise LoopEnded(has_begun=False)
            return outcome.result(timeout)
        finally:
            self._open.discard(outcome)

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

    def _begin(self, function: Callable[[], Coroutine[Any, Any, T]], outcome: _Outcome[T]) -> None:
        if self._ending is not None:
            outcome.fail(LoopEnded(has_begun=False))
        else:
            self.loop.create_task(function()).add_done_callback(outcome.take)

    def end(self, last: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run `last`, which ends every other task, and then end the thread. Only the first call has an effect."""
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
        has_ended = False
        while not has_ended:
            try:
                self.loop.run_forever()
                has_ended = True
            except (SystemExit, KeyboardInterrupt):
                pass
            except Exception as failure:  # noqa: BLE001 -- the loop cannot run, such as with gevent's threads
                self._failure, has_ended = failure, True
                with contextlib.suppress(RuntimeError):  # released already: the loop did run
                    self._started.release()
        self.loop.close()
        self.is_over = True
        for outcome in tuple(self._open):
            outcome.fail(LoopEnded(has_begun=False))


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
        runner.call(entering.undo)  # it goes on if this thread was interrupted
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
