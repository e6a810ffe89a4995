"""Connections between replicas: dialling, hellos, and lost connections."""

import asyncio
import contextlib
import logging
import socket
import struct
import subprocess
import sys

import pytest

from synod.runtime.resolver import Resolver
from synod.server import _dialer, _peers
from synod.server._warnings import UnreachablePeers

pytestmark = pytest.mark.requires("pure")  # compiled connections accept only a real host

PATIENCE_S = 30.0


class Plain:
    """A host without TLS."""

    security = None
    network = None

    def __init__(self, address: str = "127.0.0.1:1") -> None:
        self.resolver = Resolver(logging.getLogger("synod.server"), patience_s=1)
        self.unreachable = UnreachablePeers()
        self._address = address

    def addresses(self) -> dict[int, str]:
        return {1: self._address}

    def connection(self, peer: int, *, bulk: bool) -> None:
        """No connection is open."""


async def test_an_unanswered_connection_attempt_is_repeated(monkeypatch) -> None:
    """A connection attempt without an answer is repeated soon, since TCP's own retries take long after a partition."""
    thrice = asyncio.Event()
    calls = 0

    async def unanswered(*_: object) -> None:
        nonlocal calls
        calls += 1
        if calls == 3:
            thrice.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(asyncio.get_running_loop(), "sock_connect", unanswered)
    monkeypatch.setattr(_dialer, "DIAL_S", 0.01)
    calling = asyncio.create_task(_dialer.dial(Plain(), 1, bulk=False))
    await asyncio.wait_for(thrice.wait(), PATIENCE_S)
    calling.cancel()
    await asyncio.gather(calling, return_exceptions=True)
    assert calling.cancelled()


async def test_a_peer_whose_answer_takes_long_is_reached(monkeypatch) -> None:
    """Each attempt needs more time than passes until the next one, as over a busy satellite link. The first one counts."""
    connect = asyncio.get_running_loop().sock_connect
    begun: list[asyncio.Event] = []

    async def late(line: socket.socket, where: tuple[str, int]) -> None:
        begun.append(asyncio.Event())
        if len(begun) == 3:
            begun[0].set()
        await begun[len(begun) - 1].wait()
        await connect(line, where)

    monkeypatch.setattr(asyncio.get_running_loop(), "sock_connect", late)
    monkeypatch.setattr(_dialer, "DIAL_S", 0.5)
    server = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
    async with server:
        port = server.sockets[0].getsockname()[1]
        at, line = await _dialer._reach(["127.0.0.1"], port)
        assert (at, line.getpeername()[1], len(begun)) == ("127.0.0.1", port, 3)
        line.close()


