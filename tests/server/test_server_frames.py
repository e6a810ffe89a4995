"""Malformed input ends its own connection and is logged once; other clients are not affected."""

import asyncio
import contextlib
import itertools
import logging
import random
import resource
import socket
import struct
import time
from collections import Counter
from types import SimpleNamespace

import pytest
from bench.peers import four_letter_word

import synod
import synod.server._clients as clients_module
import synod.server._descriptors as descriptors
import synod.server._host as host_module
from _cells import Replica, config_document, http, says_ok, write_config
from _waiting import PATIENCE_S, wait_for, wait_until
from synod.base import BadArguments
from synod.client import BlockingCell
from synod.core.storage import Identity, MemoryFileSystem, format_directory
from synod.runtime.platform import raise_open_files_limit
from synod.server import Server, load_config
from synod.wire import FrameSplitter

FRAME_BYTES_MAX = 1_048_575
CONNECT = struct.pack(">iqiqi", 0, 0, 10_000, 0, 16) + bytes(16) + b"\0"
GET, CREATE, PING, ADD_WATCH, CLOSE = 4, 1, 11, 106, -11
RECURSIVE = 1


def frame(body: bytes) -> bytes:
    return struct.pack(">i", len(body)) + body


def dial(port: int) -> socket.socket:
    return socket.create_connection(("127.0.0.1", port), timeout=PATIENCE_S)


def connected(port: int) -> socket.socket:
    """Connect and open a session without a client library."""
    client = dial(port)
    client.sendall(frame(CONNECT))
    assert len(receive(client)) >= 36
    return client


def receive(client: socket.socket) -> bytes:
    """Read one frame; empty if the server has closed the connection."""
    head = exactly(client, 4)
    return exactly(client, struct.unpack(">i", head)[0]) if head else b""


def turned_away(client: socket.socket) -> bool:
    """Whether the server closes the connection instead of opening a session."""
    with contextlib.suppress(ConnectionError):
        client.sendall(frame(CONNECT))
    return exactly(client, 1) == b""


def exactly(client: socket.socket, size: int) -> bytes:
    data = b""
    with contextlib.suppress(ConnectionError):
        while len(data) < size:
            more = client.recv(size - len(data))
            if not more:
                return b""
            data += more
    return data


def ends(client: socket.socket) -> bool:
    """Wait until the server has closed the connection; the socket's timeout fails the test otherwise."""
    with contextlib.suppress(ConnectionError):
        while client.recv(65_536):
            pass
    return True


@pytest.fixture(scope="module")
def replica(tmp_path_factory):
    """The replica that gets the malformed input of this module's tests."""
    with Replica(tmp_path_factory.mktemp("frames")) as running:
        yield running
        assert running.process is not None
        assert running.process.poll() is None, running.output()
        assert "Traceback" not in running.output()
        assert running.stop() == 0


@pytest.fixture(scope="module")
def bystander(replica):
    """A well-behaved client, whose session must survive all tests of this module."""
    with BlockingCell(replica.hosts, session_timeout_ms=10_000) as cell:
        cell.create("/bystander", b"", ephemeral=True)
        yield cell


@pytest.fixture(autouse=True)
def unharmed(bystander, replica):
    """Check after each test that the bystander still reads and writes in the same session."""
    session = bystander.session_id
    yield
    bystander.set("/bystander", b"on")
    assert bystander.get("/bystander")[0] == b"on"
    assert bystander.session_id == session
    assert bystander.exists("/bystander").ephemeral_owner == session
    wait_for(lambda: " 0" not in mntr(replica, "zk_num_alive_connections"), "the bystander's connection")


def mntr(replica: Replica, name: str) -> str:
    answer = four_letter_word(replica.client_port, b"mntr")
    return next(line for line in answer.splitlines() if line.startswith(f"{name}\t")).partition("\t")[2]


FIRST_WORDS = {
    "oversize": struct.pack(">i", FRAME_BYTES_MAX + 1) + b"x" * 100,
    "as large as can be": struct.pack(">i", 2**31 - 1),
    "negative": struct.pack(">i", -1) + b"x" * 100,
    "as small as can be": struct.pack(">i", -(2**31)),
    "empty": struct.pack(">i", 0) + frame(CONNECT),
    "http": b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n",
    "noise": b"\xff" + random.Random(7).randbytes(4_095),
    "short record": frame(bytes(10)),
    "password past the end": frame(struct.pack(">iqiqi", 0, 0, 10_000, 0, 1_000)),
    "password of negative length": frame(struct.pack(">iqiqi", 0, 0, 10_000, 0, -7)),
    "unlikely word": b"quit and more",
}


