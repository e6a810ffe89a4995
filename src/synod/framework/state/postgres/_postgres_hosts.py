"""Finds the primary among the hosts of a URL, and follows it to another host.

A primary that has lost power resets no connection, and one that was replaced may still accept statements. So a failover is not
detected on the old primary: each other host is asked, on a connection of its own, whether it has become writable.

    another host is writable, and             statements go to
    ----------------------------------------  -------------------------------------------------------------------
    has a later timeline, so it was promoted  that host. The earlier timeline is not used again
    has an earlier timeline                   the current host, even while that is down
    has the same timeline                     the current host while it responds: these are two routes to one server
    belongs to another cluster                the first writable host of the URL, as with libpq
"""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextvars import Context
from dataclasses import dataclass
from typing import Any, Final

from ._postgres_connections import is_full, reason_of
from ._postgres_url import Address

_log = logging.getLogger("synod.state")

POLL_S: Final = 0.5
"""Time between two checks of a host. At the start, it is also how long a writable host waits for the others."""

_SILENT_S: Final = 1.5
"""Time after which a connected host counts as down."""

_IS_WRITABLE: Final = "SELECT 1 WHERE current_setting('transaction_read_only') = 'off'"
_TIMELINE: Final = "SELECT system_identifier, left(pg_walfile_name(pg_current_wal_lsn()), 8) FROM pg_control_system()"


class NoPrimary(Exception):
    """No host accepts writes. The message has the reason for each."""


class ReadOnly(Exception):
    """A host accepts no writes."""


async def accepts_writes(connection: Any) -> bool:  # noqa: ANN401 -- asyncpg has no annotations
    """Ask the server itself. The driver would trust the greeting, which PgBouncer still repeats after a promotion."""
    status: str = await connection.execute(_IS_WRITABLE)
    return status == "SELECT 1"


@dataclass(eq=False)
class _Host:
    """What a host has last shown. `cluster` and `timeline` are from when it was writable."""

    address: Address
    is_writable: bool = False
    error: Exception | None = None
    cluster: int = 0
    timeline: str = ""

    def __str__(self) -> str:
        return f"{self.address.host}:{self.address.port}"


class Hosts:
    """The hosts of one URL.

    Args:
        addresses: in the order of the URL.
        connect: opens a connection to a host, writable or not, within a time limit.
        on_failover: is called when the connections to the previous primary must no longer be used.
    """

    def __init__(
        self,
        addresses: Sequence[Address],
        connect: Callable[[Address], Awaitable[Any]],
        on_failover: Callable[[], None],
    ) -> None:
        self._hosts = [*map(_Host, addresses)]
        self._connect, self._on_failover = connect, on_failover
        self._current: _Host | None = None
        self._tasks: list[asyncio.Task[None]] = []
        self._has_news = asyncio.Event()
        self._is_closed = False

    def close(self) -> None:
        """Stop checking the hosts."""
        self._is_closed = True
        for task in self._tasks:
            task.cancel()

    async def primary(self) -> Address:
        """Return the host to connect to. Raise `failure` if every host has been tried, and none is writable."""
        if self._current is None and not self._is_closed:
            create = asyncio.get_running_loop().create_task
            self._tasks = self._tasks or [create(self._watch(host), context=Context()) for host in self._hosts]
            await self._until(lambda: bool(self._candidates()) or self._has_tried_all())
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(POLL_S):
                    await self._until(self._has_tried_all)
            self._current = next(iter(self._candidates()), None)
        if self._current is None:
            raise self.failure()
        return self._current.address

    @property
    def has_primary(self) -> bool:
        """Whether a primary has ever been found."""
        return self._current is not None

    def failure(self) -> Exception:
        """Return why there is no primary. A server's own refusal, such as that of a password, comes first."""
        for host in self._hosts:
            if host.error and (
                isinstance(host.error, ValueError)
                or getattr(host.error, "sqlstate", "").startswith(("28", "3D", "42", "53"))
            ):
                return host.error
        reasons = (f"{host}: {reason_of(host.error or TimeoutError())}" for host in self._hosts)
        return NoPrimary(f"no host is a primary ({'; '.join(reasons)})")

    async def _until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            self._has_news.clear()
            await self._has_news.wait()

    def _has_tried_all(self) -> bool:
        return all(host.is_writable or host.error for host in self._hosts)

    def _candidates(self) -> list[_Host]:
        return [
            host
            for host in self._hosts
            if host.is_writable
            and not any(other.cluster == host.cluster and other.timeline > host.timeline for other in self._hosts)
        ]

    async def _watch(self, host: _Host) -> None:
        while True:
            try:
                if self._is_in_question(host):
                    await self._poll(host)
            except Exception as error:  # noqa: BLE001 -- a broken connection also shows as the driver's internal errors
                host.is_writable, host.error = host.is_writable and is_full(error), error
                self._choose()
            await asyncio.sleep(POLL_S)

    def _is_in_question(self, host: _Host) -> bool:
        """A primary without a rival is not checked, which saves one of its connections."""
        return host is not self._current or any(other is not host for other in self._candidates())

    async def _poll(self, host: _Host) -> None:
        connection, has_timeline = await self._connect(host.address), False
        try:
            while self._is_in_question(host):
                async with asyncio.timeout(_SILENT_S):
                    is_writable = await accepts_writes(connection)
                    if is_writable and not has_timeline:
                        host.cluster, host.timeline = await _timeline_of(connection)
                host.is_writable = has_timeline = is_writable
                host.error = None if is_writable else ReadOnly("read-only")
                self._choose()
                await asyncio.sleep(POLL_S)
        finally:
            connection.terminate()

    def _choose(self) -> None:
        self._has_news.set()
        old, candidates = self._current, self._candidates()
        if old is not None and candidates and not (old in candidates and old.cluster == candidates[0].cluster):
            self._current = candidates[0]
            _log.warning("PostgreSQL has failed over from %s to %s", old, self._current)
            self._on_failover()


async def _timeline_of(connection: Any) -> tuple[int, str]:  # noqa: ANN401 -- asyncpg has no annotations
    try:
        [[cluster, timeline]] = await connection.fetch(_TIMELINE)
    except Exception as error:
        if not getattr(error, "sqlstate", "").startswith(("0A", "42", "55")):
            raise
        return 0, ""  # a hosted service may withhold these functions
    return cluster, timeline
