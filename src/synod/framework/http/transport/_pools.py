"""Connection pools for httpx2 and httpx: one for each instance, so that a hung instance cannot starve the others.

`make_transport` creates the transport for either library. A pool is opened for the first request to an instance, and closed
when it is idle. If the instance has a host name instead of an IP address, the pool is also replaced after some time, so that
the name is resolved again.

The number of connections is limited here and not by the libraries. With httpcore, a caller that gives up before its connection
is open may leave an entry that counts as used until the pool is closed [httpcore 1.0.9, issue 1093].

Start with `ConnectionPools.handle_async_request`.
"""

import asyncio
import contextlib
import os
import ssl
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from functools import cache
from http.cookiejar import CookieJar, DefaultCookiePolicy
from types import ModuleType, TracebackType
from typing import Any, Final, Self

from synod.base import UserError, is_ip_address
from synod.framework.picking import CONNECTIONS_MAX

from ._outcomes import IDLE_S, RequestProgress

NAME_S: Final = 10.0
"""How long the connections to a host name are used. After that the name may point to another machine: resolvers cache names
that change for 5 to 60 s [CoreDNS answers with 5 to 30 s]."""

LOCATION: Final = "synod_location"
"""The extension of a response that has the location of its redirect."""

ABANDONED: Final = "synod_abandoned"
"""The extension of a request that stays connected after its caller has stopped waiting: a future that is done from then on."""

ABANDONED_MAX: Final = 400
"""Number of such requests that leave their slots to other requests. More could use up the process's file descriptors."""

GIVEN_UP_MAX: Final = 1_000
"""Number of canceled requests after which a pool is replaced, because their entries slow it down."""

type _Origin = tuple[str, str, int | None]


class ConnectionPools:
    """A transport with a pool of connections for each instance.

    Args:
        http: `httpx2` or `httpx`.
    """

    def __init__(self, http: Any) -> None:  # noqa: ANN401 -- httpx's type or httpx2's
        self._http = http
        self._tls: ssl.SSLContext | None = None  # shared, because making one reads all CA certificates
        self._pools: dict[_Origin, _Pool] = {}
        self._replaced: set[_Pool] = set()  # closed after their last request
        self._look_at = 0.0
        self._without_slot: set[asyncio.Future[None]] = set()  # abandoned requests that are still connected

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None = None,
        exc_value: BaseException | None = None,
        traceback: TracebackType | None = None,
    ) -> None:
        await self.aclose()

    async def handle_async_request(self, request: Any) -> Any:  # noqa: ANN401 -- httpx's type or httpx2's
        """Send a request over a connection to its instance.

        A server may close a kept connection at the moment when the next request is sent. If that request may be repeated,
        it is sent once more over a new connection.
        """
        now = time.monotonic()
        if now >= self._look_at:
            self._look_at = now + IDLE_S
            await self._replace(*[origin for origin, pool in self._pools.items() if pool.is_over(now)])
        url = request.url
        origin = (url.scheme, url.host, url.port)
        progress = request.extensions.get("trace")
        try:
            return await self._send(origin, request)
        except Exception as failure:
            if not (isinstance(progress, RequestProgress) and progress.may_repeat(failure)):
                raise
        await self._replace(origin)  # its other connections are as old
        return await self._send(origin, request)

    async def aclose(self) -> None:
        """Close every connection."""
        pools = {*self._pools.values(), *self._replaced}
        self._pools.clear()
        self._replaced.clear()
        for pool in pools:
            await pool.transport.aclose()

    async def _send(self, origin: _Origin, request: Any) -> Any:  # noqa: ANN401 -- httpx's type or httpx2's
        pool = self._pools.get(origin)
        if pool is None:
            pool = self._pools[origin] = _Pool(self._make(origin[0]), is_named=not is_ip_address(origin[1]))
        pool.in_flight += 1
        has_slot = False
        abandoned = request.extensions.get(ABANDONED)

        def free_slot(abandoned: asyncio.Future[None]) -> None:
            nonlocal has_slot
            if has_slot and len(self._without_slot) < ABANDONED_MAX:
                has_slot = False
                pool.slots.release()
                self._without_slot.add(abandoned)

        async def ended() -> None:
            nonlocal has_slot
            if has_slot:
                has_slot = False
                pool.slots.release()
            elif abandoned in self._without_slot:
                self._without_slot.remove(abandoned)
            pool.in_flight -= 1
            pool.used_at = time.monotonic()
            if pool in self._replaced:
                await self._close_unused(pool)

        try:
            await self._wait_for_slot(pool, request)
            has_slot = True
            if abandoned is not None:
                abandoned.add_done_callback(free_slot)
            sending = pool.transport.handle_async_request(request)
            response = await (_cancelled_once(sending) if self._http.__name__ == "httpx" else sending)
        except BaseException as failure:
            pool.given_up += (has_slot or abandoned in self._without_slot) and isinstance(
                failure, asyncio.CancelledError
            )
            await ended()
            raise
        response.stream = _stream_class(self._http)(response.stream, ended, response.extensions.get("network_stream"))
        return response

    async def _wait_for_slot(self, pool: _Pool, request: Any) -> None:  # noqa: ANN401 -- httpx's type or httpx2's
        """Wait until a connection is free, up to the request's `pool` timeout."""
        if not pool.slots.locked():
            await pool.slots.acquire()  # does not block
            return
        seconds = request.extensions.get("timeout", {}).get("pool")
        try:
            async with asyncio.timeout(seconds):
                await pool.slots.acquire()
        except TimeoutError:
            why = f"all connections to {request.url.host} were in use for {seconds:g} s"
            raise self._http.PoolTimeout(why, request=request) from None

    async def _replace(self, *origins: _Origin) -> None:
        """Use a new pool from now on. Running requests finish over the old one."""
        pools = [pool for origin in origins if (pool := self._pools.pop(origin, None)) is not None]
        self._replaced.update(pools)
        for pool in pools:
            await self._close_unused(pool)

    async def _close_unused(self, pool: _Pool) -> None:
        if not pool.in_flight:
            self._replaced.discard(pool)
            await pool.transport.aclose()

    def _make(self, scheme: str) -> Any:  # noqa: ANN401 -- httpx's type or httpx2's
        limits = self._http.Limits(max_connections=None, max_keepalive_connections=None, keepalive_expiry=IDLE_S)
        verify = self._context() if scheme == "https" else False  # plain HTTP has nothing to verify
        return self._http.AsyncHTTPTransport(verify=verify, limits=limits)

    def _context(self) -> ssl.SSLContext:
        """The TLS context that verifies the instances' certificates.

        Raises:
            UserError: the CA certificates cannot be read; nothing was sent.
        """
        if self._tls is None:
            try:
                self._tls = self._http.create_ssl_context()
            except OSError as failure:
                named = [
                    f"{name}={os.environ[name]}" for name in ("SSL_CERT_FILE", "SSL_CERT_DIR") if name in os.environ
                ]
                raise UserError(
                    f"the CA certificates cannot be read ({failure}). Nothing was sent. Correct or unset "
                    f"{' and '.join(named) or 'the variables that name them'}"
                ) from failure
        return self._tls