@pytest.mark.parametrize("words", FIRST_WORDS.values(), ids=FIRST_WORDS.keys())
def test_an_invalid_first_frame_closes_the_connection(replica, words):
    """A first frame that is not a connect request ends the connection without an answer."""
    with dial(replica.client_port) as client:
        client.sendall(words)
        assert exactly(client, 1) == b""


@pytest.mark.parametrize("step", [1, 3])
def test_a_first_message_may_arrive_in_pieces(replica, step):
    """A connect request or a four-letter word may arrive in any number of TCP segments."""
    with dial(replica.client_port) as client:
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        hello = frame(CONNECT)
        for at in range(0, len(hello), step):
            client.sendall(hello[at : at + step])
        assert len(receive(client)) >= 36
    with dial(replica.client_port) as client:
        for at in range(4):
            client.sendall(b"ruok"[at : at + 1])
        assert exactly(client, 4) == b"imok"
        assert ends(client)


LATER_WORDS = {
    "oversize": struct.pack(">iii", FRAME_BYTES_MAX + 1, 1, CREATE),
    "negative": struct.pack(">iii", -5, 1, CREATE),
    "without room for a header": frame(b"xxxx"),
    "empty": struct.pack(">i", 0) + bytes(16),
    "http": b"POST /items HTTP/1.1\r\n\r\n",
    "only a length": struct.pack(">i", 2**31 - 1),
}


@pytest.mark.parametrize("words", LATER_WORDS.values(), ids=LATER_WORDS.keys())
def test_an_invalid_later_frame_closes_the_connection(replica, words):
    """After the connect request, an invalid frame ends the connection."""
    with connected(replica.client_port) as client:
        client.sendall(words)
        assert ends(client)


BODIES = {
    "create": (CREATE, b"\xff" * 64),
    "get": (GET, b"\xff" * 64),
    "get of nothing": (GET, b""),
    "multi": (14, struct.pack(">i?i", CREATE, False, -1) + b"\xff" * 64),
    "endless multi": (14, struct.pack(">i?i", 13, False, -1)),
    "set watches": (101, struct.pack(">qi", 0, 2**31 - 1)),
    "unknown operation": (9_999, b""),
    "negative operation": (-42, b"\xff" * 64),
}


@pytest.mark.parametrize(("op", "body"), BODIES.values(), ids=BODIES.keys())
def test_an_invalid_body_is_refused(replica, op, body):
    """A frame with an invalid body is answered with an error code, or ends the connection."""
    with connected(replica.client_port) as client:
        client.sendall(frame(struct.pack(">ii", 1, op) + body))
        answer = receive(client)
        if answer:
            xid, _zxid, err = struct.unpack_from(">iqi", answer)
            assert (xid, err < 0) == (1, True)


def test_a_client_that_leaves_in_the_middle_is_forgotten(replica):
    """A client that disconnects in the middle of a frame leaves no connection behind."""
    before = wait_for(lambda: mntr(replica, "zk_num_alive_connections"), "a count")
    for words in (b"", b"\0", frame(CONNECT)[:20], frame(CONNECT), struct.pack(">i", FRAME_BYTES_MAX) + b"x" * 1000):
        with dial(replica.client_port) as client:
            client.sendall(words)
    with connected(replica.client_port) as client:
        client.sendall(struct.pack(">iii", 500_000, 1, CREATE) + b"x" * 1_000)
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))  # close with a reset
    wait_for(lambda: int(mntr(replica, "zk_num_alive_connections")) <= int(before), "all of them forgotten")


def test_a_value_over_the_limit_is_refused_and_one_below_it_is_not(bystander):
    """The size limit is exact. The client checks it before sending, so the connection survives."""
    limit = 1_047_552
    bystander.create("/large", b"x" * limit)
    assert len(bystander.get("/large")[0]) == limit
    with pytest.raises(BadArguments, match="Nothing was changed"):
        bystander.set("/large", b"x" * (limit + 1))
    assert bystander.get("/large")[1].version == 0
    bystander.delete("/large")


@pytest.mark.parametrize("words", [b"GET / HTTP/1.1\r\n\r\n", b"\0\0\0\5Mxxxx", b"\xff" * 64, b"\0\0\0\0"])
def test_the_peer_port_closes_other_connections(replica, words):
    """The port for peers accepts only the hello of a member of this cell."""
    with dial(replica.peer_port) as client:
        client.sendall(words)
        assert ends(client)


