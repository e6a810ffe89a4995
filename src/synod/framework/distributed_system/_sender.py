"""Sends the requests of a `DistributedSystem` to instances over HTTP.

`transport._outcomes` defines what a response or an exception means. Redirects are followed if they stay within the
instance:

    301 307 308      nothing was applied: a read or a write is resent to the new location
    302              the same for a read, and for a write if the locations differ only in a trailing slash
    any other 302    a write may have been applied: some applications redirect after their work, others before it
    301 to a POST    may have been applied too, as may a 301 back to a location that already received the write
    303              a write was applied, and its result is read from the new location

A write under a lock outlasts a caller that stops waiting: see `LockedWrite`.

Start with `HttpSender.send`, then `_HttpCall.follow`.
"""

import asyncio
import json
import re
from collections.abc import Callable
from functools import partial
from types import ModuleType
from typing import Any, Final
from urllib.parse import quote_from_bytes, unquote

from synod.base import BadArguments, SynodError, UserError
from synod.framework._limits import ATTEMPTS_MAX
from synod.framework.balance import LoadReport, Outcome
from synod.framework.conversion import unwrap_proxy
from synod.framework.http.asgi import APPLIED_HEADER, LOAD_HEADER, TOKEN_HEADER
from synod.framework.http.transport import (
    ABANDONED,
    LOCATION,
    RequestProgress,
    classify_failure,
    http_module,
    make_client,
    parse_report,
)
from synod.framework.key_locks import key_bytes
from synod.framework.picking import CONNECT_S

from ._locked_write import LockedWrite
from .nodes import NodeFailed, NodeLost, NodeRefused, NodeUnreachable

LOCATION_SHOWN: Final = 200  # characters of a redirect's location in an error message

REDIRECTS_MAX: Final = 5  # one for a missing slash and one for a moved resource are usual; more are probably a loop

_JSON: Final = re.compile(r"[/+.-]json\s*(;|$)", re.IGNORECASE)  # but no sequences of documents, such as x-ndjson


class HttpSender:
    """Sends requests over HTTP. The client is created on first use, so a system with only handlers needs no HTTP library.

    These attributes of a request are used, if it has them:

        method      by default PUT for a write and GET for a read
        path        below the node's URL; by default "/" and the quoted key
        headers     the fencing token is added as `synod-fencing-token`
        body        bytes, or a value that JSON can represent; by default the request's `value`

    Args:
        http: `httpx2` or `httpx`; None takes the one that is installed.
        timeout: seconds from getting a connection to the last byte of the response; None is no limit. If all connections
            are in use, a request waits for one for the same time, and is then not sent. With a `transport`, a read may
            take `ATTEMPTS_MAX` times as long in all, and an instance may be silent for this time.
        transport: a `Transport` that picks the instances itself; None sends to the address.
        write_s_max: a write whose caller has stopped waiting keeps its lock until this long after its start.
    """

    def __init__(
        self, http: ModuleType | None, timeout: float | None, transport: object = None, *, write_s_max: float = 0.0
    ) -> None:
        self._write_s_max = write_s_max
        self._writes: dict[asyncio.Future[None], LockedWrite] = {}  # by `ended`
        self._transport = transport
        self._module = http
        self._timeout = timeout
        self._client: Any = None
        self._loop: asyncio.AbstractEventLoop | None = None  # of its connections

    async def send(
        self,
        address: str,
        request: Any,  # noqa: ANN401 - any object with the attributes above
        *,
        is_write: bool,
        token: int | None,
        connect: float = CONNECT_S,
        longest: float | None = None,
        keep_lock: Callable[[asyncio.Future[None]], None] | None = None,
    ) -> tuple[Any, LoadReport | None]:
        """Send a request; return the decoded response and the load report that came with it.

        Args:
            address: the URL of the instance.
            request: the request to send.
            is_write: whether the request may change something.
            token: the fencing token of the lock that the request runs under.
            connect: timeout for opening a connection, in seconds.
            longest: timeout for the whole call, in seconds; None leaves only the sender's own timeout.
            keep_lock: delays the release of the request's lock until a future is done.

        Raises:
            BadArguments: the request cannot be encoded; nothing was sent.
            NodeUnreachable: there was no connection; the request was not applied.
            NodeLost: there was no response; the request may have been applied.
            NodeError: the response is an HTTP error.
        """
        http: Any = self._module or http_module()
        loop = asyncio.get_running_loop()
        if self._client is None or (self._loop is not None and self._loop.is_closed()):
            self._client, self._loop, self._writes = make_client(http, self._transport), loop, {}
        if self._loop not in (None, loop):
            raise UserError("this system belongs to another event loop. Create a separate system for each loop.")
        headers = http.Headers(getattr(request, "headers", None) or {})
        for counted in ("content-length", "transfer-encoding"):  # the library sets these
            headers.pop(counted, None)
        if token is not None:
            headers[TOKEN_HEADER] = str(token)
        path, body = _path_of(request, http), _body_of(request, headers)
        method = (getattr(request, "method", None) or ("PUT" if is_write else "GET")).upper()
        call = _HttpCall(self._client, http, address, self._timeout, connect, longest, is_write=is_write)
        if self._transport is not None and not is_write:
            call.leave_attempts_to_transport(_key_of(request))
        if getattr(request, "path", None) is None and "%" in path:
            call.quoted_key = unquote(path)
        follow = partial(call.follow, method, below(address, path), headers, body)
        try:
            async with call.limit:
                if keep_lock is not None:
                    call.allow_abandoning()
                    write = LockedWrite(follow(), partial(call.abandon, self._write_s_max), address, self._write_s_max)
                    self._writes[write.ended] = write
                    write.ended.add_done_callback(self._writes.pop)
                    # Now, because an interrupted thread releases its lock without waiting for this coroutine.
                    keep_lock(write.ended)
                    response = await write.response()
                else:
                    response = await follow()
        except Exception as failure:
            if call.applied is not None:  # only the read of the result has failed
                response = call.applied
            elif isinstance(failure, SynodError):
                raise
            else:
                raise call.error_for(failure, is_locked=token is not None) from failure
        return _value_of(response), parse_report(response.headers.get(LOAD_HEADER))

    async def wait_for_writes(self, seconds: float) -> bool:
        """Wait for the writes that keep a lock, and return whether all have ended."""
        if self._writes:
            await asyncio.wait(self._writes, timeout=seconds)
        return all(ended.done() for ended in self._writes)

    async def close(self) -> None:
        """Close every connection, without waiting for any server; the next request opens new ones."""
        client, self._client = self._client, None
        writes = [*self._writes.values()]
        for write in writes:
            write.end()
        if client is not None:
            await client.aclose()
        if writes:
            await asyncio.wait([write.task for write in writes], timeout=CONNECT_S)


