"""The owner of a lock: a task, the job that a thread runs (`threads.ThreadCaller`), or a notebook."""

import asyncio
import contextlib
import os
import re
import socket

from synod.client._internal import is_simulated, threads

from ._notebook import notebook_of


def this_owner() -> object:
    """The owner of new locks: the calling task, or without an event loop the job that the calling thread runs."""
    with contextlib.suppress(RuntimeError):
        if (task := asyncio.current_task()) is not None:
            return notebook_of(task) or task
    return threads.this_caller()


def holder_name(owner: object) -> str:
    """Describe an owner to the readers of `system.locks`, in any process."""
    name = owner.get_name() if isinstance(owner, asyncio.Task) else getattr(owner, "name", "unknown")
    if is_simulated():  # the name is stored, so even the length of a pid or of a task's number would change the run
        is_users_name = isinstance(owner, asyncio.Task) and not re.fullmatch(r"Task-\d+", name)
        return f"{name[:100]} (simulated)" if is_users_name else "simulated"
    return f"{name[:100]} (pid {os.getpid()} on {socket.gethostname()})"
