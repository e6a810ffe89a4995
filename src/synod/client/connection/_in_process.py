"""The in-process cell: one replica in memory, shared by every client of this process that is given the address `local`.

All clients share one cell, because two parts of a program that lock the same key must exclude each other. A forked
child starts its own cell, because the parent may exit at any time.

Its sessions do not time out. No other process waits for their locks, and a breakpoint in a debugger must not cost them.
A session expires only after its client can no longer use it: see `_Shared.expire_abandoned`.

The cell starts with its first client and stops with its last one, so that an application that is started again, as in
the next test, finds an empty cell. A plain `connect()` is often short-lived and expects to find its data again, so it
keeps the cell running until `stop_when_unused` or the end of the process. If only services, jobs, settings or
`DistributedSystem` use the cell, its data is discarded when the last of them stops.

If a service of this process keeps its records in a private cell on disk, that cell takes the place of the in-process cell, and
clients without an address use it too. Otherwise a job would forget that it has changed those records. An in-process cell
that already runs is never replaced, because its clients and later ones may lock the same key. See `Replacement`.
"""

import asyncio
import contextlib
import importlib
import math
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Protocol

from synod.base import UserError
from synod.runtime.forks import after_fork_in_child, notice_fork

SESSION_TIMEOUT_MS: Final = (1 << 31) - 1
"""The session timeout that the cell grants: the maximum of the protocol, 24 days."""

_CHECK_INTERVAL_S: Final = 0.5
"""Seconds between two checks for abandoned sessions."""


class _Replica(Protocol):
    """The part of `synod.local()` that this module uses."""

    hosts: str

    def expire(self, session_id: int) -> None: ...

    def close(self) -> None: ...


class Replacement(Protocol):
    """The private cell of a service, which may take the place of the in-process cell."""

    def is_needed(self) -> bool:
        """Return whether it does so now. This may look at the caller's stack."""

    @property
    def hosts(self) -> str | None:
        """The cell's address, if this process has joined it."""

    def open(self) -> str | None:
        """Join the cell, which blocks, and return its address; None if no such cell can exist here."""


@dataclass(eq=False, slots=True, kw_only=True)
class User:
    """One client of the in-process cell. Its callbacks are called from another thread.

    Args:
        session_id: returns the id of the client's session, or 0.
        is_abandoned: returns whether the client can no longer continue its session, as when its event loop is closed.
        end_lease: called before an abandoned session is expired.
        grace_s: how long an abandoned session lasts: the session timeout that the client asked for.
    """

    session_id: Callable[[], int]
    is_abandoned: Callable[[], bool]
    end_lease: Callable[[], None]
    grace_s: float
    abandoned_at: float | None = None


class _Shared:
    """The running cell and its users."""

    def __init__(self) -> None:
        # Imported by name: a client depends on the server only if it asks for this cell.
        embedded = importlib.import_module("synod.server.embedded")
        self.replica: _Replica = embedded.local(session_timeout_ms_min=SESSION_TIMEOUT_MS)
        self.users: set[User] = set()
        self.is_kept = False
        self._stopped = threading.Event()
        self._checker = threading.Thread(target=self._check, name="synod-local-sessions", daemon=True)
        self._checker.start()

    def _check(self) -> None:
        while not self._stopped.wait(_CHECK_INTERVAL_S):
            with contextlib.suppress(UserError):  # the cell has just been stopped
                self.expire_abandoned(time.monotonic())

    def expire_abandoned(self, now: float) -> None:
        """Expire the sessions that were abandoned for their timeout, as any cell would, unless they were resumed."""
        users = tuple(self.users)
        abandoned = [user for user in users if user.is_abandoned()]
        resumed = {user.session_id() for user in users if user not in abandoned}
        for user in abandoned:
            if user.abandoned_at is None:
                user.abandoned_at = time.monotonic()
            session_id = user.session_id()
            if not session_id or session_id in resumed:
                leave(user)
            elif now >= user.abandoned_at + user.grace_s:
                user.end_lease()
                self.replica.expire(session_id)
                leave(user)

    def stop(self) -> None:
        """Stop the cell and its threads."""
        self._stopped.set()
        self.replica.close()
        if threading.current_thread() is not self._checker:
            self._checker.join()


hosted_here: Final[set[str]] = set()
"""The addresses of all cells in this process's memory, including those of `synod.local()`, which keeps this set."""

_mutex = threading.RLock()  # never held while a cell starts or stops, as a signal handler may wait for another client
_shared: _Shared | None = None
_replacement: Replacement | None = None
_of_parents: Final[list[_Shared | None]] = []  # referenced, so that a child process never collects a parent's cell


def offer_replacement(replacement: Replacement) -> None:
    """Let a cell take the place of the in-process cell, for the clients that start while it is needed."""
    global _replacement
    _replacement = replacement


def is_replaced() -> bool:
    """Return whether a client without an address should use the private cell of a service."""
    return _replacement is not None and _replacement.is_needed()


async def replacing_hosts() -> str | None:
    """Return the address of the cell that takes the place of the in-process cell, or None.

    Raises:
        SynodError: that cell cannot be used.
    """
    if _replacement is None or not _replacement.is_needed() or is_running():
        return None
    return _replacement.hosts or await asyncio.to_thread(_replacement.open)  # an exit handler can start no thread pool


def join(user: User, *, keep: bool) -> str:
    """Register a client, start the cell if it is not running, and return its address.

    Args:
        user: the client.
        keep: whether the cell keeps running after its last client has left.

    Raises:
        UserError: no cell can run in this process.
    """
    global _shared
    notice_fork()
    started: _Shared | None = None
    while True:
        with _mutex:
            shared = _shared = _shared or started
            if shared is not None:
                shared.users.add(user)
                shared.is_kept |= keep
                break
        started = _Shared()
    if started is not None and started is not shared:  # another thread was faster
        started.stop()
    return shared.replica.hosts


def leave(user: User | None) -> None:
    """Unregister a client, if it is registered, and stop the cell if nothing needs it any more."""
    global _shared
    notice_fork()
    with _mutex:
        shared = _shared
        if shared is None:
            return
        shared.users -= {user}
        if shared.users or shared.is_kept:
            return
        _shared = None
    shared.stop()


def keep_running() -> None:
    """Keep the cell and its data after its last client has left, until `stop_when_unused`."""
    notice_fork()
    with _mutex:
        if _shared is not None:
            _shared.is_kept = True


def is_running() -> bool:
    """Whether the in-process cell is running."""
    notice_fork()
    return _shared is not None


def stop_when_unused() -> None:
    """Expire all abandoned sessions now, and stop the cell as soon as it has no client."""
    notice_fork()
    with _mutex:
        shared = _shared
        if shared is None:
            return
        shared.is_kept = False
    with contextlib.suppress(UserError):  # another thread has stopped the cell
        shared.expire_abandoned(math.inf)
    leave(None)


def _after_fork() -> None:
    global _mutex, _shared
    _of_parents.append(_shared)
    hosted_here.clear()
    _mutex, _shared = threading.RLock(), None


after_fork_in_child(_after_fork)
