"""Lets only one worker of a server run a service whose cell is in the worker's memory.

With a cell inside each process, every worker would own every key, and have its own records. So each worker claims a name made of
its parent process and the service. A second worker waits for the name, because gunicorn starts a new worker before it stops
the old one. If the first worker keeps running, the second refuses to start.

Processes that are started separately with `SYNOD_CELL=local` are meant to be independent, and claim different names.
"""

import asyncio
import hashlib
import multiprocessing
import os
import time
from collections.abc import Callable
from typing import Final

from synod.base import UserError
from synod.runtime.forks import after_fork_in_child, notice_fork
from synod.runtime.platform import claim_name

from ._server_cell import server_cell
from ._servers import server_of_worker

WAIT_S: Final = 20.0
"""Longest wait for the previous worker. gunicorn kills a worker that has not started after 30 s."""

_POLL_S: Final = 0.1

_claims: Final[dict[str, Callable[[], None]]] = {}
"""For each service, the function that ends its claim. A claim lasts until the process ends."""


async def become_only_worker(service: str) -> None:
    """Wait until no other worker of the same server runs this service.

    Raises:
        UserError: another worker keeps running.
    """
    server = server_of_worker()
    if server is None:
        return
    notice_fork()
    parent = multiprocessing.parent_process()  # on Windows, a launcher stands between it and this process
    parent_pid = os.getppid() if parent is None else parent.pid
    name = f"synod-{parent_pid}-{hashlib.sha256(service.encode()).hexdigest()[:16]}"
    deadline_s = time.monotonic() + WAIT_S
    while service not in _claims:
        try:
            release = claim_name(name)
        except OSError:  # this system cannot tell
            return
        if release is not None:
            _claims[service] = release
        elif time.monotonic() < deadline_s:
            await asyncio.sleep(_POLL_S)
        else:
            cure = "Use one worker, or `synod run --instances N`, or run `synod up` and set SYNOD_CELL to its address."
            if server_cell.failure:
                cure = f"The workers cannot share a private cell, because {server_cell.failure}"
            raise UserError(
                f"{service} runs in several workers of {server}, and each worker would have a separate temporary cell "
                f"with its own records and keys. This worker was not started. {cure}"
            )


def _leave_claims_to_parent() -> None:
    while _claims:
        _claims.popitem()[1]()


after_fork_in_child(_leave_claims_to_parent)