async def test_a_connection_without_a_hello_is_closed_and_dialled_again(monkeypatch) -> None:
    """A connection without a hello is closed and dialled again: the kernel accepts it even if the process hangs."""
    thrice = asyncio.Event()
    taken: list[asyncio.StreamWriter] = []

    class Replica:
        hello = staticmethod(lambda to: b"hello")

    class Host(Plain):
        replica = Replica

        def peer_lost(self, connection: _peers.PeerConnection) -> None:
            assert connection.peer is None

    def take(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        taken.append(writer)
        if len(taken) == 3:
            thrice.set()

    monkeypatch.setattr(_peers, "HELLO_S", 0.05)
    loop = asyncio.get_running_loop()
    async with await asyncio.start_server(take, "127.0.0.1", 0) as deaf:
        port = deaf.sockets[0].getsockname()[1]
        calling = asyncio.create_task(_dialer.dial(Host(f"127.0.0.1:{port}"), 1, bulk=False))
        await asyncio.wait_for(thrice.wait(), PATIENCE_S)
        calling.cancel()
        await asyncio.gather(calling, return_exceptions=True)
        for writer in taken:
            writer.close()
    async with await loop.create_server(lambda: _peers.PeerConnection(Host()), "127.0.0.1", 0) as server:
        reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
        with contextlib.suppress(ConnectionError):
            assert await asyncio.wait_for(reader.read(), PATIENCE_S) == b""
        writer.close()


# -- a peer that dies while the network is cut ---------------------------------------------------------------

DYING = """
import socket, struct, sys
with socket.create_server((sys.argv[1], 0)) as server:
    print(server.getsockname()[1], flush=True)
    caller, _ = server.accept()
    caller.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))  # it closes with a single reset packet
    caller.recv(100)
    caller.sendall(struct.pack(">I", 6) + b"Mhello")
    sys.stdin.read()
"""

LISTENING = """
import asyncio, signal, sys
from synod.server._peers import PeerConnection
signal.alarm(90)

class Replica:
    id = 1
    hello = staticmethod(lambda to: b"hello")
    check_hello = classmethod(lambda cls, data, main: cls)

class Host:
    replica = inputs = Replica
    peer_met = staticmethod(lambda connection: print("met", flush=True))
    peer_lost = staticmethod(lambda connection: print("lost", flush=True))

async def main():
    connection = PeerConnection(Host, dialled=1)
    await asyncio.get_running_loop().create_connection(lambda: connection, sys.argv[1], int(sys.argv[2]))
    await connection.closed

asyncio.run(main())
"""

CUT = """
import subprocess, sys
from synod.tools.torment import NetworkNamespaces
spaces = NetworkNamespaces()
host = spaces.lay((1, 2))[1].peer.partition(":")[0]
pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
dying = subprocess.Popen([sys.executable, "-c", sys.argv[1], host], preexec_fn=spaces.enter(1), **pipes)
port = dying.stdout.readline().strip()
listening = subprocess.Popen([sys.executable, "-c", sys.argv[2], host, port], preexec_fn=spaces.enter(2), **pipes)
try:
    print(listening.stdout.readline(), end="")
    spaces.cut({(1, 2), (2, 1)}, drop=True)
    dying.kill()
    dying.wait()
    spaces.heal()
    print(listening.stdout.readline(), end="")
finally:
    for process in (dying, listening):
        process.kill()
        process.wait()
"""


@pytest.mark.requires("namespaces")
def test_a_peer_that_died_during_a_partition_is_noticed() -> None:
    """Keepalive detects a peer that died during a partition. A joining replica sends nothing, and would wait forever."""
    done = subprocess.run(
        [sys.executable, "-c", CUT, DYING, LISTENING], capture_output=True, text=True, timeout=60, check=False
    )
    assert (done.stdout, done.returncode) == ("met\nlost\n", 0), done.stderr


async def test_a_write_to_a_closed_connection_raises_nothing() -> None:
    """A write to a closed uvloop handle raises no error to the caller, which has other work to do in the same turn."""

    class Gone:
        def is_closing(self) -> bool:
            return False

        def write(self, data: bytes) -> None:
            raise RuntimeError("unable to perform operation; the handler is closed")

    connection = _peers.PeerConnection(None)
    connection.transport = Gone()
    connection.send(b"message")
    connection.flush()


@pytest.mark.parametrize(
    ("kind", "dialled", "judges"),
    [
        (_peers.MAIN, None, True),
        (_peers.MAIN, 1, True),
        (_peers.BULK, None, False),
        (_peers.BULK, 1, False),
        (_peers.LOOK, None, True),
        (_peers.LOOK, 1, False),
    ],
    ids=["main called", "main dialled", "bulk called", "bulk dialled", "look called", "look dialled"],
)
async def test_a_disk_is_not_judged_by_a_hello_that_may_arrive_late(
    kind: bytes, dialled: int | None, *, judges: bool
) -> None:
    """Only hellos that cannot arrive late may judge a disk, because a replica with a refused disk stops for good."""
    judged: list[tuple[bytes, bool]] = []

    class Replica:
        id = 1
        changes = 0

        def shows(self, to: int) -> None:
            return None

        def hello(self, to: int) -> bytes:
            return b"hello"

        def check_hello(self, data: bytes, main: bool) -> Replica:
            judged.append((data, main))
            return self

    class Host(Plain):
        replica = inputs = Replica()

        def peer_met(self, connection: _peers.PeerConnection) -> None:
            assert connection.bulk == (kind == _peers.BULK)

        def disk_accepted(self, peer: int) -> None:
            assert kind == _peers.LOOK

    own = {_peers.BULK: {"bulk": True}, _peers.LOOK: {"look": True}}.get(kind, {}) if dialled is not None else {}
    connection = _peers.PeerConnection(Host(), dialled=dialled, **own)
    connection.data_received(struct.pack(">I", 6) + kind + b"hello")
    assert judged == [(b"hello", judges)]


async def test_consensus_on_the_bulk_connection_is_refused() -> None:
    """Consensus messages are refused on the bulk connection: without a main connection, a vote stopped the receiver."""
    refused: list[str] = []

    class Host:
        def peer_message(self, peer: int, message: bytes, is_last: bool) -> None:
            assert message == b"\x45chunk", "only this message may be accepted"

        def peer_refused(self, connection: _peers.PeerConnection, reason: str) -> None:
            refused.append(reason)

    connection = _peers.PeerConnection(Host(), dialled=1, bulk=True)
    connection.peer = 1
    connection.data_received(struct.pack(">I", 6) + b"\x45chunk")
    assert not refused
    connection.data_received(struct.pack(">I", 5) + b"\x04vote")
    assert refused == ["a consensus message of kind 4 arrived on the bulk connection"]
