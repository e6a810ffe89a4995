"""uvicorn's HTTP protocol with limits, for all of synod's servers: a replica, and a service's public and internal ports.

uvicorn's fast parser collects a header of any length, and copies it again for each part that arrives. A header of some
megabytes thus blocks the event loop for seconds, which costs a replica its leadership and an instance its locks. uvicorn also
queues any number of pipelined requests.
"""

from __future__ import annotations

import asyncio
from typing import Any, ClassVar, Final

from .callers import CALLER_IN_SCOPE, Caller
from .uvicorn_internals import HttpToolsProtocol

HEAD_BYTES_MAX: Final = 128 << 10
"""Maximum size of a request's URL and headers together. nginx accepts 32 KiB, and a Kerberos ticket can take 64 KiB."""

PIPELINED_MAX: Final = 1024
"""Maximum number of requests that wait on one connection. Load generators pipeline up to a few hundred."""

LINGER_S: Final = 1.0
"""How long a connection stays open after a refusal. Closing it with unread data would discard the response."""

ARRIVAL_S: Final = 0.05
"""Time for a request to pass the middleware in front of admission."""


class StopParsing(Exception):
    """Raised in a callback of the parser after `is_deaf` was set, to skip the rest of the received data."""


class LimitedProtocol(HttpToolsProtocol):
    """Responds with 431 to oversized headers, and closes a connection that pipelines too many requests.

    Attributes:
        is_deaf: whether all data that still arrives is discarded.
    """

    head_bytes_max: ClassVar[int] = HEAD_BYTES_MAX

    def __init__(self, *args: Any, **options: Any) -> None:  # noqa: ANN401 -- uvicorn's arguments
        super().__init__(*args, **options)
        self.is_deaf = False
        self._caller = Caller(asyncio.BaseTransport(), lambda: False)  # a TLS connection can be lost before it is made
        self._held_bytes = 0  # received since the parser last passed something on; this also covers trailers
        self._read_bytes = 0  # of the latest read
        self._head_bytes_bound = 0  # received since the read in which the previous headers ended
        self._linger: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]  # as uvicorn has it
        """Follow the caller as well."""
        self._caller = Caller(transport, lambda: self.cycle.more_body)
        super().connection_made(transport)

    @property
    def is_busy(self) -> bool:
        """Whether a request is in flight."""
        return self.cycle is not None and not self.cycle.response_complete

    def data_received(self, data: bytes) -> None:
        """Parse the data, and refuse headers that have outgrown the limit without ending."""
        if self.is_deaf:
            return
        size = self._read_bytes = len(data)
        self._held_bytes += size
        self._head_bytes_bound += size
        super().data_received(data)
        if self._held_bytes > self.head_bytes_max:
            self._refuse_head()

    def on_headers_complete(self) -> None:
        """Start the request, unless it exceeds a limit."""
        self._held_bytes = 0
        bound, self._head_bytes_bound = self._head_bytes_bound, self._read_bytes
        if bound > self.head_bytes_max and self._head_bytes() > self.head_bytes_max:
            self._refuse_head()
            raise StopParsing
        self.scope[CALLER_IN_SCOPE] = self._caller  # type: ignore[typeddict-unknown-key]
        if self.cycle is not None and not self.cycle.response_complete:
            self._caller.has_pipelined = True
        if len(self.pipeline) >= PIPELINED_MAX:
            self.is_deaf = True
            self.cycle.keep_alive = False  # the last request in the queue; clients send the unanswered ones again
            raise StopParsing
        super().on_headers_complete()

    def _head_bytes(self) -> int:
        return len(self.url) + sum(len(name) + len(value) + len(b": \r\n") for name, value in self.headers)

    def on_body(self, body: bytes) -> None:
        """Pass on a part of the body."""
        self._held_bytes = 0
        super().on_body(body)

    def send_400_response(self, msg: str) -> None:
        """Report a malformed request. uvicorn also calls this after `StopParsing`."""
        if not self.is_deaf:
            super().send_400_response(msg)

    def eof_received(self) -> bool:  # type: ignore[override]  # as asyncio has it
        """Find out when the caller has left, while the socket is still open. Return whether to keep it open.

        uvicorn discards an unread body with the connection, but a write that waits for admission may still have to run.
        """
        if not self.is_busy:
            return False
        self._caller.ask_kernel()
        self._caller.note_left()
        is_body_unread = not self.cycle.more_body and self.cycle.message_event.is_set()
        if (
            not is_body_unread or self.scope.get("method") == "GET" or self.scheme != "http"
        ):  # TLS cannot stay half open
            return False
        self.cycle.keep_alive = False
        self.loop.call_later(ARRIVAL_S, self._close_unless_waiting, 0.0)
        return True

    def _close_unless_waiting(self, delay_s: float) -> None:
        if not self._caller.is_watched:
            self.loop.call_later(delay_s, self.transport.close)
        else:  # after its wait, the request gets time to read its body
            self.loop.call_later(LINGER_S, self._close_unless_waiting, LINGER_S)

    def connection_lost(self, exc: Exception | None) -> None:
        """Stop the timer as well, and tell the request."""
        if exc is not None and self.is_busy and self.scheme == "http":  # TLS has already given up its socket
            self._caller.ask_kernel()
        self._caller.note_left()
        was_uploading = self.cycle is not None and self.cycle.more_body
        self._caller.is_uploading = lambda: was_uploading  # break the reference cycle; admission may still ask
        if self._linger is not None:
            self._linger.cancel()
        super().connection_lost(exc)

    def discard_and_close(self) -> None:
        """Discard all further data, and close the connection after `LINGER_S`."""
        self.is_deaf = True
        self.flow.resume_reading()
        self._linger = self.loop.call_later(LINGER_S, self.transport.abort)

    def _refuse_head(self) -> None:
        if self.is_deaf or self.transport.is_closing():
            return
        if not self.is_busy:  # otherwise the client would take this for the response to an earlier request
            why = f"The request's URL and headers exceed {self.head_bytes_max:,} bytes. It was not processed.\n"
            self.transport.write(
                "HTTP/1.1 431 Request Header Fields Too Large\r\ncontent-type: text/plain; charset=utf-8\r\n"
                f"content-length: {len(why)}\r\nconnection: close\r\n\r\n{why}".encode()
            )
        self.discard_and_close()
