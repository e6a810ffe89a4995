"""Recognizes the ASGI server that runs this process.

ASGI does not tell an application whether a server or a test client calls it. Servers take their options from flags, files,
variables and code. So this module looks at the call stacks, which are the same for all of these.
"""

from __future__ import annotations

import multiprocessing
import sys
import traceback
from collections.abc import Iterable
from types import FrameType
from typing import Final

_SERVERS: Final = frozenset({"daphne", "granian", "gunicorn", "hypercorn", "uvicorn"})

_TEST_RUNNERS: Final = frozenset({"_pytest", "unittest"})


def server_of_worker() -> str | None:
    """Return the name of the server whose worker this process is, or None.

    Parallel test runners have workers too, but their workers are meant to be independent.
    """
    packages = _packages_of(frame for frame, _ in traceback.walk_stack(None))
    if "gunicorn" in packages:  # it always forks
        return "gunicorn"
    return None if multiprocessing.parent_process() is None else min(packages & _SERVERS, default=None)


def is_lasting_server() -> bool:
    """Return whether a server runs in this process, other than inside a test or for development with a reloader."""
    stacks = sys._current_frames().values()  # noqa: SLF001 -- documented, despite its name
    frames = [frame for top in stacks for frame, _ in traceback.walk_stack(top)]
    packages = _packages_of(frames)
    if packages.isdisjoint(_SERVERS) or not packages.isdisjoint(_TEST_RUNNERS):
        return False
    return "--reload" not in sys.argv and not any(map(_has_reloading_config, frames))


def _has_reloading_config(frame: FrameType) -> bool:
    """Return whether this is a frame of uvicorn with `reload=True`, which `fastapi dev` also passes."""
    return _package_of(frame) == "uvicorn" and getattr(frame.f_locals.get("config"), "reload", False) is True


def _packages_of(frames: Iterable[FrameType]) -> set[str]:
    return set(map(_package_of, frames))


def _package_of(frame: FrameType) -> str:
    module = str(frame.f_globals.get("__name__", ""))
    is_internal_port = module.startswith(
        "uvicorn.protocols."
    )  # every instance uses that part, with or without a server
    return "" if is_internal_port else module.partition(".")[0]
