"""A connection between a caller and a worker. Both ends use `Channel` to send and receive frames.

`_frames` says what the frames mean. On the wire, a frame consists of:

    1 byte     its kind
    4 bytes    the length of its payload
    the payload

`send` never waits, and an exchange carries only one value in each direction. So the worker's slots limit the memory for values:
a caller may send a value only in a slot, and the worker keeps that slot until `wait_until_sent` says that a large result has left.
Without that wait, the handlers would run ahead of a slow network, and each result would wait in the buffer of its own connection.

A channel has no timer of its own. Its owner calls `tick` regularly, and the channel measures silence by counting those calls. So
a pause of this process does not look like silence of the peer.
"""

import asyncio
import math
import struct
from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

from synod.client._internal import close_copy, leave_to_parent_at_fork
from synod.runtime.platform import discard_unsent

from ._frames import TICK_S, Kind
from ._values import ENCODED_BYTES_MAX

PAYLOAD_BYTES_MAX: Final = ENCODED_BYTES_MAX + 1024
"""The largest encoded value, plus a margin for the `RESULT_HEAD` that precedes a handler's result."""

LARGE_BYTES: Final = 64 << 10
"""The size from which data counts as large. It decides two things:

- Small parts of a frame are joined into one write, because a copy costs less than a system call. A large part is not joined.
- The kernel accepts a small frame immediately. A large frame may remain in the transport's buffer until the peer reads it.
"""

_PREFIX: Final = struct.Struct(">BI")
"""What precedes the payload of each frame: the frame's kind, and the payload's length."""

_KIND_BY_NUMBER: Final = {kind.value: kind for kind in Kind}

_KINDS_THAT_END_THE_CONNECTION: Final = (Kind.DECLINED, Kind.LOCK_LOST)
"""A worker sends these frames with `send_last`, and then waits for the caller to close the connection."""


class Closed(Exception):
    """The connection has ended.

    The message completes a sentence that starts with the peer's name, such as "has closed the connection".
    """


class Silent(Exception):
    """A `read` has timed out, because the peer has sent nothing. The connection is still open."""


class Frame(NamedTuple):
    """A received frame."""

    kind: Kind
    payload: memoryview

    @property
    def reason(self) -> str:
        """The payload as text. Only LOCKED and DECLINED frames carry a reason."""
        return str(self.payload, "utf-8", "replace")


