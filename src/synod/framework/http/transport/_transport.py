"""An HTTP client transport for httpx2 and httpx that finds instances by the name of their service.

    transport = synod.Transport(cell)
    async with httpx2.AsyncClient(mounts={"synod://": transport}) as client:
        response = await client.get("synod://orders/42")

The two libraries have the same interface but different types, so the transport must know which one it serves.
Start with `Transport.handle_async_request`.
"""

import asyncio
import contextlib
import importlib
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import cache
from http import HTTPStatus
from types import ModuleType, TracebackType
from typing import TYPE_CHECKING, Any, Final, NoReturn, Self

from synod.base import Micros, SynodError, UserError, hook
from synod.client import Cell
from synod.client._internal import ForkGuard, waiting
from synod.framework.balance import Balancer, NoEndpoint, Outcome, Pick
from synod.framework.http.asgi import APPLIED_HEADER, LOAD_HEADER, SAFE_METHODS, Effects
from synod.framework.picking import (
    CONNECT_SOON_S,
    Attempts,
    PolicyChoice,
    now_micros,
    outcome_of_status,
)
from synod.framework.runs import current_gate, run_if_any

from ._balancers import ServiceBalancers, key_bytes
from ._load import parse_report
from ._outcomes import LIBRARIES, RequestProgress, classify_failure, http_module
from ._owned_service import OwnedServices
from ._pools import make_transport
from ._tracing import EXTENSION, failed_attempt, observed

if TYPE_CHECKING:
    import httpx
    import httpx2

    class _Base(httpx2.AsyncBaseTransport, httpx.AsyncBaseTransport):  # type: ignore[misc]  # their methods differ in types
        """For type checkers: a transport of both libraries."""
else:
    _Base = object  # both libraries take any object with these methods; for others see `Transport.__new__`


LOCATIONS: Final = ("location", "content-location")
"""Headers of a response that contain a URL [Apache's ProxyPassReverse]."""

ORIGINS_MAX: Final = 1_000  # parsed addresses in the cache, which must not grow for months as instances come and go