def test_the_http_port_answers_or_closes(replica):
    """An unknown path is answered with 404, and invalid bytes end the connection."""
    assert http(replica.http_port, "/nothing")[0] == 404
    with dial(replica.http_port) as client:
        client.sendall(b"\xff" * 64 + b"\r\n\r\n")
        assert ends(client)
    assert http(replica.http_port, "/healthz") == (200, "ok\n")


def lines_with(replica: Replica, text: str) -> list[str]:
    return [line for line in replica.output().splitlines() if text in line]


def test_repeated_abuse_is_logged_once(tmp_path):
    """Many malformed frames produce one log line, so that an attacker cannot fill the disk with log lines."""
    with Replica(tmp_path) as running:
        began = time.monotonic()
        for _ in range(40):
            for port in (running.client_port, running.peer_port):
                with dial(port) as client:
                    client.sendall(b"GET / HTTP/1.1\r\n\r\n")
                    assert ends(client)
        for said in ("malformed or oversize frames", "rejected a peer connection"):
            wait_for(lambda said=said: lines_with(running, said), said)
        if time.monotonic() - began < host_module.WARNING_INTERVAL_S:
            assert len(lines_with(running, "malformed or oversize frames")) == 1
            assert len(lines_with(running, "rejected a peer connection")) == 1
        assert says_ok(running.client_port)


def test_too_many_connections_are_turned_away(tmp_path):
    """Above the limit new connections are closed at once, open ones stay, and a free place can be used again."""
    with Replica(tmp_path, None, "limits.connections=5") as running, contextlib.ExitStack() as held:
        inside = [held.enter_context(connected(running.client_port)) for _ in range(5)]
        began = time.monotonic()
        for _ in range(20):
            with dial(running.client_port) as client:
                assert turned_away(client)
        told = lines_with(running, "too many connections (5); rejected the client at 127.0.0.1")
        assert len(told) == 1 or (told and time.monotonic() - began > host_module.WARNING_INTERVAL_S)
        for client in inside:
            client.sendall(frame(struct.pack(">ii", -2, PING)))
            assert struct.unpack_from(">iqi", receive(client))[0] == -2
        inside[0].close()

        def let_in() -> bool:
            with dial(running.client_port) as client, contextlib.suppress(ConnectionError):
                client.sendall(frame(CONNECT))
                return bool(receive(client))
            return False

        wait_for(let_in, "a place for another client")


def test_one_address_cannot_take_every_place(tmp_path):
    """The limit per client address holds in addition to the limit for all clients."""
    with Replica(tmp_path, None, "limits.connections_per_address=2") as running, contextlib.ExitStack() as held:
        for _ in range(2):
            held.enter_context(connected(running.client_port))
        with dial(running.client_port) as client:
            assert turned_away(client)
        with socket.socket() as elsewhere:
            elsewhere.settimeout(PATIENCE_S)
            elsewhere.bind(("127.0.0.2", 0))
            elsewhere.connect(("127.0.0.1", running.client_port))
            elsewhere.sendall(frame(CONNECT))
            assert receive(elsewhere)


def test_a_client_that_does_not_read_is_closed(tmp_path):
    """A client that does not read its replies is closed, so that they use bounded memory. Other clients get theirs."""
    with Replica(tmp_path, None, "limits.write_buffer_bytes=65536") as running, BlockingCell(running.hosts) as other:
        other.create("/large", b"x" * 1_000_000)
        with connected(running.client_port) as client:
            get = frame(struct.pack(">iii", 1, GET, 6) + b"/large\0")
            with contextlib.suppress(ConnectionError):
                for _ in range(100):
                    client.sendall(get)
            wait_for(lambda: lines_with(running, "does not read its responses"), "a word of it")
            came = 0
            with contextlib.suppress(ConnectionError):
                while more := client.recv(1 << 20):
                    came += len(more)
            assert came < 50_000_000, "only data that was already in the buffers may arrive"
        assert len(other.get("/large")[0]) == 1_000_000


# -- in this process, where timeouts can be shortened ----------------------------------------------------------


@pytest.fixture
async def server(tmp_path, monkeypatch):
    """A server with a short interval between checks, and a small buffer for unread replies."""
    monkeypatch.setattr(host_module, "SWEEP_S", 0.02)
    document = config_document(tmp_path) | {"limits": {"write_buffer_bytes": 1 << 16}}
    config = load_config(str(write_config(tmp_path / "replica.toml", document)))
    fs = MemoryFileSystem()
    format_directory(fs, config.data_dir, Identity(1, 1, config.configuration))
    running = Server(config, fs=fs)
    await running.start()
    try:
        yield running
    finally:
        await running.stop()


