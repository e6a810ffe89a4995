"""The link: one connection that carries all small writes from one instance to another, and their responses.

Forwarding by HTTP parses and formats each request a second time, and takes two system calls on each side. The link sends the
parsed request, and writes all frames of one iteration of the event loop together.

A frame is `FRAME`, a head and a body. The head is a list of fields, separated by line feeds.

    kind      from     number           head                 body            meaning
    --------  -------  ---------------  -------------------  --------------  -------------------------------------------
    HELLO     sender   `LINK_VERSION`   the port's secret                    the first frame; HTTP never starts with 0
    WELCOME   owner                                                          requests may follow
    REQUEST   sender   1, 2, 3, ...     `encode_request`     all of it       a write
    CANCEL    sender   of the request                                        its caller has disconnected; see also `SETTLED`
    CREDIT    sender   of the request   a number of bytes                    the caller has taken this much
    START     owner    of the request   status and headers                   the response begins
    PART      owner    of the request                        a part          more will follow
    END       owner    of the request                        the last part   the response is complete
    ABORT     owner    of the request                                        the response will not be completed
    REFUSED   owner    of the request                                        too many are in flight; it was not processed
    FAREWELL  owner    the last one                                          later requests are not processed
    PING      both                                                           the owner returns the sender's frame

Only WELCOME's absence, REFUSED and FAREWELL prove that a request was not processed. If the connection breaks, every request that
was written to it may have been applied.

A response may be `WINDOW_BYTES` ahead of its caller, so a slow caller neither fills the memory nor delays other requests.
Every response has this flow control, because any response may be a stream. Requests need none: large bodies use HTTP.

`_link_sender` and `_link_owner` are the two ends. Start with `LinkProtocol.data_received`.
"""

import asyncio
import struct
from contextvars import Context
from typing import Any, Final
from urllib.parse import quote

from synod.framework.http.asgi import Scope

from ._forward import ORIGINAL_PATH, headers_for_peer
from ._parser import Headers

LINK_VERSION: Final = 1

HELLO, WELCOME, REQUEST, CANCEL, CREDIT, START, PART, END, ABORT, REFUSED, FAREWELL, PING = range(12)

FRAME: Final = struct.Struct(">BQII")
"""The kind, the number, and the lengths of the head and the body."""

HEAD_BYTES_MAX: Final = 256 << 10
BODY_BYTES_MAX: Final = 64 << 10
"""A larger request travels by HTTP, and a larger response in several parts."""

WINDOW_BYTES: Final = 256 << 10
PART_COST_BYTES: Final = 256
"""What a part counts in the window besides its length, so that tiny parts are limited too."""

_TEXTS: Final = 9
_ASGI: Final = {"version": "3.0", "spec_version": "2.3"}

SETTLED: Final = "synod.settled"
"""Marks a disconnect as the deliberate end of a loan. It travels as the head of a `CANCEL` frame."""


class BadFrame(ValueError):
    """The peer has violated the protocol, so the connection is closed."""


