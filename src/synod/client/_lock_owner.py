"""Identifies the owner of a lock: an asyncio task, a thread, or one job of a pool thread.

The owner matters for reentrant locks, for releasing a lock by its key, and for detecting a caller that would wait for
its own lock. On an event loop, the owner is the current task. A thread is harder: a pool thread serves many requests in
turn, and two of those requests must be two owners. Python has no API for "the current job", so `_job_of_pool` inspects
the stack frames and local variables of the known thread pools and WSGI servers.

Start with `caller` and `this_caller`.
"""

from __future__ import annotations

import asyncio
import inspect
import sys
import threading
import weakref
from collections.abc import Callable, Coroutine
from contextvars import ContextVar
from pathlib import Path
from types import CodeType, FrameType
from typing import Any, Final, TypeVar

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


def run_for(thread: ThreadCaller) -> None:
    """Make a waiting thread the owner of the locks that the current task acquires."""
    _for_thread.set((asyncio.current_task(), thread))


def caller() -> object:
    """Return the present owner of locks: the `ThreadCaller` that waits for the present task, else the task itself."""
    task, thread = asyncio.current_task(), _for_thread.get()
    return thread[1] if thread is not None and thread[0] is task else task


_with_owner: Final[set[CodeType]] = set()
_OWN: Final = this_caller.__code__.co_filename.removesuffix(str(Path("client", "_lock_owner.py")))
"""The folder of this package."""


def has_owner(function: Function) -> Function:
    """Mark a coroutine function of this package that asks for `caller`.

    A thread that calls it finds out what it is doing. That takes 10 to 100 us, which other calls need not spend.
    """
    _with_owner.add(function.__code__)
    return function


def needs_owner(work: Coroutine[Any, Any, object]) -> bool:
    """Whether a coroutine may ask for `caller`: a marked one, or any of the program, which may take locks itself."""
    code = getattr(work, "cr_code", None)
    return code is None or code in _with_owner or not code.co_filename.startswith(_OWN)
