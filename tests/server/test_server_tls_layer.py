"""The TLS layer between a transport and a connection, tested in memory without sockets."""

from __future__ import annotations

import asyncio
import gc
import ssl
import threading
import weakref
from collections.abc import Callable
from pathlib import Path

import pytest

from _certificates import replica_files
from _tls import client_context, user_files
from synod.certs import load
from synod.server._clients import ClientConnection
from synod.server._tls import Handshakes, TlsConnection


class Socket:
    """A transport that keeps the written bytes until the test takes them."""

    def __init__(self) -> None:
        self.written = bytearray()
        self.taken = 0
        self.closed = ""
        self.reads = True

    def write(self, data: bytes) -> None:
        self.written += data

    def take(self) -> bytes:
        taken = bytes(self.written[self.taken :])
        self.taken = len(self.written)
        return taken

    def get_write_buffer_size(self) -> int:
        return len(self.written) - self.taken

    def get_extra_info(self, name: str, default: object = None) -> object:
        return default

    def is_closing(self) -> bool:
        return bool(self.closed)

    def close(self) -> None:
        self.closed = self.closed or "close"

    def abort(self) -> None:
        self.closed = "abort"

    def pause_reading(self) -> None:
        self.reads = False

    def resume_reading(self) -> None:
        self.reads = True


class Above:
    """The connection that uses the layer."""

    def __init__(self) -> None:
        self.transport: TlsConnection | None = None
        self.data = bytearray()
        self.ended = self.lost = False

    def data_received(self, data: bytes) -> None:
        self.data += data

    def eof_received(self) -> bool:
        self.ended = True
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        self.lost = True


Work = Callable[[], None]


def at_once(work: Work) -> None:
    """Run a step at once instead of in a thread."""
    work()


class Pair:
    """A client, and the server's side of its connection."""

    def __init__(
        self, directory: Path, in_turn: Callable[[Work], None], version: ssl.TLSVersion = ssl.TLSVersion.TLSv1_3
    ) -> None:
        context = client_context(user_files(directory))
        context.maximum_version = version
        self.incoming, self.outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self.client = context.wrap_bio(self.incoming, self.outgoing, server_hostname="localhost")
        self.socket, self.above = Socket(), Above()
        self.failures: list[Exception] = []
        self.server = TlsConnection(
            self.above,
            load(replica_files(directory)).server,
            in_turn,
            is_server=True,
            timeout_s=10.0,
            opened=lambda tls: None,
            failed=self.failures.append,
        )
        self.server.connection_made(self.socket)

    async def pass_on(self, size: int = 1 << 20) -> None:
        """Pass the written bytes to the other side, in parts of `size` bytes towards the server."""
        data = self.outgoing.read()
        for at in range(0, len(data), size):
            self.server.data_received(data[at : at + size])
            await asyncio.sleep(0)
        self.incoming.write(self.socket.take())

    async def greet(self, size: int = 1 << 20) -> None:
        while True:
            try:
                self.client.do_handshake()
            except ssl.SSLWantReadError:
                await self.pass_on(size)
            else:
                return

    def read(self) -> bytes:
        """All data that the client has received; ends with a question mark if the server has not sent a TLS close."""
        found = b""
        try:
            while part := self.client.read(1 << 16):
                found += part
        except ssl.SSLWantReadError:
            return found + b"?"
        return found


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3], ids=["1.2", "1.3"])
@pytest.mark.parametrize("size", [1, 1 << 20], ids=["bytes", "flights"])
async def test_all_written_data_arrives(tmp_path, version, size) -> None:
    """Data arrives complete however TCP splits it, also data that comes with the end of the handshake."""
    pair = Pair(tmp_path, at_once, version)
    await pair.greet(size)
    pair.client.write(b"first ")
    pair.client.write(b"words")
    await pair.pass_on(size)
    assert pair.above.data == b"first words"
    large = bytes(range(256)) * 1_000
    pair.server.write(large)
    await pair.pass_on()
    assert pair.read() == large + b"?"
    pair.client.write(large)
    await pair.pass_on()
    assert pair.above.data == b"first words" + large
    assert pair.failures == []


async def test_each_side_gets_a_tls_close(tmp_path) -> None:
    """A connection is closed after all written data, with a TLS close that proves that nothing was cut off."""
    pair = Pair(tmp_path, at_once)
    await pair.greet()
    await pair.pass_on()
    pair.server.write(b"last words")
    pair.server.close()
    assert pair.socket.closed == "close"
    await pair.pass_on()
    assert pair.read() == b"last words"

    pair = Pair(tmp_path, at_once)
    await pair.greet()
    pair.client.write(b"ruok")
    with pytest.raises(ssl.SSLWantReadError):
        pair.client.unwrap()
    await pair.pass_on()
    assert (pair.above.data, pair.above.ended, pair.socket.closed) == (b"ruok", True, "close")


