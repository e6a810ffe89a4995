"""Detects that an ASGI server runs a service in several worker processes that share no cell.

With a cell inside each process, every worker owns every key, and updates are lost. Servers take their number of workers from
flags, files and environment variables, so none of those is read. Instead each worker claims a name made of its parent process
and the service, and the second worker finds the name taken. A reloader stops the old worker first, so it causes no report.

Only workers of the same server are detected. Processes that are started separately with `SYNOD_CELL=local` cannot
notice each other.
"""

from __future__ import annotations

import contextlib
import hashlib
import logging
import multiprocessing
import os
import traceback
from typing import Final

from synod.runtime.platform import claim_name

_log = logging.getLogger("synod.service._workers")

_SERVERS: Final = frozenset({"granian", "gunicorn", "hypercorn", "uvicorn"})

_claims: Final[dict[tuple[int, str], object]] = {}
"""By process id and service. A claim lasts until the process ends."""


def server_of_worker() -> str | None:
    """Return the name of the server whose worker this process is, or None.

    The call stack tells which server runs the event loop. Parallel test runners have workers too, but their workers are
    meant to be independent.
    """
    packages = {frame.f_globals.get("__name__", "").partition(".")[0] for frame, _ in traceback.walk_stack(None)}
    if "gunicorn" in packages:  # it always forks
        return "gunicorn"
    return None if multiprocessing.parent_process() is None else min(packages & _SERVERS, default=None)


def report_sibling_workers(service: str) -> None:
    """Log an error if another worker of the same server also runs this service with a cell of its own."""
    server, key = server_of_worker(), (os.getpid(), service)
    if server is None or key in _claims:
        return
    parent = multiprocessing.parent_process()  # on Windows, a launcher stands between it and this process
    parent_pid = os.getppid() if parent is None else parent.pid
    with contextlib.suppress(OSError):  # this system cannot tell
        _claims[key] = claim_name(f"synod-{parent_pid}-{hashlib.sha256(service.encode()).hexdigest()[:16]}")
        if _claims[key] is None:
            _log.error(
                "%s runs in several workers of %s, and each worker has a separate cell, so writes to one key run "
                "concurrently and updates are lost. Run `synod up` and set SYNOD_CELL to its address, or use `synod "
                "run --instances N`, or use one worker.",
                service,
                server,
            )