async def test_an_incomplete_connect_request_times_out(server, monkeypatch):
    """A connection that does not complete its connect request is closed after the timeout."""
    monkeypatch.setattr(host_module, "GREETING_S", 0.05)

    async def closed(words: bytes) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", server.config.client.port)
        writer.write(words)
        async with asyncio.timeout(PATIENCE_S):
            assert await reader.read() == b"", words
        writer.close()

    beginnings = (
        b"",
        b"\0\0",
        struct.pack(">i", len(CONNECT)),
        frame(CONNECT)[:-1],
        struct.pack(">i", FRAME_BYTES_MAX),
    )
    # All at once: a compiled server keeps its timeout of ten seconds.
    await asyncio.gather(*map(closed, beginnings))


async def test_a_client_with_a_session_may_be_silent(server, monkeypatch):
    """The timeout for connect requests does not apply to clients with a session."""
    async with synod.connect(f"127.0.0.1:{server.config.client.port}", session_timeout_ms=20_000) as cell:
        session = cell.session_id
        await cell.create("/quiet", ephemeral=True)
        monkeypatch.setattr(host_module, "GREETING_S", 0.05)
        reader, writer = await asyncio.open_connection("127.0.0.1", server.config.client.port)
        async with asyncio.timeout(PATIENCE_S):
            assert await reader.read() == b""  # this silent one was swept, the cell's connection was not
        writer.close()
        assert cell.session_id == session
        assert await cell.exists("/quiet")


async def test_a_slow_reader_of_a_lasting_watch_gets_every_event_up_to_the_end_of_its_connection(server):
    """A slow watcher is disconnected, but gets all events up to that point, so it knows where to resume (etcd #17529)."""
    loop, port = asyncio.get_running_loop(), server.config.client.port
    with socket.socket() as slow:
        slow.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        slow.setblocking(False)
        await loop.sock_connect(slow, ("127.0.0.1", port))
        await loop.sock_sendall(slow, frame(CONNECT))
        await loop.sock_sendall(
            slow, frame(struct.pack(">iii", 1, ADD_WATCH, 2) + b"/w" + struct.pack(">i", RECURSIVE))
        )
        splitter = FrameSplitter()
        frames: list[bytes] = []
        while len(frames) < 2:  # the greeting, and the answer to the watch
            frames += splitter.feed(await loop.sock_recv(slow, 4096))
        async with synod.connect(f"127.0.0.1:{port}") as cell:
            await cell.create("/w")
            created = ["/w"]
            went_on = False
            while not went_on:
                went_on = bool(server.host.measures.refusals["slow reader"])
                names = [
                    f"/w/{len(created) + k:05}{'x' * 4_000}" for k in range(20)
                ]  # few at a time, to stay below its limit
                await asyncio.gather(*(cell.create(name) for name in names))
                created += names
                assert len(created) < 8_000, "the server does not notice that the client does not read"
        with contextlib.suppress(ConnectionError):
            async with asyncio.timeout(PATIENCE_S):
                while more := await loop.sock_recv(slow, 1 << 20):
                    frames += splitter.feed(more)
    told = [data[28:].decode() for data in frames[2:]]
    assert told == created[: len(told)]
    assert 0 < len(told) < len(created)


async def test_a_hung_client_is_disconnected_after_its_session(server, monkeypatch):
    """After its session has ended, a client that does not read its last replies is disconnected."""
    monkeypatch.setattr(clients_module, "CHECK_S", 0.01)
    monkeypatch.setattr(clients_module, "STALLED_S", 0.1)
    port = server.config.client.port
    async with synod.connect(f"127.0.0.1:{port}") as cell:
        await cell.create("/large", b"x" * 1_000_000)
        with socket.socket() as hung:
            hung.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            hung.setblocking(False)
            loop = asyncio.get_running_loop()
            await loop.sock_connect(hung, ("127.0.0.1", port))
            await loop.sock_sendall(hung, frame(CONNECT))
            assert await loop.sock_recv(hung, 4096)
            for client in server.host.clients.open.values():
                client.transport.set_write_buffer_limits(high=1 << 30)  # all its answers fit
            get = frame(struct.pack(">iii", 1, GET, 6) + b"/large\0")
            await loop.sock_sendall(hung, get * 10 + frame(struct.pack(">ii", 2, CLOSE)))
            await wait_until(lambda: len(server.host.clients.open) <= 1, "the end of the connection")
        assert server.host.measures.refusals["slow reader"] == 1


