"""A TLS layer between a socket's transport and the client or peer connection above it.

A `TlsConnection` is a protocol to the transport and a transport to the connection, so neither needs to know about TLS.
Python's `ssl` works on two memory buffers here. That allows all bytes of one event loop iteration to be encrypted and
written together. It also allows handshakes to run in a thread, where they do not delay heartbeats because OpenSSL
releases the GIL.

A handshake takes about 2 ms of CPU time, or 5 ms if OpenSSL is configured to prefer the curve P-384. Thousands of
clients that connect at the same time therefore wait for seconds, but are not disconnected.
"""

import asyncio
import contextlib
import queue
import ssl
import threading
from collections.abc import Callable
from typing import Any, Final

HANDSHAKE: Final = 0x16
"""The first byte of every TLS connection. No frame of synod or ZooKeeper begins with it."""

_RECORDS: Final = range(0x14, 0x18)
"""Possible first bytes of a TLS server's answer: the types of records."""

RECORD_BYTES_MAX: Final = 16_384
"""Maximum plain text of one TLS record. A larger read returns no more."""

EARLY_BYTES_MAX: Final = 65_536
"""Maximum number of bytes held while a handshake waits for the thread; the rest stays in the socket."""

type Work = Callable[[], None]


class Handshakes:
    """A thread that computes TLS handshakes one at a time.

    Peers and clients take turns. A peer thus never waits behind a crowd of clients, and peers that
    keep redialing cannot lock out clients and health checks.
    """

    def __init__(self) -> None:
        self._waiting: queue.PriorityQueue[tuple[int, int, Work | None]] = queue.PriorityQueue()
        self._last_turns = [0, 0]  # of the latest work that was queued for peers, and for clients
        self._turn = 0  # of the work that the thread took last
        self._worker: threading.Thread | None = None

    def submit(self, work: Work, *, urgent: bool) -> None:
        """Queue a function for the thread; an urgent one is for a peer."""
        if self._worker is None:
            self._worker = threading.Thread(target=self._run, name="synod-handshakes", daemon=True)
            self._worker.start()
        kind = 0 if urgent else 1
        self._last_turns[kind] = max(self._last_turns[kind], self._turn) + 1
        self._waiting.put((self._last_turns[kind], kind, work))

    def stop(self) -> None:
        """End the thread after its present step."""
        if self._worker is not None:
            self._waiting.put((-1, 0, None))
            self._worker = None

    def _run(self) -> None:
        while True:
            turn, _, work = self._waiting.get()
            if work is None:
                return
            self._turn = turn
            work()


