"""The end of a link that forwards writes. `_link` describes the frames.

A request needs no timer of its own at first, because most responses arrive within a millisecond. One timer for each link wakes the
requests that have waited for `LOOK_S`, and only those start to watch their caller and their time limit.

A link that has heard nothing between two looks is *stale*. A new request then waits for the answer to a ping, because a request
that was never sent to a dead machine can go to the next owner, whatever its handler does.

A link is *retired* after a farewell, after `SILENT_S` without any frame, or after `KEPT_S` without a request. It then takes no new
requests, and closes when its last response has arrived. The next request opens another link.

Start with `Links.open`, then `Link.call` and `Call.pass_back`.
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable
from typing import Final

from synod.formats.services import Instance
from synod.framework.http.asgi import UNAPPLIED, Send, Upload
from synod.runtime.platform import discard_unsent

from ._client import CONNECT_S, KEPT_S, connect, peer_of
from ._connection import Broken, NotSent
from ._forward import LOOK_S, MISDIRECTED, Misdirected, headers_for_caller
from ._link import (
    ABORT,
    BODY_BYTES_MAX,
    CANCEL,
    CREDIT,
    END,
    FAREWELL,
    HELLO,
    LINK_VERSION,
    PART,
    PART_COST_BYTES,
    PING,
    REFUSED,
    REQUEST,
    START,
    WELCOME,
    WINDOW_BYTES,
    BadFrame,
    LinkProtocol,
)
from ._parser import Headers

PING_S: Final = 1.0
"""Silence after which the owner is asked for a frame, while requests are in flight."""

SILENT_S: Final = 3.0
"""Silence after which new requests use a new connection: a firewall or NAT may have forgotten this one."""


class Links:
    """The links of one instance to the others. They belong to the instance's event loop."""

    def __init__(self, connect_s: float | None = None) -> None:
        self.connect_s = connect_s or CONNECT_S
        """Maximum time for a new connection."""
        self.writable: dict[str, Link] = {}
        """By the owner's name: the links that can take a request immediately."""
        self._current: dict[str, Link] = {}  # also those that are connecting, or whose buffer is full
        self._all: dict[Link, None] = {}  # also the retired ones
        self._is_closed = False

    def is_heard(self, name: str) -> bool:
        """Return whether an instance still answers pings."""
        link = self._current.get(name)
        return link is not None and (link.is_writable or link.is_stale)

    async def open(self, owner: Instance, has_moved: Callable[[], bool] = bool) -> Link:
        """Return a writable link to an instance, within twice `connect_s`, unless the request's key moves first.

        Raises:
            NotSent: there is none.
        """
        link = self._current.get(owner.name)
        if link is None:
            if self._is_closed:
                raise NotSent("this process is closing its connections: nothing was sent")
            link = self._current[owner.name] = Link(owner, self._changed)
            self._all[link] = None
            link.start(self.connect_s)
        try:
            async with asyncio.timeout(2 * self.connect_s):  # a connection has its own limit, and a better message
                while not link.is_writable and not link.is_retired:
                    if has_moved():
                        raise NotSent(f"{owner.address} has lost the key: the request was not applied")
                    link.refresh()
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(LOOK_S):
                            await link.changed()
        except TimeoutError:
            raise NotSent(f"{owner.address} does not read its requests: the request was not applied") from None
        if link.is_retired:
            raise NotSent(f"{link.why_retired}: the request was not applied") from link.cause
        return link

    def _changed(self, link: Link) -> None:
        name = link.owner.name
        if link.is_closed:
            self._all.pop(link, None)
        if self._current.get(name) is link:
            self.writable.pop(name, None)
            if link.is_retired:
                del self._current[name]
            elif link.is_writable:
                self.writable[name] = link

    def close(self) -> None:
        """Close all links. Requests in flight fail with `Broken`."""
        self._is_closed = True
        for link in list(self._all):
            link.close("this process is closing its connections")