class Transport(_Base):
    """A transport for `httpx2.AsyncClient` and `httpx.AsyncClient` that adds service discovery and load balancing.

    The host in each URL is the name of a service, in any letter case. The transport sends the request to one of the
    service's instances, chosen by the policy. A write to a `synod.Service` goes to the instance that owns its key.

    A request is retried on another instance only if that is safe: the request was not sent, it is a read, or the instance
    has responded with 503 and `synod-applied: no`. Errors are those of the HTTP library, and `ConnectError` means that
    nothing was sent, unless your client follows redirects.
    The client's timeouts apply to each attempt. To limit all attempts together, put `asyncio.timeout` around the call.

    If the service has `fenced=True`, the transport adds an `Idempotency-Key` to each keyed write, and retries it if the
    connection breaks. It does neither if the body is a stream or is larger than 1 MiB.

    If the service has tables or `atomic=True`, the transport also retries any such write that has your own
    `Idempotency-Key`. It does not if the service has keys without `fenced=True`, uses `busy="share"`, or has no table but
    Django's sessions. A write may be what crashes its instance, so it is
    lost at most three times, and its third attempt never goes to the last instance. A write that times out is not retried.

    You can pass two options for each request, as `extensions={"synod": {...}}`. `"read": True` marks a POST as safe to
    retry, and `"key"` sets the key for the `rendezvous` policy. In the response, `extensions["synod"]` contains the
    instance's name (`endpoint`), its `address`, the `reason` for choosing it, and the number of `attempts`.

    A request counts as in flight until its response is closed. If an instance's address has a path, that path is
    prepended to the request's path. Redirects within the service are rewritten to the service's URL.

    Each instance has a separate pool of up to 100 connections. Proxy settings such as `HTTP_PROXY` are ignored. To add
    retries or caching, wrap this transport in another, such as that of `httpx-retries`, and retry only idempotent
    writes. A transport that was started before a fork rejects calls in the child.

    Args:
        cell: A started client of the cell.
        service: Send all requests to this service, whatever the host in the URL is.
        policy: The load balancing policy: a name from `synod.balance.POLICY_NAMES`, or a function that returns a
            `synod.balance.Rule`. The default is round robin.
        http: The HTTP library, the module `httpx2` or `httpx`. By default, the library of the first request.
        inner: A transport of that library to send the requests with. It is closed together with this transport.
        seed: A seed for the policy's random choices, for repeatable tests.

    Raises:
        UserError: The policy does not exist, or `cell` is a `BlockingCell`.

    Example:
        ```python
        transport = synod.Transport(cell, policy="least_in_flight")
        async with httpx2.AsyncClient(mounts={"synod://": transport}) as client:
            response = await client.get("synod://orders/42")
        ```
    """

    def __new__(cls, *_args: object, **_options: object) -> Self:
        """Make an instance of the libraries' own class too, as wrappers such as httpx-retries ask for it."""
        for name in sys.lazy_modules.intersection(LIBRARIES):  # a class cannot get that base later
            with contextlib.suppress(ModuleNotFoundError):
                importlib.import_module(name)
        loaded = [library for name in LIBRARIES if (library := sys.modules.get(name)) is not None]
        bases = dict.fromkeys(library.AsyncBaseTransport for library in loaded)  # one may be an alias of the other
        kind: Any = cls
        made: Self = object.__new__(_kind(kind, *bases))
        return made

    def __init__(
        self,
        cell: Cell,
        *,
        service: str | None = None,
        policy: PolicyChoice = "round_robin",
        http: ModuleType | None = None,
        inner: Any = None,  # noqa: ANN401 - of either library
        seed: int | None = None,
    ) -> None:
        self._http: Any = http or http_module()
        self._is_library_open = http is None  # until the first request
        self._has_own_inner = inner is None
        self._service = service
        self._cell = cell
        self._router = ServiceBalancers(cell, policy, seed=seed)
        self._owned = OwnedServices(cell, policy, seed=seed)
        self._inner = make_transport(self._http) if inner is None else inner
        self._is_traced = inner is None or isinstance(inner, self._http.AsyncHTTPTransport)
        self._origins: dict[str, tuple[Any, bytes]] = {}
        self._fork_guard: ForkGuard | None = (
            None  # the process of the first request: connections cannot be shared after a fork
        )

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None = None,
        exc_value: BaseException | None = None,
        traceback: TracebackType | None = None,
    ) -> None:
        await self.aclose()

    def __enter__(self) -> NoReturn:
        """See `handle_request`; a client for threads calls this first in a `with` block."""
        self.handle_request(None)

    def __exit__(self, *_: object) -> None:
        """Never called. Without it, `ExitStack` would raise its own error before `__enter__` can explain."""

    def handle_request(self, _request: object) -> NoReturn:
        """Refuse a client for threads.

        Raises:
            UserError: always; nothing was sent.
        """
        raise UserError(
            "Transport needs an AsyncClient, but this HTTP client is synchronous. In sync code, use DistributedSystem."
        )

    async def aclose(self) -> None:
        """Close all connections and stop watching services. Closing the HTTP client calls this.

        In a forked child, this does nothing.
        """
        if self._fork_guard is not None and self._fork_guard.is_forked_child:
            return
        await waiting.shielded(self._close())

    async def _close(self) -> None:
        await self._router.close()
        await self._owned.close()
        await self._inner.aclose()

    async def balancer(self, service: str) -> Balancer:
        """Return the balancer for a service, for example to read its `statistics()`.

        Args:
            service: The name of the service.

        Returns:
            The balancer that this transport uses for the service.

        Raises:
            Unavailable: The service had to be looked up, and the cell could not be reached.
        """
        self._check_caller()
        owned = await self._owned.find(service) if self._has_own_inner else None
        if owned is not None:
            return owned.balancer
        return self._router.known(service) or await self._router.balancer(service)

    async def handle_async_request(self, request: Any) -> Any:  # noqa: ANN401 - of either library
        """Pick an instance and send the request; if that fails and a retry is safe, pick another one."""
        self._check_caller()
        self._check_library(request)
        if (gate := current_gate()) is not None:
            await gate.confirm()
        service = self._service or request.url.host
        if refusal := self._cell.refusal:  # its user has lost its access, but it still has its last list of instances
            await asyncio.sleep(0)  # a retry loop must not keep the client from reading its token's file
            raise self._http.ConnectError(
                f"nothing was sent to {service}: this client has no session, because {refusal}. Give the program a "
                "valid token.",
                request=request,
            )
        if hook.sink is None:
            return await self._send(service, request)
        return await observed(service, request, self._send(service, request))

    async def _send(self, service: str, request: Any) -> Any:  # noqa: ANN401 - of either library
        options = request.extensions.get(EXTENSION) or {}
        is_read = options.get("read", request.method in SAFE_METHODS)
        if not is_read and (run := run_if_any()) is not None:
            run.note_sent_write()
            if (guard := (run.root or run).write_guard) is not None:
                try:
                    await guard()
                except SynodError as failure:
                    raise self._http.ConnectError(
                        f"nothing was sent to {service}: {failure}", request=request
                    ) from failure
        if not is_read:
            Effects.current().note()
        if self._has_own_inner and not self._owned.is_known(service):
            has_instances = self._router.known(service) is not None  # which serve while the cell is down
            if not (has_instances and self._owned.finds_again(service)):
                await self._look_up(service, request, self._owned.find)
        owned = self._owned.get(service)
        balancer = None if owned is not None else self._router.known(service)
        if owned is None and balancer is None:
            balancer = await self._look_up(service, request, self._router.balancer)
            if self._router.known(service) is None:
                owned = self._owned.get_empty(service)  # which waits for the next instance
        key = None if options.get("key") is None else key_bytes(options["key"])
        if owned is not None:
            began = now_micros()
            response, pick, attempts = await owned.send(self._http, request, is_read=is_read, affinity=key)
            return self._finish_response(request, response, pick, began, attempts=attempts, is_chosen=is_read)
        assert balancer is not None
        return await self._send_balanced(service, request, balancer, key, is_read=is_read)

    async def _send_balanced(
        self,
        service: str,
        request: Any,  # noqa: ANN401 - of either library
        balancer: Balancer,
        key: bytes | None,
        *,
        is_read: bool,
    ) -> Any:  # noqa: ANN401 - of either library
        """Send a request to a registered instance, and retry at other instances as long as that is safe."""
        can_resend = isinstance(request.stream, self._http.ByteStream)
        is_repeatable = is_read and can_resend
        attempts = Attempts()
        refusal = None  # the response of a full instance
        count = 0
        while True:
            try:
                pick = balancer.pick(now_micros(), key, attempts.tried)
            except NoEndpoint as none:
                if refusal is not None:
                    refusal.extensions[EXTENSION]["attempts"] = count
                    return refusal
                if attempts.failure is not None:
                    raise attempts.failure from none
                raise self._http.ConnectError(f"{service}: {none}", request=request) from none
            attempts.tried.add(pick.endpoint.name)
            count += 1
            began = now_micros()
            progress = RequestProgress(
                is_traced=self._is_traced, is_repeatable=is_repeatable, also=request.extensions.get("trace")
            )
            try:
                response = await self._inner.handle_async_request(self._addressed(request, pick, progress, attempts))
            except BaseException as failure:
                is_unknown, outcome = classify_failure(failure, progress)
                pick.done(attempts.record_loss(outcome) if is_unknown else outcome, now_micros())
                if outcome is Outcome.UNRELATED or not isinstance(failure, Exception):
                    raise
                failed_attempt(pick.endpoint.name, failure)
                if is_unknown and (not is_repeatable or attempts.is_exhausted):
                    raise
                attempts.failure = failure
            else:
                response = self._finish_response(request, response, pick, began, attempts=count)
                if not (_is_full(response) and can_resend):
                    return response
                refusal = await self._detached(response)
                attempts.record_full(balancer.unfit_for_overflow())

    async def _detached(self, response: Any) -> Any:  # noqa: ANN401 - of either library
        """Move a response's body into memory. That frees its connection, and the caller can still read it in any way."""
        if not response.is_closed:
            async with contextlib.aclosing(response.stream) as stream:
                response.stream = self._http.ByteStream(b"".join([part async for part in stream]))
        return response

    def _check_caller(self) -> None:
        if self._fork_guard is None:
            self._fork_guard = ForkGuard("this transport")
        self._fork_guard.check()
        self._cell.check_owner()  # the connections belong to the event loop of the client as well

    def _check_library(self, request: Any) -> None:  # noqa: ANN401 - of either library
        """Serve the library of the first request, unless the constructor was given one.

        Raises:
            UserError: the request comes from the library that this transport does not serve; nothing was sent.
        """
        name = type(request).__module__.partition(".")[0]
        if name != self._http.__name__ and name in LIBRARIES and self._http.__name__ in LIBRARIES:
            if not self._is_library_open:
                raise UserError(
                    f"this transport serves {self._http.__name__}, but the request comes from {name}. "
                    f"Create a separate Transport with http={name}."
                )
            self._http = sys.modules[name]
            if self._has_own_inner:
                self._inner = make_transport(self._http)
            self._is_traced = isinstance(self._inner, self._http.AsyncHTTPTransport)
        self._is_library_open = False

    async def _look_up[T](self, service: str, request: Any, find: Callable[[str], Awaitable[T]]) -> T:  # noqa: ANN401 - of either library
        seconds = request.extensions.get("timeout", {}).get("connect")
        try:
            async with asyncio.timeout(seconds):  # the lookup itself continues, for the next request
                return await find(service)
        except UserError:
            raise
        except TimeoutError as late:
            why = f"{service} could not be looked up within {seconds:g} s; nothing was sent"
            raise self._http.ConnectTimeout(why, request=request) from late
        except SynodError as failure:  # the lookup has failed: nothing was sent to any instance
            raise self._http.ConnectError(f"{service} could not be looked up: {failure}", request=request) from failure

    def _finish_response(
        self,
        request: Any,  # noqa: ANN401 - of either library
        response: Any,  # noqa: ANN401 - of either library
        pick: Pick,
        began: Micros,
        *,
        attempts: int,
        is_chosen: bool = True,
    ) -> Any:  # noqa: ANN401 - of either library
        now = now_micros()
        outcome = outcome_of_status(response.status_code, is_chosen=is_chosen)
        present = {name.lower() for name, _ in response.headers.raw}  # the library's own look-ups take longer
        report = parse_report(response.headers.get(LOAD_HEADER)) if LOAD_HEADER.encode() in present else None
        pick.heard(outcome, now, now - began, report)
        if response.is_closed:  # some inner transports return responses that are already read
            pick.done(outcome, now)
        else:
            response.stream = _stream_class(self._http)(response.stream, pick)
        for header in LOCATIONS:
            if header.encode() in present:
                response.headers[header] = self._seen_from_outside(response.headers[header], request, pick)
        response.extensions[EXTENSION] = {
            "endpoint": pick.endpoint.name,
            "address": pick.endpoint.address,
            "reason": pick.reason,
            "attempts": attempts,
        }
        return response

    def _addressed(self, request: Any, pick: Pick, progress: RequestProgress, attempts: Attempts) -> Any:  # noqa: ANN401 - of either library
        """A copy of the request with the instance's address in its URL. The Host header is unchanged."""
        origin, prefix = self._origin(pick.endpoint.address)
        url = request.url.copy_with(scheme=origin.scheme, host=origin.host, port=origin.port)
        if prefix:
            url = url.copy_with(raw_path=prefix + url.raw_path)
        extensions = {**request.extensions, "trace": progress}
        if attempts.needs_short_connect_timeout(pick):
            timeouts = request.extensions.get("timeout") or {}
            given = timeouts.get("connect")
            seconds = CONNECT_SOON_S if given is None else min(given, CONNECT_SOON_S)
            extensions["timeout"] = {**timeouts, "connect": seconds}
        return self._http.Request(
            request.method, url, headers=request.headers, stream=request.stream, extensions=extensions
        )

    def _origin(self, address: str) -> tuple[Any, bytes]:
        """The parsed address of an instance, and its path, which is the prefix of every path there."""
        known = self._origins.get(address)
        if known is None:
            if len(self._origins) >= ORIGINS_MAX:
                self._origins.clear()
            url = self._http.URL(address)
            known = self._origins[address] = (url, url.raw_path.partition(b"?")[0].rstrip(b"/"))
        return known

    def _seen_from_outside(self, location: str, request: Any, pick: Pick) -> str:  # noqa: ANN401 - of either library
        """Rewrite the URL of a response so that it points to the service, as a reverse proxy does.

        Applications put the requested host or their own address into it, and a client that knows only the service's name can
        reach neither. Or they give a path alone, which the libraries can join only to `http` URLs. A URL that points
        elsewhere is unchanged.
        """
        origin, prefix = self._origin(pick.endpoint.address)
        try:
            asked = self._http.URL(
                f"{origin.scheme}://{request.headers['host']}", raw_path=prefix + request.url.raw_path
            )
            target = asked.join(location)
            target_at = (target.host, target.port)  # httpx raises for a host name that cannot be decoded
        except self._http.InvalidURL, ValueError, KeyError:
            return location
        path = target.raw_path
        is_below = path.partition(b"?")[0] == prefix or path.startswith(prefix + b"/")
        is_service = target_at == (asked.host, asked.port)
        is_instance = target_at == (origin.host, origin.port) and is_below
        is_upgrade = (target.scheme, origin.scheme) == ("https", "http")
        if not (is_service or is_instance) or is_upgrade:
            return location
        path = b"/" + path.removeprefix(prefix if is_below else b"").removeprefix(b"/")
        return str(request.url.copy_with(raw_path=path, fragment=target.fragment or None))