class _Pool:
    """The connections to one instance.

    Args:
        transport: the library's transport for these connections.
        is_named: whether the instance has a host name instead of an IP address.
    """

    __slots__ = ("_is_named", "_made_at", "given_up", "in_flight", "slots", "transport", "used_at")

    def __init__(self, transport: Any, *, is_named: bool) -> None:  # noqa: ANN401 -- httpx's type or httpx2's
        self.transport = transport
        self.slots = asyncio.Semaphore(CONNECTIONS_MAX)
        self.in_flight = 0  # including requests that wait for a connection
        self.given_up = 0
        self.used_at = self._made_at = time.monotonic()
        self._is_named = is_named

    def is_over(self, now: float) -> bool:
        """Whether the next request needs a new pool."""
        is_unused = not self.in_flight and now - self.used_at >= IDLE_S
        return is_unused or self.given_up >= GIVEN_UP_MAX or (self._is_named and now - self._made_at >= NAME_S)


_closing: Final[set[asyncio.Task[None]]] = set()
"""Tasks that close a connection."""


def _close_soon(work: Coroutine[Any, Any, None]) -> None:
    task = asyncio.get_running_loop().create_task(work)
    _closing.add(task)
    task.add_done_callback(_closing.discard)


async def _cancelled_once(sending: Coroutine[Any, Any, Any]) -> Any:  # noqa: ANN401 -- httpx's type
    """Send a request in a task of its own, and let that end in the background if the caller is cancelled.

    When a request is cancelled, httpcore closes its connection. A second cancellation would interrupt that and leave the
    socket open [httpx 0.28.1, issue 3782].
    """
    task = asyncio.get_running_loop().create_task(sending)

    async def end() -> None:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError, Exception):
            await (await task).aclose()  # the response came at the same moment

    try:
        return await asyncio.shield(task)
    except asyncio.CancelledError:
        _close_soon(end())
        raise


@cache
def _stream_class(http: ModuleType) -> Any:  # noqa: ANN401 - a class made for either library
    base: Any = http.AsyncByteStream

    class PooledStream(base):  # type: ignore[misc]  # the base is a value
        """A response's body. Closing it ends the request."""

        def __init__(self, inner: Any, ended: Callable[[], Awaitable[None]], network: Any) -> None:  # noqa: ANN401 -- httpx's types or httpx2's
            self._inner = inner
            self._ended: Callable[[], Awaitable[None]] | None = ended
            self._network = network  # None once the body was read, as the connection then serves other requests

        async def __aiter__(self) -> AsyncIterator[bytes]:
            try:
                async for part in self._inner:
                    yield part
            except BaseException:  # as the libraries do: a caller that fails or stops reading need not close
                _close_soon(self.aclose())
                raise
            self._network = None

        async def aclose(self) -> None:
            ended, self._ended = self._ended, None
            if self._network is not None and ended is not None:
                _close_soon(self._network.aclose())  # see `_cancelled_once`
            try:
                await self._inner.aclose()
            finally:
                if ended is not None:
                    await ended()

    return PooledStream


def make_transport(http: Any) -> Any:  # noqa: ANN401 -- httpx's type or httpx2's
    """A transport of the library's kind, for connections within the cluster."""
    return ConnectionPools(http)


def make_client(http: Any, transport: Any = None) -> Any:  # noqa: ANN401 -- httpx's type or httpx2's
    """An HTTP client that many callers share: without proxies, cookies, redirects or default timeouts.

    The location of a redirect is in `response.extensions[LOCATION]`, and not in the headers.
    """
    no_cookies = CookieJar(DefaultCookiePolicy(allowed_domains=()))
    return http.AsyncClient(
        transport=transport or make_transport(http),
        cookies=no_cookies,
        timeout=None,
        trust_env=False,
        event_hooks={"response": [_hide_location]},
    )


async def _hide_location(response: Any) -> None:  # noqa: ANN401 -- httpx's type or httpx2's
    """Keep the library from parsing the location of a redirect: if it is no URL, httpx raises, and the response is lost."""
    if response.has_redirect_location:
        response.extensions[LOCATION] = response.headers.pop("location")
