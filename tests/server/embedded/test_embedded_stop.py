"""A replica that stops inside a process that keeps running."""

from __future__ import annotations

import asyncio
import contextlib
import socket

import pytest

from synod.base import Configuration, Member
from synod.core.storage import Identity, MemoryFileSystem, StoreOptions, format_directory
from synod.server import Address, Config, Server, free_ports


@pytest.mark.parametrize("turns", range(5))
async def test_a_connection_that_arrives_just_before_a_stop_is_closed(turns):
    """However far the event loop has got with accepting it, and although a peer has sent no hello yet."""
    cell, fs = Configuration("c" * 32, (Member(1, "127.0.0.1:1"),)), MemoryFileSystem()
    format_directory(fs, "/data", Identity(1, 1, cell))
    client, peer = (Address("127.0.0.1", port) for port in free_ports(2))
    config = Config(
        id=1, cell_id=cell.cell_id, data_dir="/data", client=client, peer=peer, http=None, peers=cell.members
    )
    server = Server(config, fs=fs, store_options=StoreOptions(segment_bytes=1 << 20), owns_process=False)
    await server.start()
    with (
        socket.create_connection(("127.0.0.1", client.port)) as a,
        socket.create_connection(("127.0.0.1", peer.port)) as b,
    ):
        for _ in range(turns):
            await asyncio.sleep(0)
        await server.stop(hand_over=False)
        await asyncio.sleep(0)
        for caller in (a, b):
            caller.settimeout(10)  # blocks the event loop, as its end would
            with contextlib.suppress(ConnectionResetError):
                assert caller.recv(1) == b""