class _HttpCall:
    """One request and its response, including redirects."""

    def __init__(
        self,
        client: Any,  # noqa: ANN401 - of either library
        http: Any,  # noqa: ANN401 - of either library
        address: str,
        timeout: float | None,
        connect: float,
        longest: float | None,
        *,
        is_write: bool,
    ) -> None:
        self._end = None if longest is None else asyncio.get_running_loop().time() + longest
        if timeout is None or (longest is not None and longest < timeout):
            timeout = longest
        self.limit = asyncio.timeout(timeout)
        self._client = client
        self._http = http
        self._seconds = timeout
        self._timeout = http.Timeout(None, connect=connect)
        self._address = address
        self._is_write = is_write
        self._progress = RequestProgress(is_traced=True)
        self._began: float | None = None  # when the request got its first connection
        self._is_abandoned = False
        self._lock_s: float | None = None  # how long it keeps its lock, if that outlasts the caller
        self._left_to_server: asyncio.Future[None] | None = None
        self._extensions: dict[str, object] = {}
        self.quoted_key = ""
        """The key, if it is the path of the request and has characters that are quoted there."""
        self.applied: Any = None
        """The response 303 to a write, which says that the write was applied."""

    def leave_attempts_to_transport(self, key: bytes) -> None:
        """Give each attempt of a read the whole timeout, so that the transport can try other instances."""
        self._extensions = {"synod": {"key": key, "read": True}}
        if self._seconds is not None:
            self._timeout = self._http.Timeout(None, connect=self._timeout.connect, read=self._seconds)
            end = asyncio.get_running_loop().time() + self._seconds * ATTEMPTS_MAX
            self.limit = asyncio.timeout_at(end if self._end is None else min(end, self._end))

    def allow_abandoning(self) -> None:
        """Let the connection pool learn of a later `abandon`."""
        self._extensions[ABANDONED] = self._left_to_server = asyncio.get_running_loop().create_future()

    def abandon(self, write_s_max: float) -> float | None:
        """Send nothing more, because the caller has stopped waiting. Return until when a server may run the write, if at all."""
        self._is_abandoned = True
        if self._began is None or not self._progress.is_sent or self.applied is not None:
            return None
        end = self._began + write_s_max
        stopped = self.limit.when() if self.limit.expired() else asyncio.get_running_loop().time()
        if stopped is not None and stopped >= end:
            return None
        self._lock_s = write_s_max
        assert self._left_to_server is not None
        self._left_to_server.set_result(None)
        return end

    async def _begun(self, event: str, _info: dict[str, Any]) -> None:
        """Start the instance's timeout when the request has a connection, and send nothing after its end.

        anyio before 4.16 drops a cancellation that comes just as a connection opens. The request would then leave after the
        caller was told that it was not sent.
        """
        is_over = self._is_abandoned or self.limit.expired()
        if event.endswith("send_request_headers.started") and is_over:
            self._progress.is_sent = False
            raise TimeoutError
        if self._began is None:
            self._began = asyncio.get_running_loop().time()
            if self._seconds is not None and not is_over:
                end = self._began + self._seconds
                self.limit.reschedule(end if self._end is None else min(end, self._end))

    async def follow(self, method: str, url: Any, headers: Any, body: bytes | None) -> Any:  # noqa: ANN401 - of either library
        """Send the request, and follow redirects up to the final response.

        Raises:
            NodeError: the response is an error, or a redirect that cannot be followed.
        """
        paths: set[bytes] = set()
        for _ in range(REDIRECTS_MAX + 1):
            response = await self._request(method, url, headers, body)
            paths.add(response.url.raw_path)
            status = response.status_code
            asked = f"{self._address} returned {status} for {method} {response.url.raw_path.decode('ascii')}"
            location = response.extensions.get(LOCATION)
            if 200 <= status < 300 or (status < 400 and not self._is_write and location is None):
                return response
            applied = response.headers.get(APPLIED_HEADER.decode())  # a `Service` says so
            if status >= 500 and applied == "no":
                raise NodeRefused(f"{asked}; the request was not applied", status, _value_of(response))
            is_after_work = location is None and (status in (302, 303) or (status, method) == (301, "POST"))
            if status >= 500 or status < 200 or applied == "perhaps" or is_after_work:
                raise NodeFailed(f"{asked}; the request may have been applied", status, _value_of(response))
            if location is None:
                raise NodeRefused(f"{asked}; the request was not applied", status, _value_of(response))
            if self._is_write and status == 303:
                self.applied = response
                return await self._result_of(response, headers)
            url = self._target_of(response)
            if self._is_write and status in (301, 302) and _is_unclear(method, response, url, paths):
                raise NodeFailed(
                    f"{asked}, so the request may have been applied. Have the application redirect with 303 or 307.",
                    status,
                    _value_of(response),
                )
            if url is not None and self._changes_key(response.url, location, url):
                raise NodeRefused(
                    f"{asked} with a redirect to another key; the request was not applied",
                    status,
                    _value_of(response),
                )
            if url is None:
                raise NodeRefused(
                    f"{asked} with a redirect to {location[:LOCATION_SHOWN]}, which is outside this instance; "
                    f"the request was not applied",
                    status,
                    _value_of(response),
                )
            if status == 303 or (method == "POST" and status in (301, 302)):
                method, body = "GET", None
        raise NodeRefused(f"{asked}, after {REDIRECTS_MAX} redirects; the request was not applied", status, b"")

    def _changes_key(self, asked: Any, location: str, target: Any) -> bool:  # noqa: ANN401 - of either library
        """Whether a redirect for a last slash has changed the key: frameworks unquote it, or drop a slash of its own."""
        key = self.quoted_key
        if not key or not _bare(location).endswith(_bare(asked.path)):
            return False
        return not target.path.endswith((f"/{key}", f"/{key}/"))

    async def _request(self, method: str, url: Any, headers: Any, body: bytes | None) -> Any:  # noqa: ANN401 - of either library
        self._progress = RequestProgress(is_traced=True, is_repeatable=not self._is_write, also=self._begun)
        extensions = {"trace": self._progress, **self._extensions}
        return await self._client.request(
            method, url, headers=headers, content=body, timeout=self._timeout, extensions=extensions
        )

    def _target_of(self, response: Any) -> Any:  # noqa: ANN401 - of either library
        """The target of a redirect if it is at this instance, otherwise None."""
        asked = response.url
        try:
            target = asked.join(response.extensions[LOCATION])
            is_here = (target.scheme, target.host, target.port) == (asked.scheme, asked.host, asked.port)
        except self._http.InvalidURL, ValueError:  # the second one for a host name that cannot be decoded
            return None
        return target if is_here else None

    async def _result_of(self, response: Any, headers: Any) -> Any:  # noqa: ANN401 - of either library
        """The resource that the response to an applied write points to; if there is none, that response itself."""
        target = self._target_of(response)
        result = response if target is None else await self._request("GET", target, headers, None)
        return result if result.status_code < 300 else response

    def error_for(self, failure: Exception, *, is_locked: bool) -> SynodError:
        """The error for the caller, which says whether the request may have been applied."""
        why = str(failure) or type(failure).__name__
        seconds = round(self._seconds or 0.0, 3)
        if isinstance(failure, TimeoutError):
            why = f"timed out after {seconds:g} s"
            is_unknown = self._progress.is_sent
            outcome = Outcome.TIMEOUT if is_unknown else Outcome.REFUSED
            if self._end is not None and asyncio.get_running_loop().time() >= self._end:
                outcome = Outcome.CANCELLED  # the caller's timeout has passed, not the instance's
            if not self._progress.is_begun:
                why, outcome = f"all connections to it were in use for {seconds:g} s", Outcome.UNRELATED
        else:
            is_unknown, outcome = classify_failure(failure, self._progress)
        if is_unknown:
            message = f"{self._address} did not respond ({why}); the request may have been applied"
            if self._lock_s is not None:
                message += (
                    f". Its key stays locked until the server responds, for at most {self._lock_s:g} s in all, but "
                    "closing this system can free it earlier"
                )
            elif is_locked:
                message += ". The server may still be running it when the key's next write starts"
            if self._is_write and isinstance(failure, TimeoutError) and outcome is Outcome.TIMEOUT:
                message += ". Set request_timeout above your longest write"
            return NodeLost(message, outcome)
        return NodeUnreachable(f"{self._address} could not be reached: {why}; the request was not applied", outcome)


