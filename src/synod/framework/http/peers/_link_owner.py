"""The end of a link that serves writes, at the internal port. `_link` describes the frames.

It is a small ASGI server: each request runs in a task of its own, and the application sees what it would see under uvicorn.

Start with `LinkServer.frame_received`, then `_Request.send`.
"""

import asyncio
import contextvars
import logging
from collections.abc import Awaitable, Callable
from typing import Any, Final

from synod.framework.http.asgi import Message, Receive, Scope, Send

from ._link import (
    ABORT,
    BODY_BYTES_MAX,
    CANCEL,
    CREDIT,
    END,
    FAREWELL,
    HEAD_BYTES_MAX,
    HELLO,
    LINK_VERSION,
    PART,
    PART_COST_BYTES,
    PING,
    REFUSED,
    REQUEST,
    SETTLED,
    START,
    WELCOME,
    WINDOW_BYTES,
    BadFrame,
    LinkProtocol,
    decode_request,
)
from ._port_secret import PortSecret

REQUESTS_MAX: Final = 10_000
"""Maximum number of requests in flight on one link. The sender has a caller's connection for each of them."""

HELLO_S: Final = 10.0
"""Maximum time for the first frame."""

UNUSED_S: Final = 60.0
"""Time after which a link without requests is closed. Senders close theirs sooner, unless their machine has vanished."""

FAREWELL_S: Final = 1.0
"""Maximum time for the sender to close the link after its last response."""

_ERROR: Final = b"Internal Server Error"
_ERROR_HEAD: Final = b"500\ncontent-type\ntext/plain; charset=utf-8\ncontent-length\n%d" % len(_ERROR)

_log: Final = logging.getLogger("synod.service.requests")

_uvicorn: Final = logging.getLogger("uvicorn.error")
"""Where errors of the application go when it is called by HTTP."""