async def test_a_changed_record_ends_the_connection(tmp_path) -> None:
    """A record that was changed on its way ends the connection."""
    pair = Pair(tmp_path, at_once)
    await pair.greet()
    await pair.pass_on()
    pair.client.write(b"transfer 10")
    data = bytearray(pair.outgoing.read())
    data[-1] ^= 1
    pair.server.data_received(bytes(data))
    assert pair.above.data == b""
    assert pair.socket.closed == "close"
    assert len(pair.failures) == 1


async def test_waiting_for_the_thread_does_not_count_as_the_clients_time(tmp_path, monkeypatch) -> None:
    """The wait for the handshake thread does not count against a client's timeout: thousands may reconnect at once."""
    loop = asyncio.get_running_loop()
    held: list[Work] = []
    late, clock = [0.0], loop.time
    monkeypatch.setattr(loop, "time", lambda: clock() + late[0])
    pair = Pair(tmp_path, held.append)
    with pytest.raises(ssl.SSLWantReadError):
        pair.client.do_handshake()
    await pair.pass_on()
    late[0] += 1_000.0
    for _ in range(3):
        await asyncio.sleep(0)
    assert pair.socket.closed == ""
    held.pop()()
    await asyncio.sleep(0)
    assert pair.socket.written
    late[0] += 1_000.0  # now the client is slow
    for _ in range(3):
        await asyncio.sleep(0)
    assert pair.socket.closed == "abort"


async def test_a_disconnected_client_costs_no_handshake(tmp_path) -> None:
    """The handshake of a client that has disconnected is skipped."""
    held: list[Work] = []
    pair = Pair(tmp_path, held.append)
    with pytest.raises(ssl.SSLWantReadError):
        pair.client.do_handshake()
    await pair.pass_on()
    pair.server.connection_lost(None)
    held.pop()()
    await asyncio.sleep(0)
    assert pair.above.lost
    assert not pair.socket.written


def test_handshakes_with_replicas_go_first() -> None:
    """Handshakes with peers go first, because without a quorum the cell serves no client."""
    handshakes, begins, ends, order = Handshakes(), threading.Event(), threading.Event(), []
    handshakes.submit(begins.wait, urgent=False)
    for name in ("first client", "second client"):
        handshakes.submit(lambda name=name: order.append(name), urgent=False)
    handshakes.submit(lambda: order.append("replica"), urgent=True)
    handshakes.submit(ends.set, urgent=False)
    begins.set()
    assert ends.wait(30)
    handshakes.stop()
    assert order == ["replica", "first client", "second client"]


def test_replicas_that_keep_redialing_do_not_lock_out_clients() -> None:
    """A replica with wrong `[[peers]]` on a busy machine always has a handshake waiting. It must still serve `/healthz`."""
    handshakes, begins, ends, order = Handshakes(), threading.Event(), threading.Event(), []
    handshakes.submit(begins.wait, urgent=True)
    for _ in range(100):
        handshakes.submit(lambda: order.append("replica"), urgent=True)
    handshakes.submit(lambda: order.append("client"), urgent=False)
    handshakes.submit(ends.set, urgent=True)
    begins.set()
    assert ends.wait(30)
    handshakes.stop()
    assert "client" in order[:2]


async def test_a_closed_connection_leaves_no_garbage(tmp_path) -> None:
    """A closed connection is in no reference cycle: it has 18 KiB, and garbage is rarely collected."""
    pair = Pair(tmp_path, at_once)
    await pair.greet()
    await pair.pass_on()
    pair.server.connection_lost(None)
    above = weakref.ref(pair.above)
    gc.disable()
    try:
        del pair
        assert above() is None
    finally:
        gc.enable()


@pytest.mark.requires("pure")  # a compiled connection accepts only a real host
async def test_tls_overhead_does_not_count_as_read_data(tmp_path) -> None:
    """The overhead of TLS does not count as data that the client has read: the kernel counts encrypted bytes."""

    class Host:
        def client_flow(self, conn: int, *, full: bool) -> None:
            """Do nothing."""

    pair = Pair(tmp_path, at_once)
    await pair.greet()
    await pair.pass_on()
    client = ClientConnection(Host())
    client.transport = pair.server
    before = client._taken()
    for _ in range(10):
        client.send(b"event")
    assert client._taken() == before
    pair.socket.taken += 1
    assert client._taken() == before + 1


@pytest.mark.parametrize("is_tls", [True, False])
async def test_only_the_first_byte_of_a_response_tells_whether_it_is_tls(tmp_path: Path, is_tls: bool) -> None:
    """A real network splits the handshake into packets, which begin anywhere. A caller could fall back to plaintext."""
    pair, socket = Pair(tmp_path, at_once), Socket()
    context = client_context(user_files(tmp_path))
    context.check_hostname = False
    caller = TlsConnection(
        Above(), context, at_once, is_server=False, timeout_s=10.0, opened=lambda tls: None, failed=pair.failures.append
    )
    caller.connection_made(socket)
    while not caller.settled.done():
        await asyncio.sleep(0)
        if hello := socket.take():
            pair.server.data_received(hello)
        response = pair.socket.take() if is_tls else b"plain"
        for at in range(0, len(response), 7):
            caller.data_received(response[at : at + 7])
    assert caller.settled.result() == is_tls
    assert not pair.failures
