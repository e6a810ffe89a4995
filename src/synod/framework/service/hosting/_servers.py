"""Recognizes the ASGI server that runs this process.

ASGI does not tell an application whether a server or a test client calls it. Servers take their options from flags, files,
variables and code. So this module looks at the call stacks, which are the same for all of these.
"""

from __future__ import annotations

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

_TRUE: Final = frozenset({"1", "on", "t", "true", "y", "yes"})
"""The values that turn on a flag of Granian."""


def server_of_worker() -> str | None:
    """Return the name of the server whose worker this process is, or None.

    Parallel test runners have workers too, but their workers are meant to be independent.
    """
    packages = _packages_of(frame for frame, _ in traceback.walk_stack(None))
    if "gunicorn" in packages:  # it always forks
        return "gunicorn"
    return None if multiprocessing.parent_process() is None else min(packages & _SERVERS, default=None)


def is_lasting_server(*, in_request: bool) -> bool:
    """Return whether a server runs in this process, other than inside a test or for development with a reloader.

    Args:
        in_request: whether the caller serves an external request. Only then do uvicorn's protocols show a server, because
            the internal port of every instance uses them too.
    """
    stacks = sys._current_frames().values()  # noqa: SLF001 -- documented, despite its name
    frames = [frame for top in stacks for frame, _ in traceback.walk_stack(top)]
    packages = _packages_of(frames)
    if in_request:  # middleware may have moved the request from the server's task to one of its own
        awaiting = [frame for task in asyncio.all_tasks() for frame in _awaiting_frames(task.get_coro())]
        own = [frame for frame, _ in traceback.walk_stack(None)]
        packages.update(map(_serving_package_of, awaiting + own))
    if packages.isdisjoint(_SERVERS) or not packages.isdisjoint(_TEST_RUNNERS):
        return False
    return not _has_reloader(frames, packages)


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
        is_watched = parent is not None and parent.pid is not None and is_watched_by(Path.cwd(), parent.pid)
        return is_watched or os.environ.get("GRANIAN_RELOAD", "").strip().lower() in _TRUE
    return any(map(_has_reloading_config, frames))


def _has_reloading_config(frame: FrameType) -> bool:
    """Return whether this is a frame of uvicorn with `reload=True`, which `fastapi dev` also passes."""
    return _package_of(frame) == "uvicorn" and getattr(frame.f_locals.get("config"), "reload", False) is True


def _packages_of(frames: Iterable[FrameType]) -> set[str]:
    return set(map(_package_of, frames))


def _package_of(frame: FrameType) -> str:
    module = _module_of(frame)
    return "" if module.startswith((_UVICORN_PROTOCOLS, "uvicorn.middleware.")) else module.partition(".")[0]


def _serving_package_of(frame: FrameType) -> str:
    """Return a frame's package. uvicorn counts only while it serves a request, because a script may run it as a mock."""
    module = _module_of(frame)
    package = module.partition(".")[0]
    return "" if package == "uvicorn" and not module.startswith(_UVICORN_PROTOCOLS) else package


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__", ""))
