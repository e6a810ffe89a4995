"""One connection to another instance, and the handle for the response that arrives on it.

A connection carries one request at a time, without pipelining. Both directions have backpressure: reading pauses while
`BUFFER_BYTES` of the response are unread, and an upload waits while the transport's buffer is full. The response may
start, and even finish, before the upload has finished.

After a complete request and response, the connection returns to its pool. In every other case it closes: after a
cancelled or abandoned request, an unfinished upload, or unexpected extra bytes.

The exceptions of this module are internal. Their users translate them into an HTTP status or a public exception.

Start with `Connection.data_received`.
"""

import asyncio
from collections.abc import AsyncIterable, AsyncIterator
from types import TracebackType
from typing import Final, Self

from synod.runtime.platform import discard_unsent

from ._parser import Headers, Malformed, ResponseParser

BUFFER_BYTES: Final = 1 << 16  # as in uvicorn; the last read of the event loop may add up to 256 KiB


class NotSent(Exception):
    """The peer did not process the request, so it can go to another peer. `__cause__` has the reason, if any."""


class Broken(Exception):
    """The peer may have processed the request, but sent no complete response.

    Attributes:
        is_begun: whether status and headers had arrived.
    """

    def __init__(self, message: str, *, is_begun: bool) -> None:
        super().__init__(message)
        self.is_begun = is_begun


class PeerResponse:
    """The response to one request. Use it with `async with`, or call `aclose` when done.

    Iterating over it yields the parts of the body as they arrive.
    """

    __slots__ = (
        "_connection",
        "_failure",
        "_parser",
        "_waiter",
        "is_body_taken",
        "limit",
        "upload",
        "waits_since",
    )

    def __init__(self, connection: Connection, parser: ResponseParser, now: float) -> None:
        self.is_body_taken = False
        """Whether a part of a streamed request body was taken, so that the request cannot be repeated."""
        self.upload: asyncio.Task[None] | None = None
        self.waits_since: float | None = now
        """Since when this side waits for the peer; None while the next part of the request's body is not there."""
        self.limit: asyncio.TimerHandle | None = None
        self._connection = connection
        self._parser = parser
        self._failure: BaseException | None = None
        self._waiter: asyncio.Future[None] | None = None

    @property
    def status(self) -> int:
        """The HTTP status."""
        return self._parser.status

    @property
    def headers(self) -> Headers:
        """The headers as pairs, with names in lower case."""
        return self._parser.headers

    @property
    def is_over(self) -> bool:
        """Whether the caller has taken the whole body."""
        return self._parser.is_complete and not self._parser.parts

    async def begin(self, seconds: float | None) -> None:
        """Wait for status and headers.

        Args:
            seconds: how long the peer may neither respond nor accept more of the body; None is no limit.

        Raises:
            NotSent: the peer did not process the request.
            Broken: they did not come.
        """
        if seconds is not None:
            self._connection.limit(self, seconds)
        try:
            while not self._parser.status:
                await self._wait_for_data()
        finally:
            if self.limit is not None:
                self.limit.cancel()

    async def part(self) -> bytes:
        """Return what has arrived of the body, at least a byte; nothing at its end.

        Raises:
            Broken: the connection was lost before the end.
        """
        parser = self._parser
        while not parser.parts:
            if parser.is_complete:
                return b""
            await self._wait_for_data()
        taken = parser.take()
        self._connection.resume_reading(self)
        return taken

    async def __aiter__(self) -> AsyncIterator[bytes]:
        """Iterate over the body."""
        while part := await self.part():
            yield part

    async def read(self) -> bytes:
        """Return the rest of the body, whatever its size."""
        return b"".join([part async for part in self])

    def give_up(self, why: str) -> None:
        """End the request with `Broken`, unless the response is complete."""
        self._connection.give_up(self, why)

    async def aclose(self) -> None:
        """End the request. If the response is incomplete, this closes the connection, so that the peer notices.

        Afterwards no part of a streamed request body is taken any more.
        """
        self._connection.give_up(self, "was left")
        if self.upload is not None and not self.upload.done():
            await asyncio.wait((self.upload,))

    async def __aenter__(self) -> Self:
        """Return the response."""
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, failure: BaseException | None, trace: TracebackType | None
    ) -> None:
        """End the request."""
        await self.aclose()

    async def _wait_for_data(self) -> None:
        """Wait until something has arrived; raise the failure if nothing will."""
        if self._failure is not None:
            raise self._failure
        self._waiter = asyncio.get_running_loop().create_future()
        try:
            await self._waiter
        finally:
            self._waiter = None

    def wake(self, failure: BaseException | None = None) -> None:
        """Wake the reader, because something has arrived or because nothing will."""
        self._failure = self._failure or failure
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)


