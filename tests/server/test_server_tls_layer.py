"""The TLS layer between a transport and a connection, tested in memory without sockets."""

import asyncio
import gc
import ssl
import threading
import weakref
from pathlib import Path

import pytest

from _tls import client_context, user_files
from server.tls_pair import Above, Pair, Socket, Work, at_once
from synod.server._clients import ClientConnection
from synod.server._tls import Handshakes, TlsConnection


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
