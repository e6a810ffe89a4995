"""Recognizes the ASGI server that runs this process, such as uvicorn or gunicorn.

A service that names no cell needs two answers to choose where its data lives:

    is_lasting_server   Is this a *lasting* server, whose data must survive a restart? A test, a script and a development
                        server that reloads changed files are not. See `_server_cell`.
    server_of_worker    Is this one of a server's worker processes, which must not each have their own data? See `_workers`.

ASGI does not tell an application whether a server or a test client calls it. Servers take their options from flags, files,
variables and code. So this module looks at the call stacks, which are the same for all of these: a server is running if a
frame on a stack belongs to the server's package.

uvicorn needs more care, because its frames also appear where it is not the application's server:

    frames of              also appear when                               so they count
    ---------------------  ---------------------------------------------  ---------------------------------------
    uvicorn.protocols      an instance serves its internal port           only during an external request
    uvicorn.middleware     an application wraps itself in a middleware    never
    the rest of uvicorn    a script runs uvicorn in a task, as a mock     on a thread's stack, but not in a task
"""

import asyncio
import multiprocessing
import os
import sys
import traceback
from collections.abc import Iterable, Iterator
from pathlib import Path
from types import CoroutineType, FrameType
from typing import Final

from synod.runtime.file_watches import is_watched_by

_SERVERS: Final = frozenset({"daphne", "granian", "gunicorn", "hypercorn", "uvicorn"})

_TEST_RUNNERS: Final = frozenset({"_pytest", "unittest"})

_UVICORN_PROTOCOLS: Final = "uvicorn.protocols."
_UVICORN_MIDDLEWARE: Final = "uvicorn.middleware."

_GRANIAN_TRUE: Final = frozenset({"1", "on", "t", "true", "y", "yes"})
"""The values that turn on a flag of Granian."""


def server_of_worker() -> str | None:
    """Return the name of the server whose worker this process is, or None.

    Parallel test runners have workers too, but their workers are meant to be independent.
    """
    packages = {_package_in_thread(frame) for frame, _ in traceback.walk_stack(None)}
    if "gunicorn" in packages:  # it always forks its workers, and does not use `multiprocessing` for that
        return "gunicorn"
    if multiprocessing.parent_process() is None:
        return None
    return min(packages & _SERVERS, default=None)  # `min` makes the choice repeatable if there are several


def is_lasting_server(*, in_request: bool) -> bool:
    """Return whether a server runs in this process, other than inside a test or for development with a reloader.

    Args:
        in_request: whether the caller serves an external request.
    """
    thread_frames: list[FrameType] = []
    for innermost in sys._current_frames().values():  # noqa: SLF001 -- documented, despite its name
        thread_frames += [frame for frame, _ in traceback.walk_stack(innermost)]
    packages = {_package_in_thread(frame) for frame in thread_frames}

    if in_request:
        # The caller's own stack is not enough: middleware may have moved the request from the server's task to one of its own.
        task_frames = [frame for frame, _ in traceback.walk_stack(None)]
        for task in asyncio.all_tasks():
            task_frames += _awaiting_frames(task.get_coro())
        packages |= {_package_in_request(frame) for frame in task_frames}

    if packages.isdisjoint(_SERVERS) or not packages.isdisjoint(_TEST_RUNNERS):  # no server, or one inside a test
        return False
    return not _has_reloader(thread_frames, packages)


def _awaiting_frames(coroutine: object) -> Iterator[FrameType]:
    """Yield the frames of a suspended coroutine, and of those that it awaits."""
    while isinstance(coroutine, CoroutineType) and coroutine.cr_frame is not None:
        yield coroutine.cr_frame
        coroutine = coroutine.cr_await


def _has_reloader(frames: Iterable[FrameType], packages: set[str]) -> bool:
    """Return whether changed files restart this server. Some reloaders would also react to each write of a cell."""
    if "--reload" in sys.argv or "WATCHFILES_CHANGES" in os.environ:  # the command `watchfiles` sets that variable
        return True
    if "granian" in packages:  # it tells its workers nothing about a reloader
        parent = multiprocessing.parent_process()
        if parent is not None and parent.pid is not None and is_watched_by(Path.cwd(), parent.pid):
            return True  # the parent process watches the working directory for changes
        return os.environ.get("GRANIAN_RELOAD", "").strip().lower() in _GRANIAN_TRUE
    return any(map(_has_reloading_config, frames))


def _has_reloading_config(frame: FrameType) -> bool:
    """Return whether this is a frame of uvicorn with `reload=True`, which `fastapi dev` also passes."""
    if _package_in_thread(frame) != "uvicorn":
        return False
    config = frame.f_locals.get("config")
    return getattr(config, "reload", False) is True


def _package_in_thread(frame: FrameType) -> str:
    """Return the package of a frame on a thread's stack, or "" if it does not count (see the table above)."""
    module = _module_of(frame)
    if module.startswith((_UVICORN_PROTOCOLS, _UVICORN_MIDDLEWARE)):
        return ""
    return module.partition(".")[0]


def _package_in_request(frame: FrameType) -> str:
    """Return the package of a frame in a task during an external request, or "" if it does not count (see the table above)."""
    module = _module_of(frame)
    package = module.partition(".")[0]
    if package == "uvicorn" and not module.startswith(_UVICORN_PROTOCOLS):
        return ""
    return package


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__", ""))
