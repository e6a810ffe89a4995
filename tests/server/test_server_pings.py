"""Pings are processed in batches."""

import asyncio
import struct

from _cells import config_document
from _waiting import wait_until
from synod.core.storage import Identity, RealFileSystem, format_directory
from synod.server import parse_config
from synod.server._clients import ClientConnection
from synod.server._host import Host
from synod.wire import OP_PING

CONNECT = struct.pack(">iiqiqi", 44, 0, 0, 30_000, 0, 16) + bytes(16)
PING = struct.pack(">iii", 8, -2, OP_PING)
PONG_BYTES = 20
PINGS = 100


class Wire(asyncio.Transport):
    """A transport without a client, which keeps the written bytes."""

    def __init__(self) -> None:
        super().__init__()
        self.got = b""

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        pass

    def write(self, data: bytes) -> None:
        self.got += data

    def close(self) -> None:
        pass


class Told:
    """Wraps a replica and counts its turns."""

    def __init__(self, replica: object) -> None:
        self._replica = replica
        self.turns = 0

    def ready(self) -> object:
        self.turns += 1
        return self._replica.ready()

    def __getattr__(self, name: str) -> object:
        return getattr(self._replica, name)


async def test_pings_share_turns_and_each_is_answered(tmp_path) -> None:
    """Many pings share one turn, and each is answered. Ten thousand idle sessions send a thousand pings a second."""
    config = parse_config(config_document(tmp_path), str(tmp_path / "replica.toml"))
    format_directory(RealFileSystem(), config.data_dir, Identity(1, 1, config.configuration, 1))
    host = Host(config, on_stop=print)
    host.start()
    try:
        async with asyncio.timeout(30):
            await wait_until(lambda: host.replica.can_read)
            wire, client = Wire(), ClientConnection(host)
            client.connection_made(wire)
            client.data_received(CONNECT)
            await wait_until(lambda: wire.got != b"")
            wire.got = b""
            host.inputs = told = Told(host.replica)
            for _ in range(PINGS):
                client.data_received(PING)
                await asyncio.sleep(0)  # let the loop run what is scheduled for this turn
            await wait_until(lambda: len(wire.got) >= PINGS * PONG_BYTES)
        assert told.turns < PINGS // 2
        assert len(wire.got) == PINGS * PONG_BYTES
    finally:
        host.close()
