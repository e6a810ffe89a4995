"""Forwards an ASGI request to another instance by HTTP, and streams the response back to the caller.

The application at the peer sees the request as if the caller had sent it there directly. The raw path and the query are
unchanged, and the caller's address, the scheme and the root path travel in the header `synod-caller`. Hop-by-hop
headers are removed in both directions [RFC 9110 7.6.1]. The caller's `synod-*` headers are removed too, because the
internal port trusts them.

At most a part or two is buffered, so a slow caller slows the peer down, and vice versa.

Start with `forward`.
"""

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, MutableMapping
from typing import Any, Final
from urllib.parse import quote, unquote

from synod.framework.http.asgi import LOAD_HEADER, UNAPPLIED, Message, Receive

from ._client import CONNECT_S, Peer, PeerClient
from ._connection import PeerResponse
from ._parser import Headers

CALLER_HEADER: Final = b"synod-caller"
MISDIRECTED: Final = 421
LOOK_S: Final = 0.05
"""Delay before watching for the caller's disconnect: most responses arrive sooner, and watching costs a task."""
CONTINUE_S: Final = 1.0
"""Maximum time to wait for a peer's "100 Continue"; then the body is sent without it."""

_OF_CONNECTION: Final = frozenset(
    {
        b"connection",
        b"content-length",  # `PeerClient` writes it
        b"expect",
        b"keep-alive",
        b"proxy-connection",
        b"te",
        b"trailer",
        b"transfer-encoding",
        b"upgrade",
    }
)
_DROPPED: Final = _OF_CONNECTION | {LOAD_HEADER.encode()}
ORIGINAL_PATH: Final = "synod.outside"
"""The scope entry with the path that a request had before it passed through the applications around the service."""
_RESTORED: Final = ("scheme", "client", "server", "root_path", ORIGINAL_PATH)
INTERNAL_HEADER_PREFIX: Final = b"synod-"
"""The prefix of the headers that the internal port trusts. They are stripped from all other requests."""

FORWARD_HEADER: Final = b"synod-forward"
"""Allows the receiving instance to forward the request once, for example because the caller cannot resend the body."""

RESENT: Final = (b"synod-resent", b"yes")
"""Marks a write of which an earlier attempt may still be on its way. The owner then keeps its record longer."""


class Misdirected(Exception):
    """The peer does not own the key (421) and did not apply the request, so the request can go to another instance."""


async def forward(
    peer_client: PeerClient,
    peer: Peer,
    scope: MutableMapping[str, Any],
    receive: Receive,
    send: Callable[[Message], Awaitable[None]],
    *,
    more_headers: Iterable[tuple[bytes, bytes]] = (),
    size: int | None = None,
    connect_s: float = CONNECT_S,
    answer_s: float | None = None,
    watch_from_start: bool = False,
    on_sent: Callable[[PeerResponse], object] | None = None,
) -> None:
    """Send a write to a peer, and the peer's response to the caller.

    If the caller disconnects, this closes the connection to the peer and returns.

    Args:
        peer_client: the connection pool.
        peer: the target instance.
        scope: the request's ASGI scope.
        receive: yields the request's body.
        send: receives the response.
        more_headers: additional headers for the peer, with lowercase names.
        size: the body's size, if known. Middleware may have changed the body without updating `Content-Length`.
        connect_s: the timeout for opening a connection.
        answer_s: how long the peer may neither start its response nor accept more of the body; None is no limit.
        watch_from_start: watch for the caller's disconnect immediately, instead of after `LOOK_S`.
        on_sent: called when the request begins to leave.

    Raises:
        Misdirected: the peer does not own the key. Nothing was sent to the caller.
        NotSent: the peer did not process the request. Nothing was sent to the caller.
        Broken: the peer may have processed the request. If `is_begun`, the caller has received part of the response:
            raise this from the application, so that the server closes the caller's connection.
    """
    headers, length, is_asking = headers_for_peer(scope["headers"])
    if length is not None and size is not None:
        length = size
    headers.append((CALLER_HEADER, _caller(scope)))
    headers.extend(more_headers)
    caller = _Caller(receive)
    try:
        async with asyncio.timeout(None) as presence:
            caller.watch(lambda: presence.reschedule(0), at_once=watch_from_start)
            first = b"" if is_asking else await caller.part()
            body: bytes | AsyncIterator[bytes] | None = first
            if not caller.is_over:
                body = caller.parts(first)
            elif not first and length is None:
                body = None
            response = await peer_client.request(
                peer,
                scope["method"],
                _target(scope),
                headers,
                body,
                length=length,
                is_write=True,
                connect_s=connect_s,
                answer_s=answer_s,
                continue_s=CONTINUE_S if is_asking else None,
                on_sent=on_sent,
            )
            async with response:
                if (
                    response.status == MISDIRECTED and UNAPPLIED in response.headers
                ):  # otherwise the 421 is the application's
                    raise Misdirected(f"{peer.address} does not own the key of this request: it was not applied")
                await _pass_back(response, send)
    except TimeoutError:
        if not presence.expired():
            raise
    except _CallerLeft:
        pass
    finally:
        await caller.close()