class Call:
    """One request on a link, and what has arrived of its response."""

    __slots__ = (
        "_failure",
        "_headers",
        "_link",
        "_number",
        "_parts",
        "_status",
        "_unread_bytes",
        "is_complete",
        "pending",
    )

    def __init__(self, link: Link, number: int) -> None:
        self.pending: asyncio.Future[None] = link.loop.create_future()
        """Done when something has arrived or failed, or after `LOOK_S`."""
        self.is_complete = False
        self._link = link
        self._number = number
        self._status = 0
        self._headers: Headers = []
        self._parts: deque[bytes] = deque()
        self._unread_bytes = 0
        self._failure: Exception | None = None

    def take(self, kind: int, head: bytes, body: bytes) -> None:
        """Take a frame of the response.

        Raises:
            ValueError: it violates the protocol.
        """
        if kind == START and not self._status:
            status, *fields = head.split(b"\n")
            if not 100 <= (code := int(status)) <= 999:
                raise BadFrame(f"a response has the status {code}")
            self._headers = headers_for_caller(code, zip(map(bytes.lower, fields[::2]), fields[1::2], strict=True))
            self._status = code  # last, so that no part of an invalid frame reaches the caller
        elif kind in (PART, END) and self._status:
            self._parts.append(body)
            self._unread_bytes += len(body) + PART_COST_BYTES
            if self._unread_bytes > WINDOW_BYTES + BODY_BYTES_MAX + PART_COST_BYTES:
                raise BadFrame("a response has exceeded its window")
            self.is_complete = kind == END
        else:
            raise BadFrame(f"a frame of kind {kind} is unexpected")
        if not self.pending.done():
            self.pending.set_result(None)

    def fail(self, why: str, *, was_processed: bool) -> None:
        """End the call without a complete response. `was_processed` is False only if that is certain."""
        if was_processed or self._status:
            self._failure = Broken(f"{why}: the request may have been applied", is_begun=bool(self._status))
        else:
            self._failure = NotSent(f"{why}: the request was not applied")
        self.wake()

    def wake(self) -> None:
        """Let the request's task continue."""
        if not self.pending.done():
            self.pending.set_result(None)

    def peek(self) -> tuple[Headers, bytes]:
        """Return the headers and the body that have arrived, without consuming them."""
        return self._headers, b"".join(self._parts)

    def abandon(self, *, is_settled: bool = False) -> None:
        """Tell the owner that nobody waits for the rest of the response."""
        self._link.cancel(self._number, b"settled" * is_settled)

    async def follow(self, upload: Upload, send: Send) -> None:
        """Like `pass_back`, but return when the caller disconnects."""
        if self.is_complete:
            await self.pass_back(send)
            return
        try:
            async with asyncio.timeout(None) as presence:
                upload.when_abandoned(lambda: presence.reschedule(0))
                try:
                    await self.pass_back(send)
                finally:
                    upload.when_abandoned(None)
        except TimeoutError:
            if not presence.expired():
                raise

    async def pass_back(self, send: Send) -> None:
        """Send the response to the caller as it arrives.

        Raises:
            Misdirected: the peer does not own the key. Nothing was sent to the caller.
            NotSent: the peer did not process the request. Nothing was sent to the caller.
            Broken: the peer may have processed the request.
        """
        while not self._status:
            await self._next_frame()
        if self._status == MISDIRECTED and UNAPPLIED in self._headers:  # otherwise the 421 is the application's
            raise Misdirected(f"{self._link.owner.address} does not own the key of this request: it was not applied")
        await send({"type": "http.response.start", "status": self._status, "headers": self._headers})
        has_body, taken_bytes, has_more = self._status not in (204, 304), 0, True
        while has_more:
            while not self._parts:
                await self._next_frame()
            part = self._parts.popleft()
            has_more = bool(self._parts) or not self.is_complete
            await send({"type": "http.response.body", "body": part if has_body else b"", "more_body": has_more})
            taken_bytes += len(part) + PART_COST_BYTES
            if taken_bytes >= WINDOW_BYTES // 2 and not self.is_complete:
                self._link.put(CREDIT, self._number, b"%d" % taken_bytes)
                self._unread_bytes -= taken_bytes
                taken_bytes = 0

    async def _next_frame(self) -> None:
        if self._failure is not None:
            raise self._failure
        self.pending = self._link.loop.create_future()
        await self.pending