def _is_full(response: Any) -> bool:  # noqa: ANN401 - of either library
    """Whether an instance says that it cannot take the request now, and has applied nothing."""
    if response.status_code != HTTPStatus.SERVICE_UNAVAILABLE:
        return False
    return bool(response.headers.get(APPLIED_HEADER.decode()) == "no")


@cache
def _kind(transport: Any, *bases: Any) -> Any:  # noqa: ANN401 - classes
    return type(transport.__name__, (transport, *bases), {"__module__": transport.__module__})


_UNDER_WAY: Final = RequestProgress(is_traced=False)


@cache
def _stream_class(http: ModuleType) -> Any:  # noqa: ANN401 - a class made for either library
    base: Any = http.AsyncByteStream

    class PickedStream(base):  # type: ignore[misc]  # the base is a value
        """A response's body. Closing it ends the pick."""

        def __init__(self, inner: Any, pick: Pick) -> None:  # noqa: ANN401 - of either library
            self._inner = inner
            self._pick = pick

        async def __aiter__(self) -> AsyncIterator[bytes]:
            try:
                async for part in self._inner:
                    yield part
            except GeneratorExit:  # the caller reads no more
                self._pick.done(Outcome.SUCCESS, now_micros())
                raise
            except (Exception, asyncio.CancelledError) as failure:
                self._pick.done(classify_failure(failure, _UNDER_WAY)[1], now_micros())
                raise

        async def aclose(self) -> None:
            try:
                await self._inner.aclose()
            finally:
                self._pick.done(Outcome.SUCCESS, now_micros())

    return PickedStream
