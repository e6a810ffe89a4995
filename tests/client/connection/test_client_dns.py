"""A client that has known its cell does not need DNS to reconnect."""

import asyncio
import socket
import threading

import pytest

import synod
from _waiting import PATIENCE_S, wait_until


@pytest.mark.parametrize("hangs", [False, True])
async def test_a_client_reaches_a_replica_that_it_never_used_while_dns_fails(monkeypatch, hangs):
    real, resolved, is_down, is_over = socket.getaddrinfo, set(), False, threading.Event()
    connections = asyncio.Queue()

    def look_up(name, *arguments, **options):
        if name.endswith(".test"):
            if is_down:
                is_over.wait(None if hangs else 0)
                raise socket.gaierror(socket.EAI_AGAIN, "no name server")
            resolved.add(name)
        return real("127.0.0.1", *arguments, **options)

    monkeypatch.setattr("synod.runtime.resolver._known", {})
    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    servers = [await asyncio.start_server(lambda _, writer: connections.put_nowait(writer), "127.0.0.1") for _ in "ab"]
    ports = [server.sockets[0].getsockname()[1] for server in servers]
    cell = synod.connect(f"a.test:{ports[0]},b.test:{ports[1]}", session_timeout_ms=60_000, timeout=PATIENCE_S)
    starting, called = asyncio.create_task(cell.__aenter__()), []
    try:
        await wait_until(lambda: len(resolved) == 2, "both lookups", 10)
        is_down = True
        for _ in range(4):  # two rounds
            writer = await asyncio.wait_for(connections.get(), 10)
            called.append(writer.get_extra_info("sockname")[1])
            writer.close()
    finally:
        is_over.set()
        starting.cancel()
        await asyncio.wait([starting])
        for server in servers:
            server.close()
    assert sorted(called) == sorted(2 * ports)