class Connection(asyncio.Protocol):
    """A connection to a peer.

    Args:
        peer: the peer's address, for error messages.
        kept: the pool's idle connections, each with the time when it became idle. The connection adds and removes itself.
        opened: all open connections of the pool, which the connection maintains in the same way.
    """

    def __init__(self, peer: str, kept: dict[Connection, float], opened: set[Connection]) -> None:
        self._loop = asyncio.get_running_loop()
        self._peer = peer
        self._kept = kept
        self._opened = opened
        self._transport: asyncio.Transport
        self._parser = ResponseParser(is_head=False)
        self._response: PeerResponse | None = None  # None between requests
        self._upload: asyncio.Task[None] | None = None
        self._continue: asyncio.Event | None = None
        self._writable: asyncio.Future[None] | None = None  # exists while the transport's buffer is full
        self._is_paused = False

    @property
    def is_closing(self) -> bool:
        """Whether nothing can be sent any more."""
        return self._transport.is_closing()

    # -- requests --------------------------------------------------------------------------------------------------

    def send(
        self,
        head: bytes,
        body: bytes | AsyncIterable[bytes] | None,
        *,
        length: int | None,
        continue_s: float | None,
        is_head: bool,
    ) -> PeerResponse:
        """Send a request, and return its response, which has not arrived yet.

        Args:
            head: the request line and the headers.
            body: all of it, or its parts. An error that these raise ends the request, and is raised where the response is
                read.
            length: the total size of a body in parts; None sends it in chunks.
            continue_s: for a body in parts: maximum time to wait for "100 Continue"; None does not wait.
            is_head: whether the method is HEAD.
        """
        self._parser = ResponseParser(is_head=is_head)
        response = self._response = PeerResponse(self, self._parser, self._loop.time())
        if body is None:
            self._transport.write(head)
        elif isinstance(body, bytes):
            if len(body) < BUFFER_BYTES:
                self._transport.write(head + body)
            else:
                self._transport.write(head)
                self._transport.write(body)
        else:
            self._transport.write(head)
            self._continue = None if continue_s is None else asyncio.Event()
            self._upload = response.upload = self._loop.create_task(
                self._send_parts(response, body, length, continue_s)
            )
        return response

    async def _send_parts(
        self, response: PeerResponse, body: AsyncIterable[bytes], length: int | None, continue_s: float | None
    ) -> None:
        try:
            if self._continue is not None:
                await self._wait_for_continue(continue_s)
            response.is_body_taken = True
            response.waits_since = None
            sent = 0
            async for part in body:
                response.waits_since = self._loop.time()
                sent += len(part)
                if length is None:
                    if part:
                        self._transport.write(b"%x\r\n%b\r\n" % (len(part), part))
                elif sent <= length:
                    self._transport.write(part)
                else:
                    break
                if self._writable is not None:
                    await self._writable
                response.waits_since = None
            response.waits_since = self._loop.time()
            if length is None:
                self._transport.write(b"0\r\n\r\n")
            elif sent != length:
                raise ValueError(
                    f"the request body does not have the {length} bytes that its Content-Length header specifies"
                )
        except Exception as failure:  # noqa: BLE001 - raised again where the response is read
            self._upload = None
            self._end(failure)
        self._upload = None

    async def _wait_for_continue(self, seconds: float | None) -> None:
        assert self._continue is not None
        try:
            async with asyncio.timeout(seconds):
                await self._continue.wait()
        except TimeoutError:
            pass  # the peer does not have to send it [RFC 9110 10.1.1]

    def give_up(self, response: PeerResponse, why: str) -> None:
        """Close the connection if this response is not complete."""
        if self._response is response:
            self._end(self._broken(why))

    def limit(self, response: PeerResponse, seconds: float) -> None:
        """Fail the request if its response has not started after `seconds` of waiting for the peer."""
        if self._response is not response or response.status:
            return
        left = seconds if response.waits_since is None else response.waits_since + seconds - self._loop.time()
        if left > 0:
            response.limit = self._loop.call_later(left, self.limit, response, seconds)
            return
        failure = self._broken(f"did not respond within {seconds:g} s")
        failure.__cause__ = TimeoutError()
        self._end(failure)

    def resume_reading(self, response: PeerResponse) -> None:
        """Read on if the caller's slowness has stopped it."""
        if self._is_paused and self._response is response:
            self._is_paused = False
            if not self._transport.is_closing():
                self._transport.resume_reading()

    def close(self) -> None:
        """Close a connection that has no request."""
        self._kept.pop(self, None)
        self._transport.close()

    def abort(self) -> None:
        """Close the connection immediately; its request fails."""
        self._end(self._broken("was disconnected because this process is closing its connections"))

    def _finish(self, response: PeerResponse) -> None:
        """Keep the connection after a complete response, unless something is left over."""
        if self._upload is None and self._parser.is_reusable and not self._transport.get_write_buffer_size():
            self.resume_reading(response)
            self._response = None
            self._kept[self] = self._loop.time()
        else:
            self._end(None)

    def _end(self, failure: BaseException | None) -> None:
        """Close the connection without sending what is still in the buffer."""
        response, self._response = self._response, None
        self._kept.pop(self, None)
        if self._upload is not None:
            self._upload.cancel()
            self._upload = None
        if response is not None and not response.status:  # the request could arrive long after its retry
            discard_unsent(self._transport)
        self._transport.abort()
        if response is not None and failure is not None:
            response.wake(failure)

    def _broken(self, what: str) -> Broken:
        begun = bool(self._parser.status)
        return Broken(f"{self._peer} {what}: the request may have been applied", is_begun=begun)

    # -- called by asyncio -----------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]  # no other kind comes
        """Begin."""
        self._transport = transport
        self._opened.add(self)

    def data_received(self, data: bytes) -> None:
        """Parse a part of the response."""
        response, parser = self._response, self._parser
        if response is None:  # the peer is closing a kept connection, or sends what it was not asked for
            self.close()
            return
        try:
            parser.feed(data)
        except Malformed as failure:
            self._end(self._broken(f"sent {failure}"))
            return
        if parser.is_farewell:
            self._end(NotSent(f"{self._peer} was closing the connection: the request was not applied; send it again"))
        elif parser.is_complete:
            self._finish(response)
        elif parser.size > BUFFER_BYTES and not self._is_paused:
            self._is_paused = True
            self._transport.pause_reading()
        if parser.may_continue and self._continue is not None:
            self._continue.set()
        response.wake()

    def connection_lost(self, exc: Exception | None) -> None:
        """End the request, if there is one."""
        self._opened.discard(self)
        self._kept.pop(self, None)
        if self._response is None:
            return
        if self._parser.is_until_closed and exc is None:
            self._parser.is_complete = True
            self._response.wake()
            self._end(None)
            return
        failure = self._broken("closed the connection before its response was complete")
        failure.__cause__ = exc
        self._end(failure)

    def pause_writing(self) -> None:
        """Hold the upload back."""
        self._writable = self._loop.create_future()

    def resume_writing(self) -> None:
        """Resume the upload."""
        writable, self._writable = self._writable, None
        if writable is not None and not writable.done():
            writable.set_result(None)
