"""Parses one HTTP/1.1 response: bytes in; status, headers and body out. It uses no socket and no clock.

`httptools` does the parsing. This module adds the rules of a client: it skips interim responses, ignores the body of a
response to HEAD, drops trailers, limits the size of the headers, and determines whether the connection can be reused.
"""

from typing import Final

import httptools

type Headers = list[tuple[bytes, bytes]]

HEAD_BYTES_MAX: Final = 1 << 16
"""Maximum size of a first line with its headers. A head that arrives in a single read of the event loop, which takes at
most 256 KiB, is accepted whatever its size."""

_BODILESS: Final = frozenset({204, 304})  # RFC 9112 6.3

_FAREWELL: Final = (b"synod-farewell", b"1")
FAREWELL: Final = (
    b"HTTP/1.1 408 Request Timeout\r\nconnection: close\r\ncontent-length: 0\r\n%b: %b\r\n\r\n" % _FAREWELL
)
"""What the internal port writes before it closes a kept connection. It processes no later request of that connection.

So a request that crosses it on the way may be sent again; without it, the outcome of each such write would be unknown. A
408 without a request is the standard's way to say this [RFC 9110 15.5.9]; the header tells it from an application's.
"""


class Malformed(Exception):
    """The peer does not speak HTTP/1.1, or not within the limits."""


class ResponseParser:
    """The response to one request, as far as it has arrived.

    Args:
        is_head: whether the request's method is HEAD.

    Attributes:
        status: the HTTP status; 0 until all headers are there.
        headers: names in lower case, in the order of arrival.
        parts: the body as it arrived, until the caller takes it.
        may_continue: whether the peer said "100 Continue".
        is_complete: whether the end has arrived.
        is_reusable: whether the connection can carry another request after this response.
        is_until_closed: whether the end of the connection is the end of the body.
        is_farewell: whether the peer did not process the request, because it was closing the connection.
    """

    __slots__ = (
        "_head_bytes",
        "_is_head",
        "_parser",
        "headers",
        "is_complete",
        "is_farewell",
        "is_reusable",
        "is_until_closed",
        "may_continue",
        "parts",
        "size",
        "status",
    )

    def __init__(self, *, is_head: bool) -> None:
        self.status = 0
        self.headers: Headers = []
        self.parts: list[bytes] = []
        self.size = 0
        self.may_continue = False
        self.is_complete = False
        self.is_reusable = False
        self.is_until_closed = False
        self.is_farewell = False
        self._is_head = is_head
        self._head_bytes = 0
        self._parser: httptools.HttpResponseParser | None = httptools.HttpResponseParser(self)

    def feed(self, data: bytes) -> None:
        """Parse what has arrived.

        Raises:
            Malformed: the connection must be closed.
        """
        assert self._parser is not None, "a complete response gets no more data"
        try:
            self._parser.feed_data(data)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade) as failure:
            if not self.is_complete:
                raise Malformed(f"a response that is not HTTP/1.1 ({failure})") from failure
            self.is_reusable = False  # the bytes after the response are junk
        if self.is_complete:
            self._parser = None  # which refers to this object
        elif not self.status:
            self._head_bytes += len(data)
            if self._head_bytes > HEAD_BYTES_MAX:
                raise Malformed(f"headers of more than {HEAD_BYTES_MAX} bytes")

    def take(self) -> bytes:
        """Return what has arrived of the body, and forget it."""
        parts = self.parts
        taken = parts[0] if len(parts) == 1 else b"".join(parts)
        parts.clear()
        self.size = 0
        return taken

    # -- called by httptools ---------------------------------------------------------------------------------------

    def on_message_begin(self) -> None:
        if self.is_complete:  # a second answer to one request
            self.is_reusable = False

    def on_header(self, name: bytes, value: bytes) -> None:
        if not self.status:  # otherwise it is a trailer
            self.headers.append((name.lower(), value))

    def on_headers_complete(self) -> None:
        if self.is_complete:
            return
        assert self._parser is not None
        status = self._parser.get_status_code()
        if status < 200:
            self.headers.clear()
            self.may_continue = self.may_continue or status == 100
            return
        if status == 408 and _FAREWELL in self.headers:
            self.is_farewell = True
            return
        self.status = status
        self.is_reusable = self._parser.should_keep_alive()
        if self._is_head or status in _BODILESS:
            self.is_complete = True
        elif not self.is_reusable:
            framed = any(name in (b"content-length", b"transfer-encoding") for name, _ in self.headers)
            self.is_until_closed = not framed

    def on_body(self, part: bytes) -> None:
        if self.is_complete:  # a body where there is none
            self.is_reusable = False
        else:
            self.parts.append(part)
            self.size += len(part)

    def on_message_complete(self) -> None:
        if self.status:  # otherwise it was an interim response or a farewell
            self.is_complete = True