class LinkServer(LinkProtocol):
    """Serves the requests of one link.

    Args:
        app: the application.
        secret: what the sender must present.
        state: of the lifespan; each request gets a copy.
        tasks: receives the task of each request for as long as it runs.
        on_lost: called when the connection has ended.
    """

    def __init__(
        self,
        app: Callable[[Scope, Receive, Send], Awaitable[None]],
        secret: PortSecret,
        state: dict[str, Any],
        tasks: set[asyncio.Task[None]],
        on_lost: Callable[[LinkServer], None],
    ) -> None:
        super().__init__()
        self.app = app
        self.is_paused = False
        """Whether the transport's buffer is full."""
        self._secret = secret
        self._presented = b""
        self._state = state
        self._tasks = tasks
        self._on_lost = on_lost
        self._request_context = contextvars.copy_context()
        self._requests: dict[int, _Request] = {}  # until their task ends
        self._is_welcome = False
        self._is_closing = False
        self._accepted = 0  # the number of the latest request
        self._timer = self.loop.call_later(HELLO_S, self._abort)

    @property
    def is_busy(self) -> bool:
        """Whether the sender waits for a response."""
        return any(request.rest or not request.is_over for request in self._requests.values())

    @property
    def has_revoked_secret(self) -> bool:
        """Whether the port no longer accepts the secret with which this link was opened."""
        return self._is_welcome and not self._secret.accepts(self._presented)

    def frame_received(self, kind: int, number: int, head: bytes, body: bytes) -> None:
        """Handle a frame of the sender."""
        if not self._is_welcome:
            if kind != HELLO or number != LINK_VERSION or not self._secret.accepts(head):
                raise BadFrame("the link is meant for another instance")
            self._is_welcome, self._presented = True, head
            self.put(WELCOME, 0)
            self._after(UNUSED_S, self._close_if_unused, 0)
        elif kind == REQUEST:
            if number <= self._accepted:
                raise BadFrame("the number of a request was used before")
            if self._is_closing:
                return  # the farewell has told the sender
            self._accepted = number
            if len(self._requests) >= REQUESTS_MAX:
                self.put(REFUSED, number)
                return
            scope = decode_request(head, self._state)
            request = self._requests[number] = _Request(self, number, body)
            request.task = self.loop.create_task(self._serve(request, scope), context=self._request_context.copy())
            if not request.task.done():  # an eager task factory has run it already
                self._tasks.add(request.task)
        elif kind in (CANCEL, CREDIT):
            if (found := self._requests.get(number)) is not None:
                found.is_settled = head == b"settled"
                found.disconnect() if kind == CANCEL else found.credit(int(head))
        elif kind == PING:
            self.put(PING, 0)
        else:
            raise BadFrame(f"a frame of kind {kind} is unexpected")

    async def _serve(self, request: _Request, scope: Scope) -> None:
        try:
            await self.app(scope, request.receive, request.send)
            if not request.is_over:
                _uvicorn.error("ASGI callable returned without completing response.")
        except asyncio.CancelledError:
            pass  # the task ends below
        except GeneratorExit:  # the event loop is closed
            raise
        except BaseException as error:  # noqa: BLE001 -- `sys.exit` in a handler must not stop the event loop
            _uvicorn.error("Exception in ASGI application\n", exc_info=error)
        if not request.is_over:
            request.fail()
        elif request.rest:
            await request.wait_until_sent()
        del self._requests[request.number]
        self._tasks.discard(request.task)
        if self._is_closing and not self._requests:
            self._after(FAREWELL_S, self._abort)

    def shutdown(self) -> None:
        """Accept no more requests. The sender closes the link when it has the responses to the others."""
        if not self._is_welcome:
            self._abort()
        elif not self._is_closing:
            self._is_closing = True
            self.put(FAREWELL, self._accepted)
            if not self._requests:
                self._after(FAREWELL_S, self._abort)

    def _close_if_unused(self, accepted: int) -> None:
        if self._requests or self._accepted != accepted:
            self._after(UNUSED_S, self._close_if_unused, self._accepted)
        else:
            self.shutdown()

    def _after(self, seconds: float, callback: Callable[..., None], *arguments: object) -> None:
        self._timer.cancel()
        if not self.transport.is_closing():
            self._timer = self.loop.call_later(seconds, callback, *arguments, context=self.context)

    def _abort(self) -> None:
        self.transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Take the connection over from the port."""
        self.transport = transport  # type: ignore[assignment]  # uvloop's is no subclass

    def pause_writing(self) -> None:
        """Make responses wait, and read no more requests, because the sender does not read."""
        self.is_paused = True
        self.transport.pause_reading()

    def resume_writing(self) -> None:
        """Continue."""
        self.is_paused = False
        self.transport.resume_reading()
        for request in self._requests.values():
            request.credit(0)

    def violated(self, failure: ValueError) -> None:
        """Close the connection. Anyone may connect to the port, so only an instance's error is worth a line."""
        if self._is_welcome:
            _log.warning(
                "closed a link from another instance, which sent an invalid frame: %s. Its writes in flight get "
                "502 or are retried, and it reconnects. This is a bug in synod or corruption in transit, so "
                "report it if it recurs.",
                failure,
            )
        self._abort()

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 -- asyncio's argument
        """Tell each request that its caller has disconnected."""
        self._timer.cancel()
        for request in self._requests.values():
            request.disconnect()
        self._on_lost(self)


