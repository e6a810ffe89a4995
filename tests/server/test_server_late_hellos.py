"""Two replicas whose hellos arrive late, while another connection is open and clients write."""

import asyncio
import contextlib
import struct
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from bench.peers import format_replica

from _cells import config_document, write_config
from _waiting import PATIENCE_S, wait_until
from synod.client import connect
from synod.server import _dialer, _peers, load_config
from synod.server._run import Server

pytestmark = pytest.mark.requires("pure")  # constants of compiled modules cannot be changed

WRITES = 50
"""Number of writes. The bug stopped the replica after a dozen."""

CALLS_MAX = 5
"""Maximum number of calls during these writes: one may be under way, and a busy machine may lose a connection."""


async def pipe(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError):
        while data := await reader.read(1 << 16):
            writer.write(data)
    writer.close()


class SlowNetwork:
    """Forwards connections to one replica. With `is_slow` it delays the hello of each main connection until `deliver`."""

    def __init__(self, port: int) -> None:
        self.is_slow = False
        self.held: list[asyncio.Event] = []
        self.mains: list[asyncio.StreamWriter] = []
        self._port = port
        self._carrying: list[asyncio.Task[None] | None] = []

    async def carry(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._carrying.append(asyncio.current_task())
        with contextlib.suppress(OSError, asyncio.IncompleteReadError):
            length = await reader.readexactly(4)
            hello = await reader.readexactly(struct.unpack(">I", length)[0])
            if hello.startswith(_peers.MAIN):
                self.mains.append(writer)
                if self.is_slow:
                    self.held.append(asyncio.Event())
                    await self.held[-1].wait()
            back, forth = await asyncio.open_connection("127.0.0.1", self._port)
            forth.write(length + hello)
            await asyncio.gather(pipe(reader, forth), pipe(back, writer))
        writer.close()

    def deliver(self, hellos: list[asyncio.Event]) -> None:
        for hello in hellos:
            hello.set()
            self.held.remove(hello)

    async def end(self) -> None:
        self.is_slow = False
        self.deliver(self.held.copy())
        await asyncio.gather(*filter(None, self._carrying))


@contextlib.asynccontextmanager
async def two_replicas(directory: Path) -> AsyncIterator[tuple[Server, Server, SlowNetwork]]:
    """A cell in this process, where replica 2 reaches replica 1 through the slow network."""
    documents = [config_document(directory), config_document(directory)]
    ports = [int(str(document["peers"][0]["address"]).rpartition(":")[2]) for document in documents]
    network = SlowNetwork(ports[0])
    async with await asyncio.start_server(network.carry, "127.0.0.1", 0) as listening:
        ports[0] = listening.sockets[0].getsockname()[1]
        peers = [{"id": id_, "address": f"127.0.0.1:{port}"} for id_, port in enumerate(ports, 1)]
        servers = []
        for id_, document in enumerate(documents, 1):
            own = {"id": id_, "cell_id": documents[0]["cell_id"], "data_dir": str(directory / f"data-{id_}")}
            config = write_config(directory / f"{id_}.toml", {**document, **own, "peers": peers})
            format_replica(config)
            servers.append(Server(load_config(config)))
        try:
            async with asyncio.timeout(PATIENCE_S):
                for server in servers:
                    await server.start()
                yield servers[0], servers[1], network
        finally:
            for server in servers:
                await server.stop(hand_over=False)
            await network.end()


async def test_late_hellos_do_not_make_a_disk_look_rolled_back(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Replica 2 must not dial replica 1 while a connection is open: late hellos made its sound disk look rolled back.

    Each of these hellos arrived after a newer write on the open connection, so replica 1 refused the disk.
    """
    monkeypatch.setattr(_dialer, "AWAY_CHECK_S", 0.01)
    monkeypatch.setattr(_dialer, "REDIAL_FIRST_S", 0.001)
    monkeypatch.setattr(_dialer, "REDIAL_MAX_S", 0.001)
    async with two_replicas(tmp_path) as (first, second, network):
        stopped = asyncio.create_task(second.wait_stopped())
        async with connect(str(first.config.client)) as cell:
            await cell.create("/a", b"")
            leader, follower = first.host.replica.paxos, second.host.replica.paxos
            second.host.hand_over()  # a follower reports each write at once
            await wait_until(lambda: leader.role == "leader" and follower.quorum_connected, every_s=0.001)
            network.is_slow = True
            network.mains[-1].transport.abort()
            await wait_until(lambda: not follower.quorum_connected, every_s=0.001)
            await wait_until(lambda: follower.quorum_connected, every_s=0.001)
            calls_before = len(network.mains)
            for _ in range(WRITES):
                late = network.held.copy()
                writing = asyncio.create_task(cell.set("/a", b""))
                await asyncio.wait((writing, stopped), return_when=asyncio.FIRST_COMPLETED)
                assert not stopped.done(), stopped.result()
                network.deliver(late)
            assert len(network.mains) - calls_before <= CALLS_MAX
        stopped.cancel()
