"""Carries a WSGI response from its thread to the event loop.

State is saved, and a transaction may restart, when a response begins and when it ends. The thread waits at those two points,
so no save sees half of a change. In between, it runs ahead of the client by a bounded buffer. The event loop joins the parts
that have accumulated, so a fast stream needs few messages, and no part waits for a later one.

`ThreadResponse` runs in the thread. `Channel.relay` runs in the event loop.
"""

import asyncio
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any, Final
from wsgiref.types import WSGIApplication, WSGIEnvironment

from synod.framework.http.asgi import Message, Send, Upload, lazy_timeout
from synod.framework.runs import run_if_any

SEND_S: Final = 60.0
"""Maximum time for which a client that reads nothing holds a thread [nginx's `send_timeout`]."""

BUFFER_BYTES: Final = 1 << 20
"""The thread pauses once this much is waiting. The event loop may be sending as much again [see `bench.wsgi`]."""

MESSAGE_BYTES: Final = 1 << 16
"""Small parts are joined up to this size, since each message has a time limit [asyncio's limit for a write buffer]."""

_PART_OVERHEAD_BYTES: Final = sys.getsizeof(b"")
_BODY: Final = "http.response.body"


class Stopped(ConnectionError):
    """The rest of a response is not wanted."""


class Channel:
    """The buffer between the thread and the event loop. The thread calls `put`, `send` and `check`."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._run = run_if_any()
        self._has_work = asyncio.Event()
        self._changed = threading.Condition()
        self._parts: list[bytes] = []
        self._size_bytes = 0
        self._messages: tuple[Message, ...] = ()
        self._is_stopped = False
        self._is_finished = False

    @property
    def _is_ended(self) -> bool:
        return self._is_stopped or (self._run is not None and bool(self._run.loss))

    def check(self) -> None:
        """Raise `Stopped` if the request has ended or was canceled."""
        if self._is_ended:
            raise Stopped("the request has ended")

    def put(self, part: bytes) -> None:
        """Add a part of the body, and wait only if the buffer is then full."""
        with self._changed:
            is_first = not self._parts
            self._parts.append(part)
            self._size_bytes += len(part) + _PART_OVERHEAD_BYTES
        if is_first:
            self._loop.call_soon_threadsafe(self._has_work.set)
        if self._size_bytes >= BUFFER_BYTES:
            with self._changed:
                self._changed.wait_for(lambda: self._is_stopped or not self._parts)

    def send(self, *messages: Message) -> None:
        """Send messages after the buffered parts, and wait until that is done. Raise `Stopped` if it has failed."""
        with self._changed:
            if self._is_stopped:
                raise Stopped("the request has ended")
            self._messages = messages
        self._loop.call_soon_threadsafe(self._has_work.set)
        with self._changed:
            self._changed.wait_for(lambda: self._is_stopped or not self._messages)
            if self._messages:
                raise Stopped("the request has ended")

    def stop(self) -> None:
        """Make the thread close the response instead of producing another part."""
        with self._changed:
            self._is_stopped = True
            self._changed.notify()

    def finish(self) -> None:
        """Note that the thread has ended."""
        self._is_finished = True
        self._has_work.set()

    async def relay(self, upload: Upload, send: Send) -> None:
        """Send what the thread produces, until it has ended."""
        is_stream = False
        while not self._is_finished or self._parts:
            await self._has_work.wait()
            self._has_work.clear()
            with self._changed:
                parts, messages = self._parts, self._messages
                self._parts, self._size_bytes = [], 0
                self._changed.notify()
            for body in _joined(parts):
                if self._is_ended:
                    self.stop()  # the response now has a gap, and must not be completed
                    break
                await lazy_timeout(SEND_S, send({"type": _BODY, "body": body, "more_body": True}))
            if messages:
                upload.when_abandoned(None)  # a disconnect must not wake the thread during a save
                for message in messages:
                    if not self._is_stopped:
                        await lazy_timeout(SEND_S, send(message))
                is_stream = False
                with self._changed:
                    self._messages = ()
                    self._changed.notify()
            if not is_stream and (messages[-1].get("more_body") if messages else parts):
                is_stream = True
                upload.when_abandoned(self.stop)


def _joined(parts: list[bytes]) -> Iterator[bytes]:
    start = size = 0
    for end, part in enumerate(parts, 1):
        size += len(part)
        if size >= MESSAGE_BYTES:
            yield b"".join(parts[start:end])
            start, size = end, 0
    if size:
        yield b"".join(parts[start:])


class ThreadResponse:
    """Calls a WSGI application, and turns its response into ASGI messages."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self._status = 0
        self._headers: list[tuple[bytes, bytes]] = []
        self._is_begun = False
        self._bytes_left = sys.maxsize
        self._last_part = b""

    def produce(self, application: WSGIApplication, environ: WSGIEnvironment) -> None:
        """Send the whole response. Callbacks such as Flask's `call_on_close` run after the state has been saved."""
        self._channel.check()
        body = application(environ, self._start_response)
        try:
            is_whole = isinstance(body, list) or getattr(body, "streaming", True) is False  # Django's response
            is_unsized = is_whole and b"content-length" not in dict(self._headers)
            if is_unsized and (size := sum(map(len, body))):  # a stream is not stored for a retry
                self._headers.append((b"content-length", b"%d" % size))
            for part in body:
                self._write(part)
            head = () if self._is_begun else (self._begin(),)
            self._channel.send(*head, {"type": _BODY, "body": self._last_part})
        finally:
            if hasattr(body, "close"):
                body.close()

    def _start_response(
        self,
        status: str,
        headers: list[tuple[str, str]],
        exc_info: Any = None,  # noqa: ANN401 -- of `sys.exc_info`
    ) -> Callable[[bytes], None]:
        """An error may replace the status until the first byte of the body [PEP 3333]."""
        if exc_info is not None and self._is_begun:
            raise exc_info[1]
        self._status = int(status.partition(" ")[0])
        self._headers = [
            (name.strip().encode("latin-1").lower(), value.strip().encode("latin-1")) for name, value in headers
        ]
        return self._write

    def _begin(self) -> Message:
        if not self._status:
            raise RuntimeError("the WSGI application did not call start_response")
        self._is_begun = True
        self._bytes_left = int(dict(self._headers).get(b"content-length", sys.maxsize))
        return {"type": "http.response.start", "status": self._status, "headers": [*self._headers]}

    @property
    def _is_event_stream(self) -> bool:
        """An event stream yields an empty part to open the connection long before its first event."""
        return dict(self._headers).get(b"content-type", b"").startswith(b"text/event-stream")

    def _write(self, part: bytes) -> None:
        channel = self._channel
        if type(part) is not bytes:
            part = bytes(memoryview(part or b""))  # the application may reuse its buffer
        head = self._begin() if not self._is_begun and (part or self._is_event_stream) else None
        if part and self._last_part:
            raise RuntimeError("the application's response is longer than its Content-Length")
        self._bytes_left -= len(part)
        if part and self._bytes_left <= 0:  # the client would take the response for complete before the last save
            self._last_part = part
            if head is not None:
                channel.send(head)
            return
        channel.check()
        if head is not None:
            channel.send(head, {"type": _BODY, "body": part, "more_body": True})
        else:
            channel.put(part)
        channel.check()
