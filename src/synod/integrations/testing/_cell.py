"""The cell of one test, and the faults that a test can inject: session expiry, disconnection and clock jumps.

`CellFixture.expire` ends a session as the cell would, regardless of which client has it.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from datetime import UTC, datetime, time, timedelta
from types import TracebackType
from typing import Any, Final, Self

from synod.base import BadArguments, UserError
from synod.client import BlockingCell, Cell, SystemClock, advance_wall, close_process_cell
from synod.server.embedded import local

_LOGIN: Final = ("CONFIG", "CELL", "CA", "CERT", "KEY", "USER", "TOKEN_FILE")
"""Variables `SYNOD_*` with the login of the person who runs the tests, which is not for the cell of a test."""

_SESSION_MS_MIN: Final = 100
"""Minimum session timeout in milliseconds, so that a test need not wait long for the end of a session."""


_open: Final[list[CellFixture]] = []
"""The fixtures that are open, oldest first. `SYNOD_CELL` names the last one."""

_closed: Final[dict[str, dict[str, str | None]]] = {}
"""The addresses of the cells that the present test has stopped, each with the variables from before its start."""


class CellClock:
    """The schedule clock of this process and its cell. It does not affect sessions, timeouts or `time.time()`."""

    def __init__(self, cell: CellFixture) -> None:
        self._cell = cell
        self._ahead_ms = 0

    def now(self) -> datetime:
        """Return the time that schedules go by, in UTC."""
        return datetime.fromtimestamp(SystemClock().wall_ms() / 1_000, UTC)

    def advance(self, *, days: float = 0, hours: float = 0, minutes: float = 0, seconds: float = 0) -> None:
        """Move the clock forward. Jobs that become due start immediately, unless they are too late; see `move_to`."""
        ahead = timedelta(days=days, hours=hours, minutes=minutes, seconds=seconds)
        self._move(round(ahead.total_seconds() * 1_000))

    def move_to(self, at: datetime | time) -> None:
        """Move the clock to a time at which jobs are due. They start immediately.

        Args:
            at: with a time zone; a `time` is the next one, and in UTC if it has no zone.

        Raises:
            BadArguments: it has no time zone, or is something else.
        """
        now = self.now()
        if isinstance(at, time):
            here = now.astimezone(at.tzinfo or UTC)
            at = datetime.combine(here, at, tzinfo=here.tzinfo)
            at += timedelta(days=at <= here)
        if not isinstance(at, datetime) or at.utcoffset() is None:
            raise BadArguments(f"`at` is a time, or a datetime with a time zone, not {at!r}; the clock was not moved")
        self._move(round((at - now).total_seconds() * 1_000))

    def _move(self, milliseconds: int) -> None:
        self._cell.local.advance_clock(milliseconds / 1_000)  # first, as schedules compare their clock with the cell's
        self._ahead_ms += milliseconds
        advance_wall(milliseconds)

    @contextlib.contextmanager
    def restored(self) -> Iterator[None]:
        """Undo at the end of the block how the clock was moved in it."""
        before_ms = self._ahead_ms
        try:
            yield
        finally:
            if self._ahead_ms != before_ms:
                self._move(before_ms - self._ahead_ms)

    def reset(self) -> None:
        """Show the real time again."""
        self._move(-self._ahead_ms)


class CellFixture:
    """An in-process cell with one replica, which the fixture `synod_cell` creates for a test.

    Its methods can also be called from the test's event loop, which they block for a few milliseconds.

    Attributes:
        hosts: the address, for any ZooKeeper client.
        clock: the clock of schedules.
    """

    def __init__(self) -> None:
        close_process_cell()
        self.local = local(session_timeout_ms_min=_SESSION_MS_MIN)
        self.hosts = self.local.hosts
        self.clock = CellClock(self)
        self._clients: list[BlockingCell] = []
        self._variables = {name: os.environ.pop(name, None) for name in (f"SYNOD_{end}" for end in _LOGIN)}
        os.environ["SYNOD_CELL"] = self.hosts
        os.environ["SYNOD_CONFIG"] = os.devnull  # else a `client.toml` in the home directory would be read
        _open.append(self)

    def connect(self, **options: Any) -> Cell:  # noqa: ANN401 -- those of synod.connect
        """Return an asyncio client; see `synod.connect` for the options."""
        return self.local.connect(**options)

    def connect_blocking(self, **options: Any) -> BlockingCell:  # noqa: ANN401 -- those of BlockingCell
        """Return a blocking client, which is closed at the end of the test."""
        client = self.local.connect_blocking(**options)
        self._clients.append(client)
        return client

    def expire(self, client: object = None) -> None:
        """End a client's session, as the cell does when it has heard nothing of the client for too long.

        When this returns, the ephemerals and locks of the session are gone, and others can have them. The client hears
        of it a moment later.

        Args:
            client: of synod or kazoo, or an object with a client in its attribute `cell`. None stands for all clients that
                are not connected, such as those of processes that the test has killed.
        """
        self.local.expire(None if client is None else _session_of(client))

    def cut(self, client: object = None, *, seconds: float = 0.0) -> None:
        """Cut the connection between the cell and a client, which does not end the session immediately.

        A client that is cut off for longer than its session timeout loses the session.

        Args:
            client: as for `expire`; None cuts off all clients.
            seconds: how long the client cannot connect again. 0 ends an earlier cut.
        """
        self.local.cut(None if client is None else _session_of(client), seconds=seconds)

    def close(self) -> None:
        """Stop the cell, and restore the clock and the variables."""
        if self not in _open:
            return
        self._restore_variables()
        self.clock.reset()
        self.local.end_cuts()
        close_process_cell()
        for client in self._clients:
            client.close()
        self.local.close()

    def _restore_variables(self) -> None:
        later = _open[_open.index(self) + 1 :]
        _open.remove(self)
        if later:  # a session's fixture that started after a module's: the variables keep naming its cell
            later[0]._variables = self._variables  # noqa: SLF001 -- same class
            return
        _set_variables(self._variables)
        _closed[self.hosts] = self._variables

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


def _set_variables(variables: dict[str, str | None]) -> None:
    for name, value in variables.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value


def forget_closed_cells() -> None:
    """Remove a stopped cell from the environment. A `monkeypatch` that outlives the fixture puts its address back."""
    _set_variables(_closed.get(os.environ.get("SYNOD_CELL", ""), {}))
    _closed.clear()


@contextlib.contextmanager
def faults_undone() -> Iterator[None]:
    """Undo the cuts and the moves of the clock that one test causes in the cells that outlive it."""
    with contextlib.ExitStack() as stack:
        for cell in _open:
            stack.enter_context(cell.clock.restored())
            stack.callback(cell.local.end_cuts)
        yield


def _session_of(client: object) -> int:
    """Return the id of a client's session.

    Raises:
        BadArguments: it is no client.
        UserError: it has no session.
    """
    inner = client
    while not isinstance(inner, Cell) and hasattr(inner, "cell"):
        inner = inner.cell
    if isinstance(inner, Cell):
        session_id = inner.session_id
    elif hasattr(inner, "client_id"):  # of kazoo
        # `client_id` is None while kazoo is not connected, though its session is still alive.
        session_id = int((inner.client_id or (getattr(inner, "_session_id", 0),))[0] or 0)
    else:
        raise BadArguments(f"`client` is a client of synod or kazoo, not {client!r}; nothing was done")
    if not session_id:
        raise UserError("this client has no session; nothing was done: start it first")
    return session_id
