"""A replica that stops inside a process that keeps running."""

import asyncio
import contextlib
import socket

import pytest

from _tls import serving
from _waiting import PATIENCE_S
from synod.base import Address, Configuration, Member
from synod.core.storage import Identity, MemoryFileSystem, StoreOptions, format_directory
from synod.server import Config, Server, free_ports


async def started(*others):
    """Return replica 1 of a cell with these other members."""
    cell, fs = Configuration("c" * 32, (Member(1, "127.0.0.1:1"), *others)), MemoryFileSystem()
    format_directory(fs, "/data", Identity(1, 1, cell))
    client, peer = (Address("127.0.0.1", port) for port in free_ports(2))
    config = Config(
        id=1, cell_id=cell.cell_id, data_dir="/data", client=client, peer=peer, http=None, peers=cell.members
    )
    server = Server(config, fs=fs, store_options=StoreOptions(segment_bytes=1 << 20), owns_process=False)
    await server.start()
    return server


def expect_end(connection):
    """Read until the replica has closed a connection. This blocks the event loop, as its end would."""
    connection.settimeout(10)
    with contextlib.suppress(ConnectionResetError):
        while connection.recv(4_096):
            pass


@pytest.mark.parametrize("turns", range(5))
@pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "tls"])
async def test_a_connection_that_arrives_just_before_a_stop_is_closed(tmp_path, has_tls, turns):
    """However far the event loop has got with accepting it, and although a peer has sent no hello yet."""
    async with contextlib.AsyncExitStack() as stack:
        server = await (stack.enter_async_context(serving(tmp_path, alone=True)) if has_tls else started())
        addresses = (server.config.client, server.config.peer)
        callers = [stack.enter_context(socket.create_connection((to.host, to.port))) for to in addresses]
        for _ in range(turns):
            await asyncio.sleep(0)
        await server.stop(hand_over=False)
        await asyncio.sleep(0)
        for caller in callers:
            expect_end(caller)


async def test_a_connection_that_waits_for_a_peers_hello_is_closed():
    loop = asyncio.get_running_loop()
    with socket.create_server(("127.0.0.1", 0)) as silent:
        silent.setblocking(False)
        server = await started(Member(2, f"127.0.0.1:{silent.getsockname()[1]}"))
        async with asyncio.timeout(PATIENCE_S):
            connection, _ = await loop.sock_accept(silent)
        with connection:
            assert await loop.sock_recv(connection, 1)
            await server.stop(hand_over=False)
            await asyncio.sleep(0)
            expect_end(connection)