class LinkProtocol(asyncio.Protocol):
    """Reads and writes frames. Each end of a link implements `frame_received`."""

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self.transport: asyncio.Transport
        self.context = Context()
        """For callbacks, which must not keep the context of the request that happened to schedule them."""
        self._outgoing: list[bytes] = []
        self._unparsed = bytearray()
        self._needed = 0  # the length of `_unparsed` at which a frame can be complete
        self._is_violated = False

    def put(self, kind: int, number: int, head: bytes = b"", body: bytes = b"") -> None:
        """Send a frame at the end of this iteration of the event loop."""
        if not self._outgoing:
            self.loop.call_soon(self.flush, context=self.context)
        self._outgoing += (FRAME.pack(kind, number, len(head), len(body)), head, body)

    def flush(self) -> None:
        """Write the frames now."""
        outgoing, self._outgoing = self._outgoing, []
        if outgoing and not self.transport.is_closing():
            self.transport.write(b"".join(outgoing))

    def data_received(self, data: bytes) -> None:
        """Pass on each complete frame, and keep the rest."""
        if self._is_violated:  # the start of the next frame is unknown, and a body could pass for one
            return
        if self._unparsed:
            self._unparsed += data
            if len(self._unparsed) < self._needed:
                return
            data, self._unparsed = bytes(self._unparsed), bytearray()
        at, size, needed = 0, len(data), FRAME.size
        try:
            while size - at >= FRAME.size:
                kind, number, head_bytes, body_bytes = FRAME.unpack_from(data, at)
                if head_bytes > HEAD_BYTES_MAX or body_bytes > BODY_BYTES_MAX:
                    raise BadFrame(f"a frame has {head_bytes + body_bytes:,} bytes")
                body_at = at + FRAME.size + head_bytes
                if body_at + body_bytes > size:
                    needed = body_at + body_bytes - at
                    break
                head, at = data[at + FRAME.size : body_at], body_at + body_bytes
                self.frame_received(kind, number, head, data[body_at:at])
        except ValueError as failure:  # also of a field that is not a number or not UTF-8
            self._is_violated = True
            self.violated(failure)
            return
        if at < size:
            self._unparsed += data[at:]
            self._needed = needed

    def frame_received(self, kind: int, number: int, head: bytes, body: bytes) -> None:
        """Handle a frame.

        Raises:
            ValueError: it violates the protocol.
        """
        raise NotImplementedError

    def violated(self, failure: ValueError) -> None:
        """Close the connection, because the peer has violated the protocol."""
        raise NotImplementedError


def encode_request(scope: Scope, body: bytes, more_headers: Headers) -> bytes | None:
    """Return the head of a request; None if the request is too large or too unusual for the link, and needs HTTP."""
    if len(body) > BODY_BYTES_MAX:
        return None
    headers, length, _ = headers_for_peer(scope["headers"])
    path, get = scope["path"], scope.get
    try:
        client, client_port = get("client") or ("", None)
        server, server_port = get("server") or ("", None)
        texts = (
            f"{scope['method']}\0{path}\0{get('scheme', 'http')}\0{get('root_path', '')}\0{get(ORIGINAL_PATH, '')}\0"
            f"{client}\0{'' if client_port is None else int(client_port)}\0"
            f"{server}\0{'' if server_port is None else int(server_port)}"
        )
        fields = [texts.encode(), get("raw_path") or quote(path).encode(), get("query_string", b"")]
        for name, value in headers + more_headers:
            fields += (name, value)
        if body or length is not None:
            fields += (b"content-length", b"%d" % len(body))
        head = b"\n".join(fields)
    except TypeError, ValueError:
        return None
    is_unambiguous = head.count(b"\n") == len(fields) - 1 and texts.count("\0") == _TEXTS - 1
    return head if is_unambiguous and len(head) <= HEAD_BYTES_MAX else None


def decode_request(head: bytes, state: dict[str, Any]) -> Scope:
    """Return the scope of a request as it was where the caller sent it, with a copy of the lifespan's state.

    Raises:
        ValueError: the head is malformed.
    """
    texts, raw_path, query, *fields = head.split(b"\n")
    method, path, scheme, root_path, original_path, client, client_port, server, server_port = texts.decode().split(
        "\0"
    )
    scope = {
        "type": "http",
        "asgi": _ASGI.copy(),
        "http_version": "1.1",
        "method": method,
        "scheme": scheme,
        "path": path,
        "raw_path": raw_path,
        "root_path": root_path,
        "query_string": query,
        "headers": list(zip(fields[::2], fields[1::2], strict=True)),
        "client": (client, int(client_port) if client_port else None) if client else None,
        "server": (server, int(server_port) if server_port else None) if server else None,
        "state": state.copy(),
        "synod.forwarded": True,
    }
    if original_path:
        scope[ORIGINAL_PATH] = original_path
    return scope