class Link(LinkProtocol):
    """A connection to one owner.

    Args:
        owner: the other instance.
        on_change: called when `is_writable`, `is_retired` or `is_closed` may have changed.
    """

    def __init__(self, owner: Instance, on_change: Callable[[Link], None]) -> None:
        super().__init__()
        self.owner = owner
        self.is_writable = False
        self.is_stale = False
        self.is_retired = False
        self.is_closed = False
        self.why_retired = ""
        self.cause: BaseException | None = None
        """The error that prevented a connection."""
        self._on_change = on_change
        self._change = asyncio.Event()
        self._is_connected = False
        self._is_welcome = False
        self._is_full = False
        self._is_asked = False  # whether a request waits for the answer to a ping
        self._calls: dict[int, Call] = {}
        self._number = 0  # of the latest request
        self._written = 0  # the latest request that was passed to the transport
        self._looked = 0  # the latest request at the last look
        self._woken = 0  # the latest request at the look before that
        self._has_heard = False
        self._heard_at = self._pinged_at = 0.0
        self._is_looking = False
        self._timer: asyncio.TimerHandle | None = None
        self._opening: asyncio.Task[None] | None = None

    def start(self, connect_s: float) -> None:
        """Begin to connect."""
        self._opening = self.loop.create_task(self._open(connect_s), context=self.context.copy())

    async def _open(self, connect_s: float) -> None:
        address, until = self.owner.address, self.loop.time() + connect_s
        try:
            await connect(peer_of(self.owner), lambda: self, connect_s)
            async with asyncio.timeout_at(until):
                while not self._is_welcome and not self.is_closed:
                    await self.changed()
        except NotSent as failure:
            self.cause = failure.__cause__
            self.close(f"{address} cannot be reached ({str(self.cause) or 'timed out'})")
        except TimeoutError:
            self.close(f"{address} did not accept a link within {connect_s:g} s")

    @property
    def silence_s(self) -> float:
        """For how long the owner has not been heard, while a request is in flight."""
        return 0.0 if self._has_heard else self.loop.time() - self._heard_at

    async def changed(self) -> None:
        """Wait until the state of the link may have changed."""
        await self._change.wait()

    def _tell(self) -> None:
        self._change.set()
        self._change.clear()
        self._on_change(self)

    # -- requests -------------------------------------------------------------------------------------

    def call(self, head: bytes, body: bytes) -> Call:
        """Send a request. The link must be writable."""
        number = self._number = self._number + 1
        call = self._calls[number] = Call(self, number)
        self.put(REQUEST, number, head, body)
        if not self._is_looking:
            self._start_looking()
        return call

    def refresh(self) -> None:
        """Ask the owner of a stale link for a frame."""
        if self.is_stale and not self._is_asked:
            self._is_asked = True
            self.put(PING, 0)
            if not self._is_looking:
                self._start_looking()

    def _start_looking(self) -> None:
        self._is_looking, self._heard_at = True, self.loop.time()
        self._after(LOOK_S, self._look)

    def cancel(self, number: int, head: bytes = b"") -> None:
        """Forget a request, and tell the owner unless the request is over."""
        if self._calls.pop(number, None) is not None:
            self.put(CANCEL, number, head)

    def flush(self) -> None:
        """Write the frames, and note which requests may now reach the owner."""
        if not self.transport.is_closing():
            self._written = self._number
        super().flush()

    def frame_received(self, kind: int, number: int, head: bytes, body: bytes) -> None:
        """Handle a frame of the owner."""
        self._has_heard = True
        if self.is_stale:
            self.is_stale = self._is_asked = False
            self._update()
        if START <= kind <= END:
            call = self._calls.get(number)
            if call is not None:  # else it was cancelled
                call.take(kind, head, body)
                if kind == END:
                    del self._calls[number]
        elif kind in (ABORT, REFUSED):
            if (call := self._calls.pop(number, None)) is not None:
                why = "has broken off its response" if kind == ABORT else "has too many requests in flight"
                call.fail(f"{self.owner.address} {why}", was_processed=kind == ABORT)
        elif kind == WELCOME and not self._is_welcome and not self.is_closed:
            self._is_welcome = True
            self._after(KEPT_S, self._close_unused)
            self.resume_writing()
        elif kind == FAREWELL:
            why = f"{self.owner.address} has closed the link"
            for later in [later for later in self._calls if later > number]:
                self._calls.pop(later).fail(why, was_processed=False)
            self._retire(why)
        elif kind != PING:
            raise BadFrame(f"a frame of kind {kind} is unexpected")

    # -- timers ---------------------------------------------------------------------------------------

    def _after(self, seconds: float, callback: Callable[[], None]) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self.loop.call_later(seconds, callback, context=self.context)

    def _look(self) -> None:
        """Wake the requests that have waited since the last look, and check that the owner is heard."""
        for number in range(self._woken + 1, self._looked + 1):
            if number in self._calls:
                self._calls[number].wake()
        is_busy = bool(self._calls) or self._looked < self._number or self._is_asked or self._has_heard
        if not self._has_heard and not self.is_stale:
            self.is_stale = True
            self._update()
        self._woken, self._looked = self._looked, self._number
        now = self.loop.time()
        if self._has_heard:
            self._has_heard, self._heard_at = False, now
        elif now - self._heard_at > SILENT_S:
            self._retire(f"{self.owner.address} has been silent for {SILENT_S:g} s")
        elif now - max(self._heard_at, self._pinged_at) > PING_S:
            self._pinged_at = now
            self.put(PING, 0)
        if self.is_retired and not self._calls:
            self.close(self.why_retired)
        elif is_busy:
            self._after(LOOK_S, self._look)
        else:
            self._is_looking = False
            self._after(KEPT_S, self._close_unused)

    def _close_unused(self) -> None:
        self.close("the link was unused")

    # -- the connection -------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Present the secret."""
        self.transport, self._is_connected = transport, True  # type: ignore[assignment]  # uvloop's is no subclass
        self.put(HELLO, LINK_VERSION, self.owner.secret.encode())
        if self.is_closed:
            self.transport.abort()

    def pause_writing(self) -> None:
        """Let new requests wait, because the owner reads more slowly than they arrive."""
        self._is_full = True
        self._update()

    def resume_writing(self) -> None:
        """Let new requests pass."""
        self._is_full = False
        self._update()

    def _update(self) -> None:
        self.is_writable = self._is_welcome and not (self.is_retired or self.is_stale or self._is_full)
        self._tell()

    def violated(self, failure: ValueError) -> None:
        """Close the connection."""
        self.close(f"{self.owner.address} has sent an invalid frame ({failure})")

    def connection_lost(self, exc: Exception | None) -> None:
        """Fail the requests in flight."""
        self._is_connected = False
        self.close(f"the connection to {self.owner.address} was lost{'' if exc is None else f' ({exc})'}")

    def _retire(self, why: str) -> None:
        if not self.is_retired:
            self.is_retired, self.is_writable, self.why_retired = True, False, why
            self._tell()
        if not self._calls:
            self.close(why)

    def close(self, why: str) -> None:
        """Close the connection now. Every request that was written to it may have been applied."""
        if self.is_closed:
            return
        self.is_closed = self.is_retired = True
        self.is_writable, self.why_retired = False, self.why_retired or why
        calls, self._calls = self._calls, {}
        for number, call in calls.items():
            call.fail(why, was_processed=number <= self._written)
        if self._timer is not None:
            self._timer.cancel()
        if self._is_connected:
            discard_unsent(self.transport)  # a request could arrive long after its retry
            self.transport.abort()
        elif self._opening is not None:
            self._opening.cancel()
        self._tell()
