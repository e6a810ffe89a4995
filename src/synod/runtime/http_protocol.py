"""uvicorn's HTTP protocol with limits, for all of synod's servers: a replica, and a service's public and internal ports.

Before uvicorn 1.0, its fast parser collects a header of any length, and copies it again for each part that arrives. A header of some
megabytes thus blocks the event loop for seconds, which costs a replica its leadership and an instance its locks. uvicorn also
queues any number of pipelined requests, and waits for the end of the headers forever.
"""

import asyncio
import enum
from typing import Any, ClassVar, Final

from .callers import CALLER_IN_SCOPE, Caller
from .uvicorn_internals import HttpToolsProtocol

HEAD_BYTES_MAX: Final = 128 << 10
"""Maximum size of a request's URL and headers together. nginx accepts 32 KiB, and a Kerberos ticket can take 64 KiB."""

HEAD_TIMEOUT_S: Final = 60.0
"""Maximum time from a request's first byte to the end of its headers, and for a new connection's first byte. As in `synod proxy`."""

LAST_READ_S: Final = 0.1
"""Follows that time. After a stall, uvloop can run its timers before it reads what has arrived meanwhile."""

PIPELINED_MAX: Final = 1024
"""Maximum number of requests that wait on one connection. Load generators pipeline up to a few hundred."""

LINGER_S: Final = 1.0
"""How long a connection stays open after a refusal. Closing it with unread data would discard the response."""

ARRIVAL_S: Final = 0.05
"""Time for a request to pass the middleware in front of admission."""


class StopParsing(Exception):
    """Raised in a callback of the parser after `is_deaf` was set, to skip the rest of the received data."""


class _Phase(enum.Enum):
    """What a connection's parser is waiting for."""

    FIRST_BYTE = enum.auto()
    NEXT_REQUEST = enum.auto()
    REST_OF_HEAD = enum.auto()
    REST_OF_BODY = enum.auto()


class LimitedProtocol(HttpToolsProtocol):
    """Responds with 431 to oversized headers and with 408 to slow ones. Closes a connection that pipelines too many requests.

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
        self._phase = _Phase.FIRST_BYTE
        self._head_timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]  # as uvicorn has it
        """Follow the caller as well, and limit the wait for its first byte."""
        self._caller = Caller(transport, lambda: self.cycle.more_body)
        super().connection_made(transport)
        self._start_head_timer()

    @property
    def is_busy(self) -> bool:
        """Whether a request is in flight."""
        return self.cycle is not None and not self.cycle.response_complete

    @property
    def awaits_head(self) -> bool:
        """Whether the caller has yet to send its first request, or the rest of a request's headers."""
        return self._phase in (_Phase.FIRST_BYTE, _Phase.REST_OF_HEAD)

    def data_received(self, data: bytes | memoryview) -> None:
        """Parse the data, and limit the size and the time of headers that have not ended."""
        if self.is_deaf:
            return
        if self._phase is _Phase.FIRST_BYTE:
            self._phase = _Phase.NEXT_REQUEST
            self.stop_head_timer()
        was_between_requests = self._phase is _Phase.NEXT_REQUEST
        size = self._read_bytes = len(data)
        self._held_bytes += size
        self._head_bytes_bound += size
        self.incomplete_size = (
            -size
        )  # uvicorn 1.0 adds the size, and would refuse unfinished headers from 64 KiB with 400
        super().data_received(data)
        if self._held_bytes > self.head_bytes_max:
            self._refuse_head()
        # The parser skips empty lines in front of a request without a callback, but they stop uvicorn's idle timer.
        if self._phase is _Phase.REST_OF_HEAD or (was_between_requests and self._held_bytes):
            self._start_head_timer()

    def on_message_begin(self) -> None:
        """Note that a request is arriving."""
        self._phase = _Phase.REST_OF_HEAD
        super().on_message_begin()

    def on_headers_complete(self) -> None:
        """Start the request, unless it exceeds a limit."""
        self._phase = _Phase.REST_OF_BODY
        if self._head_timer is not None:
            self.stop_head_timer()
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

    def on_message_complete(self) -> None:
        """Note that the whole request has arrived."""
        self._phase = _Phase.NEXT_REQUEST
        super().on_message_complete()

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
        """Stop the timers as well, and tell the request."""
        if exc is not None and self.is_busy and self.scheme == "http":  # TLS has already given up its socket
            self._caller.ask_kernel()
        self._caller.note_left()
        was_uploading = self.cycle is not None and self.cycle.more_body
        self._caller.is_uploading = lambda: was_uploading  # break the reference cycle; admission may still ask
        if self._linger is not None:
            self._linger.cancel()
        self.stop_head_timer()
        super().connection_lost(exc)

    def discard_and_close(self) -> None:
        """Discard all further data, and close the connection after `LINGER_S`."""
        self.is_deaf = True
        self.flow.resume_reading()
        self._linger = self.loop.call_later(LINGER_S, self.transport.abort)

    def _start_head_timer(self) -> None:
        """A pipelined request has no timer while an earlier one runs. Then uvicorn's idle timer runs until its next byte."""
        if self._head_timer is None and not self.is_busy:
            self._head_timer = self.loop.call_later(HEAD_TIMEOUT_S, self._allow_last_read)

    def stop_head_timer(self) -> None:
        """Stop waiting for headers. Call this before another protocol takes the connection over."""
        if self._head_timer is not None:
            self._head_timer.cancel()
            self._head_timer = None

    def _allow_last_read(self) -> None:
        self._head_timer = self.loop.call_later(LAST_READ_S, self._head_timed_out)

    def _head_timed_out(self) -> None:
        self._head_timer = None
        if self.is_deaf or self.transport.is_closing():
            return
        if self.transport.get_write_buffer_size():  # the caller is still downloading the previous response
            self._start_head_timer()
        else:
            self.close_for_late_head()

    def close_for_late_head(self) -> None:
        """End a connection whose headers have not arrived in time."""
        if self._phase is _Phase.REST_OF_HEAD:
            why = f"The request's headers did not arrive within {HEAD_TIMEOUT_S:g} s."
            self._write_refusal("408 Request Timeout", why)
            self.discard_and_close()
        else:  # the client would take a 408 for the response to a request that it sends now
            self.transport.close()

    def _refuse_head(self) -> None:
        if self.is_deaf or self.transport.is_closing():
            return
        if not self.is_busy:  # otherwise the client would take this for the response to an earlier request
            why = f"The request's URL and headers exceed {self.head_bytes_max:,} bytes."
            self._write_refusal("431 Request Header Fields Too Large", why)
        self.discard_and_close()

    def _write_refusal(self, status: str, why: str) -> None:
        body = f"{why} It was not processed.\n"
        self.transport.write(
            f"HTTP/1.1 {status}\r\ncontent-type: text/plain; charset=utf-8\r\n"
            f"content-length: {len(body)}\r\nconnection: close\r\n\r\n{body}".encode()
        )
