"""Identifies the owner of a lock: an asyncio task, a thread, or one job of a pool thread.

The owner matters for reentrant locks, for releasing a lock by its key, and for detecting a caller that would wait for
its own lock. On an event loop, the owner is the current task. A thread is harder: a pool thread serves many requests in
turn, and two of those requests must be two owners. Python has no API for "the current job", so `_job_of_pool` inspects
the stack frames and local variables of the known thread pools and WSGI servers.

Start with `caller` and `this_caller`.
"""

import asyncio
import inspect
import sys
import threading
import traceback
import warnings
import weakref
from collections.abc import Callable, Coroutine
from contextvars import ContextVar
from pathlib import Path
from types import CodeType, FrameType, FunctionType
from typing import Any, Final

from synod.runtime.contexts import uninherited
from synod.runtime.libraries import PYTHON, unsupported


class ThreadCaller:
    """One unit of work in a thread, which owns the locks that it acquires.

    The thread itself cannot be the owner. Web frameworks run each sync function of a request in any free pool thread,
    and that thread serves other requests while the first request still holds its lock.

    Attributes:
        thread: identifies the thread.
        name: of the thread.
        is_job: True for one job of a pool thread, False for a whole thread.
    """

    __slots__ = ("__weakref__", "is_job", "name", "thread")

    def __init__(self, thread: object, *, is_job: bool) -> None:
        self.thread = thread
        self.is_job = is_job
        self.name = threading.current_thread().name


class _Callers(threading.local):
    """The `ThreadCaller` objects of one thread, one for each unit of work."""

    def __init__(self) -> None:
        thread = object()  # unique, while a later thread may get the same ident
        self.whole = ThreadCaller(thread, is_job=False)
        self.jobs: weakref.WeakKeyDictionary[object, ThreadCaller] = weakref.WeakKeyDictionary()
        self.numbered: tuple[object, _Job] = None, _Job()  # the last job that only has a number, and its object


class _Job:
    """The identity of a WSGI request (two `environ` dicts can be equal), or of a job that has only a number."""


_callers: Final = _Callers()


def this_caller() -> ThreadCaller:
    """Return the calling thread's current unit of work: one job in a pool thread, otherwise the whole thread.

    All tasks of an event loop are one unit, because none of them runs while one of them blocks the thread.
    """
    job = _job_of_pool()
    if job is None:
        return _callers.whole
    if isinstance(job, tuple):
        if _callers.numbered[0] != job:
            _callers.numbered = job, _Job()
        job = _callers.numbered[1]
    return _callers.jobs.setdefault(job, ThreadCaller(_callers.whole.thread, is_job=True))


def task_or_thread() -> object:
    """Return the calling task, or without one the calling thread's unit of work."""
    try:
        task = asyncio.current_task()
    except RuntimeError:  # no event loop
        task = None
    return task or this_caller()


_JOBS: Final = (
    ("concurrent.futures.thread", "_WorkItem", ("run",), ("self",)),
    ("anyio._backends._asyncio", "WorkerThread", ("_run_job", "run"), ("future",)),  # FastAPI and Starlette
    ("trio._core._thread_cache", "WorkerThread", ("_handle_job",), ("fn",)),
    ("multiprocessing.pool", "worker", (), ("job", "i")),
)
"""Functions in which the threads of a pool run their jobs, and the variables that identify a job there. Of several
methods, the first that exists applies: anyio has `_run_job` since 4.17."""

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
    for module, name, methods, variables in _JOBS:
        package = module.partition(".")[0]
        if package not in sys.modules:
            continue
        run = getattr(sys.modules.get(module), name, None)
        for method in methods:
            if hasattr(run, method):
                run = getattr(run, method)
                break
        if isinstance(run, FunctionType) and {*variables} <= {*run.__code__.co_varnames, *run.__code__.co_cellvars}:
            codes[id(run.__code__)] = variables
        elif _is_thread_of(module):
            error = unsupported(
                PYTHON if package in sys.stdlib_module_names else package, f"the internals of {module}.{name}"
            )
            warnings.warn(
                f"All jobs of this pool thread count as one lock owner. {error}", RuntimeWarning, stacklevel=1
            )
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


def _is_thread_of(module: str) -> bool:
    """Whether this thread belongs to the pool in a module. anyio's threads are recognized even if that module has moved."""
    if module not in sys.modules:
        return type(threading.current_thread()).__module__.partition(".")[0] == module.partition(".")[0]
    return any(frame.f_globals.get("__name__") == module for frame, _ in traceback.walk_stack(inspect.currentframe()))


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


def may_change_context() -> bool:
    """Whether a lock that the program takes now may be held by a generator whose steps run in other contexts.

    That holds for the dependencies and streaming responses of web frameworks. It does not hold for a `contextmanager` in a
    `with` statement of the program, whose body continues in the same context.
    """
    frame: FrameType | None = sys._getframe()  # noqa: SLF001 -- as above
    can_yield = True  # until a plain function of the program is in between, which returns before any generator yields
    is_entering = False
    while frame is not None:
        module, code = frame.f_globals.get("__name__", ""), frame.f_code
        if module.startswith(_POOL_MODULES):
            return is_entering
        if module == "contextlib":
            is_entering = code.co_name == "__enter__"
        elif not module.startswith("synod."):
            is_generator = bool(code.co_flags & inspect.CO_GENERATOR) and code.co_name != "<genexpr>"
            driver = None if frame.f_back is None else frame.f_back.f_globals.get("__name__")
            if is_generator and can_yield and driver != "contextlib":
                return True
            can_yield, is_entering = can_yield and is_generator, False
        frame = frame.f_back
    return False


_POOL_MODULES: Final = ("anyio.", "asgiref.", "concurrent.futures.", "trio.")
"""Their threads call `__enter__` and `__exit__` as two jobs."""

_for_thread: ContextVar[tuple[object, ThreadCaller] | None] = uninherited(ContextVar("synod_for_thread", default=None))
"""A task that a thread waits for, and the `ThreadCaller` that waits. Tasks that it starts inherit this value."""


def run_for(thread: ThreadCaller) -> None:
    """Make a waiting thread the owner of the locks that the current task acquires."""
    _for_thread.set((asyncio.current_task(), thread))


def caller() -> object:
    """Return the current lock owner: the `ThreadCaller` that waits for the current task, or else the task itself."""
    task, thread = asyncio.current_task(), _for_thread.get()
    return thread[1] if thread is not None and thread[0] is task else task


_with_owner: Final[set[CodeType]] = set()
_OWN: Final = this_caller.__code__.co_filename.removesuffix(str(Path("client", "fences", "_lock_owner.py")))
"""The folder of this package."""


def has_owner[Function: Callable[..., Any]](function: Function) -> Function:
    """Register a coroutine function of synod that calls `caller`.

    A thread that runs such a function must identify its current job first. That takes 10 to 100 us, which other calls
    skip.
    """
    _with_owner.add(function.__code__)
    return function


def needs_owner(work: Coroutine[Any, Any, object]) -> bool:
    """Whether a coroutine may call `caller`: it has `has_owner`, or it is application code, which may take locks."""
    code = getattr(work, "cr_code", None)
    return code is None or code in _with_owner or not code.co_filename.startswith(_OWN)