async def _pass_back(response: PeerResponse, send: Callable[[Message], Awaitable[None]]) -> None:
    await send(
        {
            "type": "http.response.start",
            "status": response.status,
            "headers": headers_for_caller(response.status, response.headers),
        }
    )
    is_over = False
    while not is_over:
        part = await response.part()
        is_over = response.is_over
        await send({"type": "http.response.body", "body": part, "more_body": not is_over})


class _CallerLeft(Exception):
    """The caller has disconnected while it sent its request."""


class _Caller:
    """The caller's side of a forwarded request: reads the body, and then watches for a disconnect."""

    def __init__(self, receive: Receive) -> None:
        self.is_over = False
        """Whether the whole body was taken."""
        self._receive = receive
        self._left: Callable[[], None]
        self._timer: asyncio.TimerHandle
        self._rest: asyncio.Future[Message] | None = None

    async def part(self) -> bytes:
        """Return the next part of the body; it may be empty."""
        message = await self._receive()
        if message["type"] != "http.request":
            raise _CallerLeft
        self.is_over = not message.get("more_body", False)
        part: bytes = message.get("body", b"")
        return part

    async def parts(self, first: bytes) -> AsyncIterator[bytes]:
        """Iterate over the body, of which the first part was taken already."""
        yield first
        while not self.is_over:
            yield await self.part()

    def watch(self, left: Callable[[], None], *, at_once: bool = False) -> None:
        """Call `left` when the caller disconnects after its request."""
        self._left = left
        self._timer = asyncio.get_running_loop().call_later(0.0 if at_once else LOOK_S, self._look)

    def _look(self) -> None:
        if self.is_over:
            self._rest = asyncio.ensure_future(self._receive())
            self._rest.add_done_callback(self._came)
        else:  # `part` notices a disconnect during the upload
            self.watch(self._left)

    def _came(self, rest: asyncio.Future[Message]) -> None:
        if not rest.cancelled() and (rest.exception() or rest.result()["type"] == "http.disconnect"):
            self._left()

    async def close(self) -> None:
        """Stop watching."""
        self._timer.cancel()
        self._left = lambda: None  # `_came` may be called later
        if self._rest is not None and not self._rest.done():
            self._rest.cancel()
            await asyncio.wait((self._rest,))


def headers_for_peer(headers: Iterable[tuple[bytes, bytes]]) -> tuple[Headers, int | None, bool]:
    """The headers to forward, the body's length if there is one, and whether the caller waits for "100 Continue"."""
    kept: Headers = []
    length, is_asking, options = None, False, b""
    for pair in headers:
        name, value = pair
        if name in _OF_CONNECTION:
            if name == b"content-length" and value.isdigit():
                length = int(value)
            elif name == b"expect":
                is_asking = value.lower() == b"100-continue"
            elif name == b"connection":
                options += b"," + value
        elif not name.startswith(INTERNAL_HEADER_PREFIX):
            kept.append(pair)
    return _without(kept, options) if options else kept, length, is_asking


def headers_for_caller(status: int, headers: Iterable[tuple[bytes, bytes]]) -> Headers:
    """The response headers for the caller. The load report is dropped, because it describes the peer."""
    kept: Headers = []
    options = b""
    has_length = status not in (204, 304)  # some servers wait for the body that it promises
    for pair in headers:
        name = pair[0]
        if name == b"connection":
            options += b"," + pair[1]
        elif name == b"content-length":
            if has_length:
                kept.append(pair)
        elif name not in _DROPPED:
            kept.append(pair)
    return _without(kept, options) if options else kept


def _without(headers: Headers, options: bytes) -> Headers:
    """Remove the headers that a `connection` header names."""
    if options in (b"", b",keep-alive", b",close"):
        return headers
    named = {option.strip() for option in options.lower().split(b",")}
    return [pair for pair in headers if pair[0] not in named]


def _target(scope: MutableMapping[str, Any]) -> bytes:
    path: bytes = scope.get("raw_path") or b""
    if unquote(path.decode("latin-1")) != scope["path"]:  # there is none, or a middleware has changed the other one
        path = quote(scope["path"], safe="/:@!$&'()*+,;=~").encode()
    query: bytes = scope.get("query_string", b"")
    return b"%b?%b" % (path, query) if query else path


def _caller(scope: MutableMapping[str, Any]) -> bytes:
    """What the peer's server cannot know of the caller's connection; `restore_caller` reads it."""
    return json.dumps([scope.get(name) for name in _RESTORED]).encode()


def restore_caller(scope: MutableMapping[str, Any], said: bytes) -> None:
    """Let a forwarded request look as it did where the caller sent it."""
    scope["synod.forwarded"] = True
    for name, value in zip(_RESTORED, json.loads(said), strict=False):
        if value is not None:
            scope[name] = tuple(value) if isinstance(value, list) else value