class TlsConnection:
    """One connection over TLS.

    Args:
        above: a connection of a client or a peer. This object becomes its `transport` immediately.
        context: with this replica's certificate, and the rules for the other side's.
        in_turn: runs one step of the handshake in a thread: see `Handshakes`.
        is_server: whether the other side has dialled.
        timeout_s: maximum time that the other side may take for its part of the handshake.
        opened: called when the handshake is done. If it raises, the connection is closed.
        failed: called with the reason if the handshake fails, or a later record.
    """

    def __init__(
        self,
        above: Any,  # noqa: ANN401 -- compiled connections have no class in common
        context: ssl.SSLContext,
        in_turn: Callable[[Work], None],
        *,
        is_server: bool,
        timeout_s: float,
        opened: Callable[[TlsConnection], None],
        failed: Callable[[Exception], None],
    ) -> None:
        self._above = above
        self._in_turn = in_turn
        self._is_server = is_server
        self._patience_s = timeout_s
        self._on_opened: Any = opened
        self._on_failed: Any = failed
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self.object = context.wrap_bio(self._incoming, self._outgoing, server_side=is_server)
        # Each request needs two calls of each. The object that `ssl` wraps takes the same arguments, and costs no Python call.
        records = getattr(self.object, "_sslobj", self.object)
        self._decrypt: Any = records.read
        self._encrypt: Any = records.write
        self._put_in: Any = self._incoming.write
        self._take_out: Any = self._outgoing.read
        self._loop = asyncio.get_running_loop()
        self._raw: Any = None
        self._early: list[bytes] = []  # received while the thread works on the handshake
        self._early_bytes = 0
        self._awaits_response = not is_server
        self._in_thread = False
        self._is_paused = False
        self._waits: asyncio.TimerHandle | None = None
        self._waits_since = 0.0
        self._is_open = False
        self._is_closing = False
        self._is_lost = False
        self._sent_bytes = 0
        self.settled: asyncio.Future[bool] = self._loop.create_future()
        """False if the other side has answered in plain text; True after the handshake, or when the connection has closed."""

    # -- the socket's side -----------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start the handshake. A server waits for the first bytes."""
        self._raw = transport
        self._above.transport = self
        self._wait()
        if not self._is_server:
            self._go_on()

    def data_received(self, data: bytes) -> None:
        """Decrypt the bytes and pass them on; during the handshake, keep them for its next step."""
        if self._is_open:
            self._put_in(data)
            self._read(min(len(data), RECORD_BYTES_MAX))
            return
        if self._is_closing:
            return
        if self._awaits_response and not self.settled.done() and data[0] not in _RECORDS:
            self.settled.set_result(False)
            self.close()
            return
        self._awaits_response = False  # later packets may begin in the middle of a record
        self._early.append(data)
        self._early_bytes += len(data)
        if self._early_bytes > EARLY_BYTES_MAX:
            self._is_paused = True
            self._raw.pause_reading()
        if not self._in_thread:
            self._go_on()

    def eof_received(self) -> bool:
        """Handle the end of the other side's data. A missing TLS close is accepted, since an incomplete frame is never used."""
        if not self._is_open:
            if not self._is_closing and not self._is_server:
                self._fail(ConnectionResetError("it closed the connection during the handshake"))
            return False
        stays = bool(self._above.eof_received())
        if not stays:
            self._say_goodbye()
        return stays

    def pause_writing(self) -> None:
        """Pass on that the socket's buffer is full."""
        if self._is_open:
            self._above.pause_writing()

    def resume_writing(self) -> None:
        """Pass on that the socket's send buffer has drained."""
        if self._is_open:
            self._above.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        """Pass on that the socket has closed."""
        self._is_lost = self._is_closing = True
        self._forget_wait()
        if not self.settled.done():
            self.settled.set_result(True)
        above = self._above
        self._above = self._on_opened = self._on_failed = None  # break the reference cycle
        above.connection_lost(exc)

    # -- the handshake ---------------------------------------------------------------------------------------

    def _wait(self) -> None:
        """Start the timer while the other side has to answer."""
        self._waits_since = self._loop.time()
        self._waits = self._loop.call_later(max(0.0, self._patience_s), self.abort)

    def _forget_wait(self) -> None:
        if self._waits is not None:
            self._waits.cancel()
            self._waits = None
            self._patience_s -= self._loop.time() - self._waits_since

    def _go_on(self) -> None:
        """Run the next step of the handshake in the thread. The time that it waits there does not count against `timeout_s`."""
        self._forget_wait()
        self._in_thread = True
        data = b"".join(self._early)
        self._early.clear()
        self._early_bytes = 0
        self._in_turn(lambda: self._step(data))

    def _step(self, data: bytes) -> None:
        """Do one step of the handshake; called by the thread, which alone uses both buffers during the step."""
        if self._is_lost:
            return  # the client has disconnected: continue with the next one
        failure: Exception | None = None
        done = False
        try:
            if data:
                self._incoming.write(data)
            self.object.do_handshake()
            done = True
        except ssl.SSLWantReadError:
            pass
        except Exception as error:  # noqa: BLE001 -- a malformed certificate may raise anything
            failure = error.with_traceback(None)  # the traceback would refer to this frame, in a cycle
        with contextlib.suppress(RuntimeError):  # the loop is closed: the process is on its way out
            self._loop.call_soon_threadsafe(self._stepped, done, failure)

    def _stepped(self, done: bool, failure: Exception | None) -> None:
        self._in_thread = False
        if self._is_lost:
            return
        self._write_out()  # after a failure this is the TLS alert that names the reason
        if self._is_closing:
            return
        if failure is not None:
            self._fail(failure)
            return
        if self._is_paused:
            self._is_paused = False
            self._raw.resume_reading()
        if not done:
            if self._early:
                self._go_on()
            else:
                self._wait()
            return
        self._is_open = True
        try:
            self._on_opened(self)
        except Exception as refusal:  # noqa: BLE001 -- as above
            self._fail(refusal)
            return
        if not self.settled.done():
            self.settled.set_result(True)
        for data in self._early:
            self._incoming.write(data)
        self._early.clear()
        self._read(RECORD_BYTES_MAX)

    def _fail(self, reason: Exception) -> None:
        """Close and report the reason, unless this side has closed already."""
        if not self._is_closing:
            self._is_closing = True
            self._on_failed(reason)
            self._raw.close()

    # -- records ---------------------------------------------------------------------------------------------

    def _read(self, size: int) -> None:
        """Decrypt the received records and pass on their text.

        Args:
            size: the number of received bytes, at most that of a record. Python allocates this much for the text. That is
                enough for a record unless its beginning was received earlier.
        """
        parts: list[bytes] = []
        has_ended = False
        failure: ssl.SSLError | None = None
        try:
            while True:
                part: bytes = self._decrypt(size)
                if not part:
                    has_ended = True
                    break
                parts.append(part)
                is_whole = len(part) < size or size == RECORD_BYTES_MAX
                if is_whole and not self._incoming.pending:
                    break
                size = RECORD_BYTES_MAX
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLZeroReturnError:
            has_ended = True
        except ssl.SSLError as error:
            failure = error.with_traceback(None)  # as in `_step`
        if self._outgoing.pending:
            self._write_out()  # the answer to a key update, or an alert
        if parts:
            self._above.data_received(parts[0] if len(parts) == 1 else b"".join(parts))
        if failure is not None:
            self._fail(failure)
        elif has_ended and not self._is_closing and not self._above.eof_received():
            self.close()

    def _write_out(self) -> None:
        out: bytes = self._take_out()
        if out:
            self._sent_bytes += len(out)
            try:  # `contextlib.suppress` takes as long as the encryption
                self._raw.write(out)
            except RuntimeError:  # uvloop's, when the handle is closed: `connection_lost` is on its way
                return

    def _say_goodbye(self) -> None:
        """Send the TLS close message, which proves to the other side that nothing was cut off."""
        if self._is_open and not self._is_closing:
            with contextlib.suppress(ssl.SSLError):  # raised because the other side has not sent its own yet
                self.object.unwrap()
            self._write_out()

    # -- the connection's side -------------------------------------------------------------------------------

    def write(self, data: bytes) -> None:
        """Encrypt and write."""
        if self._is_closing or not self._is_open or not data:
            return
        try:
            written: int = self._encrypt(data)
            while written < len(data):
                written += self._encrypt(data[written:])
        except ssl.SSLError:  # the other side has ended the connection with an alert, which `_read` reports
            self.abort()
            return
        self._write_out()

    def close(self) -> None:
        """Close once everything is sent."""
        self._say_goodbye()
        self._is_closing = True
        if self._raw is not None:
            self._raw.close()

    def write_eof(self) -> None:
        """Close the sending side. Data from the other side is still read."""
        self._say_goodbye()
        self._raw.write_eof()

    def abort(self) -> None:
        """Close immediately."""
        self._is_closing = True
        if self._raw is not None:
            self._raw.abort()

    def is_closing(self) -> bool:
        """Whether nothing is sent any more."""
        return self._is_closing or bool(self._raw.is_closing())

    def pause_reading(self) -> None:
        """Leave incoming data in the socket."""
        self._raw.pause_reading()

    def resume_reading(self) -> None:
        """Read from the socket again."""
        self._raw.resume_reading()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """See `asyncio.WriteTransport`."""
        self._raw.set_write_buffer_limits(high, low)

    def get_write_buffer_size(self) -> int:
        """Encrypted bytes that the kernel has not taken yet."""
        size: int = self._raw.get_write_buffer_size()
        return size

    def get_extra_info(self, name: str, default: object = None) -> object:
        """See `asyncio.BaseTransport`. `sent_bytes` is the number of encrypted bytes, comparable with the kernel's counters."""
        if name == "sent_bytes":
            return self._sent_bytes
        if name == "ssl_object":
            return self.object
        if name == "sslcontext":
            return self.object.context
        found: object = self._raw.get_extra_info(name, default)
        return found