class Channel(asyncio.Protocol):
    """One end of a connection. Its owner must call `tick` every `TICK_S`. Only one task at a time may wait in it.

    Args:
        on_closed: called once, when the connection has ended.
        payload_bytes_max: the limit for received frames. A larger payload ends the connection.

    Attributes:
        silent_s: the time since this end last sent a frame or received a byte. It advances only in `tick`.
        received_bytes: the total so far, including discarded input. A stopping worker watches it to see that a caller is alive.
        on_may_save: is called for a MAY_SAVE frame, which arrives while no task reads.
        has_sent_last_frame: whether `send_last` was called. The channel then sends nothing more, and discards all input.
        has_sent_large: whether the latest frame from `send` was large. The peer may then still be downloading that frame, so a
            stopping worker waits longer before it closes the connection.
    """

    transport: asyncio.Transport

    def __init__(self, on_closed: Callable[[Channel], object], payload_bytes_max: int = PAYLOAD_BYTES_MAX) -> None:
        self.payload_bytes_max = payload_bytes_max
        self.silent_s = 0.0
        self.received_bytes = 0
        self.has_sent_large = False
        self.has_sent_last_frame = False
        self.on_may_save: Callable[[], None] = lambda: None
        self._on_closed = on_closed
        self._loop = asyncio.get_running_loop()
        self._close_reason: str | None = None  # None while the connection is open
        self._send_buffer: list[bytes] = []  # small parts that will be joined into one write

        # Received bytes collect in `_partial_frame` until they form a frame, which then waits in `_unread_frames`.
        self._partial_frame: list[bytes] = []
        self._missing_bytes = _PREFIX.size  # to complete the prefix or, once the prefix is known, the whole frame
        self._unread_frames: deque[Frame] = deque()

        self._is_writing_paused = False

        # The future on which `read` or `wait_until_sent` waits, and the timeout of that call.
        self._read_waiter: asyncio.Future[None] | None = None
        self._read_silent_s_max = math.inf

    @property
    def is_open(self) -> bool:
        """Whether the connection is open, as far as this end knows."""
        return self._close_reason is None

    # -- sending --------------------------------------------------------------------------------------

    def send(self, kind: Kind, *parts: bytes, has_more: bool = False) -> None:
        """Send one frame, whose payload is the concatenation of `parts`.

        If the connection has ended, the frame is dropped without an error. `read` reports the end of the connection.

        Args:
            kind: of the frame.
            parts: of the payload.
            has_more: whether another frame follows immediately. This frame is then buffered, so that both share one write.
        """
        if self._close_reason is not None or self.has_sent_last_frame or self.transport.is_closing():
            return
        payload_bytes = sum(map(len, parts))
        self.silent_s = 0.0
        self.has_sent_large = payload_bytes >= LARGE_BYTES
        self._send_buffer.append(_PREFIX.pack(kind, payload_bytes))
        for part in parts:
            if len(part) < LARGE_BYTES:
                self._send_buffer.append(part)
            else:
                self._flush_send_buffer()  # first, to keep the bytes in order
                self._write(part)
        if not has_more:
            self._flush_send_buffer()

    def send_last(self, kind: Kind, payload: bytes) -> None:
        """Send a final frame, and discard all input from now on. The peer closes the connection when it receives the frame.

        This end leaves the connection open, because the peer may still be uploading. The kernel would respond to that upload
        with a TCP reset, which could destroy the final frame before the peer has read it.
        """
        # A large result may still be in transit ahead of this small frame, so `send` must not clear `has_sent_large`.
        had_sent_large = self.has_sent_large
        self.send(kind, payload)
        self.has_sent_large = had_sent_large

        self.has_sent_last_frame = True
        self._partial_frame.clear()
        self._unread_frames.clear()

    async def wait_until_sent(self, silent_s_max: float) -> None:
        """Wait until the kernel has taken all frames, the connection has ended, or the peer has been silent for this long.

        A peer that is downloading sends heartbeats, so only a frozen peer is silent.
        """
        # A TLS transport passes a write of any size on to the socket's transport, whose buffer it does not count. Only a further
        # write stays in its own buffer, until that other buffer has drained.
        self._write(_PREFIX.pack(Kind.BEAT, 0))
        if self.transport.is_closing() or not self.transport.get_write_buffer_size():
            return
        self.transport.set_write_buffer_limits(high=1, low=0)  # so writing is paused until the buffer is empty
        try:
            while self._is_writing_paused and self._close_reason is None and self.silent_s < silent_s_max:
                self._read_silent_s_max = silent_s_max
                self._read_waiter = self._loop.create_future()
                await self._read_waiter
        finally:
            if not self.transport.is_closing():
                self.transport.set_write_buffer_limits()

    def _flush_send_buffer(self) -> None:
        self._write(b"".join(self._send_buffer))
        self._send_buffer.clear()

    def _write(self, data: bytes) -> None:
        # If an earlier write of the same frame has failed, the transport is already closing.
        if data and not self.transport.is_closing():
            self.transport.write(data)

    # -- reading --------------------------------------------------------------------------------------

    @property
    def has_frames(self) -> bool:
        """Whether a frame is waiting, so that `read` would return immediately."""
        return bool(self._unread_frames)

    async def read(self, silent_s_max: float = math.inf) -> Frame:
        """Return the next frame. Frames that arrived before the connection ended can still be read.

        Raises:
            Closed: the connection has ended, and no frame is left.
            Silent: the connection has been silent for `silent_s_max`. Silence before this call counts too.
        """
        while not self._unread_frames:
            if self._close_reason is not None:
                raise Closed(self._close_reason)
            if self.silent_s >= silent_s_max:
                raise Silent(f"has not responded for {silent_s_max:g} s")
            self._read_silent_s_max = silent_s_max
            self._read_waiter = self._loop.create_future()
            await self._read_waiter
        return self._unread_frames.popleft()

    def tick(self) -> None:
        """Send a heartbeat during a long download, advance `silent_s`, and time out a waiting `read`."""
        # The sender of a large frame cannot see the progress of its upload. Without heartbeats, it would mistake a slow
        # network for a silent peer.
        was_active_since_last_tick = self.silent_s == 0
        if self._partial_frame and was_active_since_last_tick:
            self.send(Kind.BEAT)

        self.silent_s += TICK_S  # after the heartbeat, which must not count as activity in the next tick
        if self.silent_s >= self._read_silent_s_max:
            self._wake_reader()

    def _wake_reader(self) -> None:
        """Make a waiting `read` or `wait_until_sent` check its conditions again."""
        if self._read_waiter is not None and not self._read_waiter.done():
            self._read_waiter.set_result(None)

    # -- closing --------------------------------------------------------------------------------------

    def close(self, reason: str) -> None:
        """End the connection immediately with a TCP reset. `reason` becomes the message of `Closed`.

        The kernel drops the data that it has not delivered yet. Otherwise a request's value could arrive much later, and start
        a handler after the caller has given up.
        """
        if self._close_reason is None:
            discard_unsent(self.transport)
            self.transport.abort()
            self._mark_closed(reason)

    def close_without_reset(self) -> None:
        """End the connection immediately, but let the kernel deliver the data that it has already accepted."""
        if self._close_reason is None:
            self.transport.abort()
            self._mark_closed("was closed")

    def left_to_parent(self) -> None:
        """Close the inherited copy of the socket. This is called in the child process after a fork.

        The child's copy would keep the connection open after the parent has died, so the peer would not notice that death.
        """
        if self._close_reason is None and not self.transport.is_closing():
            connection = self.transport.get_extra_info("socket")
            if connection is not None and connection.fileno() >= 0:
                close_copy(connection.fileno())

    def _mark_closed(self, reason: str) -> None:
        self._close_reason = reason
        self._partial_frame.clear()
        self._wake_reader()
        self._on_closed(self)

    # -- called by asyncio ----------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]  # always a stream
        """Store the transport, and arrange that `left_to_parent` is called after a fork."""
        self.transport = transport
        leave_to_parent_at_fork(self)

    def connection_lost(self, exc: Exception | None) -> None:
        """Record that the peer or the network has ended the connection, unless this end closed it first."""
        if self._close_reason is None:
            self._mark_closed("has closed the connection" if exc is None else f"has lost the connection ({exc})")

    def pause_writing(self) -> None:
        """Record that the transport's buffer is above its limit."""
        self._is_writing_paused = True

    def resume_writing(self) -> None:
        """End `wait_until_sent`."""
        self._is_writing_paused = False
        self._wake_reader()

    def data_received(self, data: bytes) -> None:
        """Collect chunks, and join them only when enough bytes have arrived. So a large payload is not copied for each chunk."""
        self.silent_s = 0.0
        self.received_bytes += len(data)
        if self.has_sent_last_frame or self._close_reason is not None:
            return
        self._partial_frame.append(data)
        self._missing_bytes -= len(data)
        if self._missing_bytes <= 0:
            self._parse_frames(memoryview(b"".join(self._partial_frame)))

    def _parse_frames(self, data: memoryview) -> None:
        """Queue the complete frames at the start of `data`, and keep the remaining bytes as the partial frame."""
        while True:
            if len(data) < _PREFIX.size:
                needed_bytes = _PREFIX.size
                break
            kind_number, payload_bytes = _PREFIX.unpack_from(data)
            if kind_number not in _KIND_BY_NUMBER or payload_bytes > self.payload_bytes_max:
                self.close("does not speak the protocol of synod's workers")
                return
            frame_bytes = _PREFIX.size + payload_bytes
            if len(data) < frame_bytes:
                needed_bytes = frame_bytes
                break

            kind = _KIND_BY_NUMBER[kind_number]
            if kind is Kind.MAY_SAVE:
                self.on_may_save()
            elif kind is not Kind.BEAT:  # a heartbeat only resets `silent_s`, as `data_received` has done
                self._unread_frames.append(Frame(kind, data[_PREFIX.size : frame_bytes]))
                self._wake_reader()
            if kind in _KINDS_THAT_END_THE_CONNECTION:
                # This cannot be left to `read`: the frame may arrive on an idle connection, which no task is reading.
                self.close("has ended the connection")
                return
            data = data[frame_bytes:]

        self._partial_frame = [bytes(data)] if data else []
        self._missing_bytes = needed_bytes - len(data)