class _Request:
    """The `receive` and `send` of one request."""

    __slots__ = (
        "_body",
        "_change",
        "_is_begun",
        "_is_gone",
        "_link",
        "_window",
        "is_over",
        "is_settled",
        "number",
        "rest",
        "task",
    )

    def __init__(self, link: LinkServer, number: int, body: bytes) -> None:
        self.number = number
        self.is_settled = False
        self.is_over = False
        """Whether the application has completed the response, or nobody waits for it."""
        self.rest: bytes | memoryview = b""
        """The end of a large message, for which there is no room yet."""
        self.task: asyncio.Task[None] | None = None
        self._link = link
        self._body: bytes | None = body
        self._window = WINDOW_BYTES
        self._is_begun = False
        self._is_gone = False
        self._change: asyncio.Event | None = None

    async def receive(self) -> Message:
        """Return the body, and then the disconnect, which also follows a complete response."""
        if self._body is not None and not self.is_over:
            body, self._body = self._body, None
            return {"type": "http.request", "body": body, "more_body": False}
        while not self.is_over:
            await self._changed()
        return {"type": "http.disconnect", SETTLED: True} if self.is_settled else {"type": "http.disconnect"}

    async def send(self, message: Message) -> None:
        """Pass on a message of the response, when the caller has room for a part of it.

        Like uvicorn, this accepts a large message whole. Otherwise its handler would hold the key during the download.
        """
        kind, link = message["type"], self._link
        if self._is_gone:
            return
        if kind == "http.response.start" and not self._is_begun:
            fields = [b"%d" % message["status"]]
            for name, value in message.get("headers", ()):
                fields += (name, value)
            head = b"\n".join(fields)
            if (
                head.count(b"\n") != len(fields) - 1
                or len(head) > HEAD_BYTES_MAX
                or not 100 <= message["status"] <= 999
            ):
                raise RuntimeError("the response has an invalid status or header, or its headers are too long")
            self._is_begun = True
            link.put(START, self.number, head)
            return
        if kind != "http.response.body" or not self._is_begun or self.is_over:
            raise RuntimeError(f"Unexpected ASGI message {kind!r}.")
        body, is_last = message.get("body", b""), not message.get("more_body")
        if type(body) is not bytes:
            body = bytes(memoryview(body))  # the frame is written later, and text must fail here
        if (self._window <= 0 or link.is_paused) and not await self._wait_for_room():
            return
        self.is_over = is_last
        if len(body) > BODY_BYTES_MAX:
            self.rest = memoryview(body)
            self.credit(0)
        elif body or is_last:
            self._window -= len(body) + PART_COST_BYTES
            link.put(END if is_last else PART, self.number, b"", body)
            if is_last and self._change is not None:
                self._change.set()

    async def _wait_for_room(self) -> bool:
        """Wait until a part may be sent. Return False if the caller has left meanwhile."""
        while (self._window <= 0 or self._link.is_paused) and not self.is_over:
            await self._changed()
        return not self.is_over

    async def wait_until_sent(self) -> None:
        """Wait until `rest` is sent. Break the response off if the caller takes nothing for `UNUSED_S`."""
        try:
            while self.rest:
                async with asyncio.timeout(UNUSED_S):
                    await self._changed()
        except TimeoutError, asyncio.CancelledError:
            self.fail()

    async def _changed(self) -> None:
        self._change = change = self._change or asyncio.Event()
        change.clear()
        await change.wait()

    def credit(self, taken_bytes: int) -> None:
        """Let the response continue. Afterwards `rest` is empty, or there is no room."""
        self._window = min(self._window + taken_bytes, WINDOW_BYTES)
        while self.rest and self._window > 0 and not self._link.is_paused:
            part, self.rest = bytes(self.rest[:BODY_BYTES_MAX]), self.rest[BODY_BYTES_MAX:] or b""
            self._window -= len(part) + PART_COST_BYTES
            self._link.put(END if self.is_over and not self.rest else PART, self.number, b"", part)
        if self._change is not None:
            self._change.set()

    def disconnect(self) -> None:
        """Note that the caller has left."""
        self._is_gone = self.is_over = True
        self.rest = b""
        self.credit(0)

    def fail(self) -> None:
        """End a response that the application has not completed. The request may have been applied."""
        if self._is_begun:
            self._link.put(ABORT, self.number)
        else:
            self._link.put(START, self.number, _ERROR_HEAD)
            self._link.put(END, self.number, b"", _ERROR)
        self.disconnect()
