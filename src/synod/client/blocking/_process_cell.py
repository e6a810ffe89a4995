"""`process_cell()`: one client that all threads of a process share, for Django or Flask views and Celery tasks.

Such code has no place to open and close a client, and the server that runs it may fork at any time. So the client is
created on first use and closed when the process exits. A forked child gets a separate client.
"""

import threading
import time
from typing import Final

from synod.base import AuthFailed, SynodError
from synod.client.connection import _in_process
from synod.client.protocol._error_messages import revoked
from synod.runtime.forks import after_fork_in_child, notice_fork

from ._cell import BlockingCell

_mutex = threading.RLock()  # a signal handler may ask for the client while the interrupted code makes it
_made: Final[dict[str, BlockingCell]] = {}  # at most one; `setdefault` is atomic and resolves a race with a handler
_of_parents: Final[list[BlockingCell]] = []  # kept, so that a child process never collects a parent's event loop
_failure: tuple[float, SynodError] | None = None
"""When the last attempt failed, and why. Threads that waited for it fail as well, and do not try one after the other."""


def process_cell() -> BlockingCell:
    """Return the `BlockingCell` that all threads of this process share.

    Use it in code that has no place to open and close a client, such as a Django view, a Flask route or a Celery task.
    The first call connects to the cell in `SYNOD_CELL` or your `client.toml`. The client is closed when the process
    exits.

    Call this function wherever you need the client, instead of storing the result in a module: after a fork, it gives
    the child process its own client. Do not close the client, because other threads use it. If it is closed anyway, the
    next call creates a new one.

    Returns:
        A connected client.

    Raises:
        ConfigError: no cell is configured, or `client.toml` cannot be used.
        AuthFailed: the cell rejects the credentials. Calls succeed again once the token's file is valid.
        Unavailable: no replica accepted the session within 10 s. The next call tries again.

    Example:
        ```python
        def pay(request, order_id):
            with synod.process_cell().lock(f"/locks/orders/{order_id}", timeout=5):
                ...
        ```
    """
    notice_fork()
    asked = time.monotonic()
    cell = _open_one()
    if cell is None:
        with _mutex:
            return _make(asked)
    if cell.cell.refusal:  # a view that waits for a lock would otherwise hang until the token is replaced
        raise AuthFailed(revoked("process_cell()"))
    return cell


def _make(asked: float) -> BlockingCell:
    """Make the client, unless another thread has made it, or has failed to do so since the caller asked."""
    global _failure
    cell = _open_one()
    if cell is not None:
        return cell
    if _failure is not None and _failure[0] > asked:
        raise type(_failure[1])(*_failure[1].args)
    try:
        made = BlockingCell()
    except SynodError as failure:
        _failure = (time.monotonic(), failure)
        raise
    cell = _made.setdefault("cell", made)
    if cell is not made:
        made.close()
    return cell


def close_process_cell() -> None:
    """Close this process's client if there is one, such as between two tests. The next `process_cell()` makes another."""
    notice_fork()
    cell = _made.pop("cell", None)
    if cell is not None:
        cell.close()


def forget_in_process_cell() -> None:
    """Stop the in-process cell of `SYNOD_CELL=local` and discard its data, for example between two tests.

    This closes the client of `process_cell()` if it uses that cell. If another client is still open, the cell stops when
    its last client is closed. The next client starts an empty cell.
    """
    notice_fork()
    cell = _made.get("cell")
    if cell is not None and cell.cell.is_in_process:
        close_process_cell()
    _in_process.stop_when_unused()


def _open_one() -> BlockingCell | None:
    cell = _made.get("cell")
    if cell is not None and (cell.is_closed or cell.state == "closed"):
        _made.pop("cell", None)
        cell.close()  # its session may have ended for good by itself, as when the cell refuses the login
        return None
    return cell


def _after_fork() -> None:
    global _mutex, _failure
    _of_parents.extend(_made.values())
    _made.clear()
    _mutex, _failure = threading.RLock(), None  # a thread of the parent may have held the mutex


after_fork_in_child(_after_fork)