def _is_unclear(method: str, response: Any, target: Any, asked: set[bytes]) -> bool:  # noqa: ANN401 - of either library
    """Whether a 301 or 302 may mean what a 303 does: the write was applied, and the target shows its result."""
    if method == "POST" or (target is not None and target.raw_path in asked):
        return True
    return response.status_code == 302 and (target is None or _slashless(target) != _slashless(response.url))


def _bare(text: str) -> str:
    """A path without last slashes and without any quoting, however often and in whichever parts it was quoted."""
    while (plain := unquote(text)) != text:
        text = plain
    return text.rstrip("/")


def _slashless(url: Any) -> tuple[str, bytes]:  # noqa: ANN401 - of either library
    return url.path.rstrip("/"), url.query


def below(address: str, path: str) -> str:
    """The URL of a path at an instance. The path of the instance's own address is its prefix."""
    return address.partition("#")[0].partition("?")[0].rstrip("/") + "/" + path.removeprefix("/")


def _key_of(request: object) -> bytes:
    """The key of a request; empty for a read without one."""
    key = getattr(request, "key", None)
    return b"" if key is None else key_bytes(key)


def _path_of(request: Any, http: Any) -> str:  # noqa: ANN401 - any object with these attributes
    path = getattr(request, "path", None)
    if path is None:
        path = quote_from_bytes(_key_of(request), safe="")
        if path in (".", ".."):  # relative path segments, unless they are quoted
            path = path.replace(".", "%2E")
    try:
        http.URL(below("http://instance", path))
    except http.InvalidURL as failure:
        raise BadArguments(f"the path of this request is not valid in a URL: {failure}") from failure
    return str(path)


def _body_of(request: Any, headers: Any) -> bytes | None:  # noqa: ANN401 - any object with these attributes
    body = getattr(request, "body", None)
    if body is None:
        body = getattr(request, "value", None)
    if body is None or isinstance(body, bytes):
        return body
    if isinstance(body, bytearray | memoryview):
        return bytes(body)
    try:
        encoded = json.dumps(body, default=unwrap_proxy).encode()
    except (TypeError, ValueError, RecursionError) as failure:
        raise BadArguments(
            f"the body for a URL must be bytes or a value that JSON can represent: {failure}"
        ) from failure
    headers.setdefault("content-type", "application/json")
    return encoded


def _value_of(response: Any) -> Any:  # noqa: ANN401 - of either library; what JSON can say, or bytes
    """The decoded body if it is JSON, None for an empty JSON body, otherwise the bytes."""
    content: bytes = response.content
    if not _JSON.search(response.headers.get("content-type", "")):
        return content
    if not content:
        return None
    try:
        return json.loads(content)
    except ValueError, RecursionError:  # the response is valid even if its body is not
        return content
