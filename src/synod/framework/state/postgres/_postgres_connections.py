"""The open connections of one pool, and the statements that wait for one.

A statement takes whichever comes first, a connection that another statement has returned or a new one. Connections are opened
one at a time, so a short burst opens few. If no more can be opened, statements share those that are open.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from contextvars import Context
from typing import Any, Final

from synod.runtime.background import reported

SPARE_S: Final = 5.0
"""How long an unused connection stays open, unless it is the last."""

_RETRY_S: Final = 0.1
_RETRY_SPARE_S: Final = 1.0
"""Pauses after a refused connection, for a pool that has no connection and for one that has some."""


class NearlyFull(Exception):
    """The server's last connections are left to processes that have none."""


def is_full(error: Exception | None) -> bool:
    """Return whether a server or a pooler has no connection to spare."""
    return isinstance(error, NearlyFull) or getattr(error, "sqlstate", "") == "53300" or "max_client_conn" in str(error)


def reason_of(error: Exception) -> str:
    """Return an error of the driver in one line."""
    return "timeout" if isinstance(error, TimeoutError) else str(error).partition("\n")[0] or type(error).__name__


class Connections:
    """Lends connections.

    Args:
        connect: opens a connection within a time limit, given how many are open.
        limit: of the open connections.

    Attributes:
        losses: how many times a connection has ended unexpectedly, so that the next one may reach another server.
        obstacle: why the latest attempt to connect has failed, or None if it has succeeded.
        spare_s: see `SPARE_S`.
    """

    def __init__(self, connect: Callable[[int], Awaitable[Any]], limit: int) -> None:
        self.losses = 0
        self.obstacle: Exception | None = None
        self.spare_s = SPARE_S
        self._connect, self._limit = connect, limit
        self._idle: list[tuple[Any, float]] = []
        self._busy: set[Any] = set()
        self._waiters: OrderedDict[asyncio.Future[Any], None] = OrderedDict()
        self._opener: asyncio.Task[None] | None = None
        self._sweep: asyncio.TimerHandle | None = None
        self._is_closed = False

    async def take(self) -> Any:  # noqa: ANN401 -- asyncpg has no annotations
        """Return a connection, which the caller must `give_back`. Without an open one, raise the error of `connect`."""
        while True:
            connection = self._idle.pop()[0] if self._idle else await self._wait()
            if not connection.is_closed():
                self._busy.add(connection)
                return connection
            self.losses += 1
            self.give_back(connection)

    def give_back(self, connection: Any) -> None:  # noqa: ANN401 -- asyncpg has no types
        """Take back a connection, which may have been terminated."""
        self._busy.discard(connection)
        if connection.is_closed():
            self._grow()
        elif (waiter := self._next_waiter()) is not None:
            self._busy.add(connection)
            waiter.set_result(connection)
        elif self._is_closed:
            connection.terminate()
        else:
            self._idle.append((connection, asyncio.get_running_loop().time()))
            if self._sweep is None:
                self._close_spares()

    def drop_idle(self) -> None:
        """Close the idle connections, because one has broken. After a restart or a failover, they all have."""
        self.losses += 1
        while self._idle:
            self._idle.pop()[0].terminate()

    def drop_all(self) -> None:
        """Also fail the statements in flight, and begin any attempt to connect anew."""
        self.drop_idle()
        for connection in self._busy:
            connection.terminate()
        if self._opener is not None:
            self._opener.cancel()
        self._opener = None
        self._grow()

    def close(self) -> None:
        """Close the idle connections now, and the others when they are given back."""
        self._is_closed = True
        self.drop_idle()
        if self._opener is not None and not self._waiters:
            self._opener.cancel()
            self._opener = None

    async def _wait(self) -> Any:  # noqa: ANN401 -- asyncpg has no types
        waiter = asyncio.get_running_loop().create_future()
        self._waiters[waiter] = None
        self._grow()
        try:
            return await waiter
        except asyncio.CancelledError:
            self._waiters.pop(waiter, None)
            if waiter.done() and not waiter.cancelled() and waiter.exception() is None:
                self.give_back(waiter.result())
            raise

    def _next_waiter(self) -> asyncio.Future[Any] | None:
        while self._waiters:
            if not (waiter := self._waiters.popitem(last=False)[0]).done():
                return waiter
        return None

    def _grow(self) -> None:
        if self._waiters and (self._opener is None or self._opener.done()):
            opener = asyncio.get_running_loop().create_task(self._open_for_waiters(), context=Context())
            self._opener = reported("the opening of connections to PostgreSQL", opener)

    async def _open_for_waiters(self) -> None:
        while self._waiters and len(self._busy) < self._limit:
            try:
                connection = await self._connect(len(self._busy))
            except Exception as error:  # noqa: BLE001 -- the waiters report it
                self.obstacle = error
                if self._busy or self._idle or is_full(error):
                    await asyncio.sleep(_RETRY_SPARE_S if self._busy else _RETRY_S)
                else:
                    while (waiter := self._next_waiter()) is not None:
                        waiter.set_exception(error)
            else:
                self.obstacle = None
                self.give_back(connection)

    def _close_spares(self) -> None:
        loop, self._sweep = asyncio.get_running_loop(), None
        while len(self._idle) > 1 and self._idle[0][1] + self.spare_s <= loop.time():
            self._idle.pop(0)[0].terminate()
        if len(self._idle) > 1:
            self._sweep = loop.call_at(self._idle[0][1] + self.spare_s, self._close_spares, context=Context())