class FullSocket:
    """The transport and the event loop of a client whose socket has just filled, in virtual time."""

    def __init__(self, monkeypatch, timeout_ms_min):
        self.now = 0.0
        self.waiting = 4_000
        self.heard_at = []
        self.aborted_at = None
        self._timer = None
        host = SimpleNamespace(
            config=SimpleNamespace(limits=SimpleNamespace(write_buffer_bytes=100), timeout_ms_min=timeout_ms_min),
            measures=SimpleNamespace(refusals=Counter()),
            unread=0,
            client_connected=lambda client: None,
            client_flow=lambda conn, *, full: self.heard_at.append(self.now),
            warn_limited=lambda kind, text: None,
        )
        monkeypatch.setattr(clients_module, "asyncio", SimpleNamespace(get_running_loop=lambda: self))
        client = clients_module.ClientConnection(host)
        client.connection_made(self)
        client.send(bytes(5_000))
        client.pause_writing()

    def run(self, seconds):
        end = self.now + seconds
        while self._timer is not None and self._timer[0] <= end:
            (self.now, call, args), self._timer = self._timer, None
            call(*args)
        self.now = end

    def call_later(self, delay_s, call, *args):
        self._timer = (self.now + delay_s, call, args)

    def get_extra_info(self, name):
        return None

    def set_write_buffer_limits(self, high):
        assert high == 100

    def write(self, data):
        pass

    def get_write_buffer_size(self):
        return self.waiting

    def abort(self):
        self.aborted_at = self.now


@pytest.mark.requires("pure")
@pytest.mark.parametrize("timeout_ms", [100, 4_000, 60_000])
def test_a_client_that_hangs_is_not_taken_for_alive_when_its_socket_fills(monkeypatch, timeout_ms):
    """Only data that the client reads after its socket has filled counts as a sign of life. It is closed after 10 s."""
    full = FullSocket(monkeypatch, timeout_ms)
    full.run(20)
    assert full.heard_at == [0]
    assert full.aborted_at == pytest.approx(10, abs=0.05)


@pytest.mark.requires("pure")
@pytest.mark.parametrize("timeout_ms", [100, 600, 1_000, 4_000])
def test_a_slow_reader_is_heard_within_its_session_timeout_until_it_stops(monkeypatch, timeout_ms):
    """Its pings are unread. It takes a byte after each third of its timeout, as often as it would ping."""
    timeout_s = timeout_ms / 1_000
    full = FullSocket(monkeypatch, timeout_ms)
    while full.now < 15:
        full.run(timeout_s / 3)
        full.waiting -= 1
    stopped_at = full.now
    full.run(20)
    assert max(later - earlier for earlier, later in itertools.pairwise(full.heard_at)) < timeout_s * 2 / 3
    assert stopped_at <= full.heard_at[-1] < stopped_at + timeout_s / 3
    assert stopped_at + 10 <= full.aborted_at <= stopped_at + 11


async def test_clients_are_limited_by_the_number_of_descriptors(server, monkeypatch, caplog):
    """Some descriptors are kept for the log: without one for its next segment the replica would stop."""
    limits = {"now": (1_024, 4_096)}
    monkeypatch.setattr(resource, "getrlimit", lambda _: limits["now"])
    monkeypatch.setattr(resource, "setrlimit", lambda _, wanted: limits.update(now=wanted))
    with caplog.at_level(logging.INFO, "synod.server"):
        assert descriptors.connections_max(20_000) == 512
        raise_open_files_limit()
        assert descriptors.connections_max(20_000) == 3_072
    assert "allows only 3072 client connections instead of 20000" in caplog.text
    assert descriptors.connections_max(5) == 5
    monkeypatch.setattr(server.host.clients, "_connections_max", 1)
    loop, port = asyncio.get_running_loop(), server.config.client.port
    async with synod.connect(f"127.0.0.1:{port}"):
        with socket.socket() as late:
            late.setblocking(False)
            await loop.sock_connect(late, ("127.0.0.1", port))
            with contextlib.suppress(ConnectionError):
                await loop.sock_sendall(late, frame(CONNECT))
                assert await loop.sock_recv(late, 1) == b""


async def test_a_malformed_frame_is_logged(server, caplog):
    """A malformed frame produces one readable warning."""
    with caplog.at_level(logging.WARNING, "synod.server"):
        reader, writer = await asyncio.open_connection("127.0.0.1", server.config.client.port)
        writer.write(struct.pack(">i", -1) + bytes(20))
        assert await reader.read() == b""
        writer.close()
        # A busy machine also logs that the event loop stood still.
        told = await wait_until(lambda: [said for said in warned(caplog) if "event loop stalled" not in said])
    assert told == ["1 connections were closed for malformed or oversize frames"]


def warned(caplog: pytest.LogCaptureFixture) -> list[str]:
    """The messages of the server's logger; this process has other loggers too."""
    return [record.getMessage() for record in caplog.records if record.name == "synod.server"]
