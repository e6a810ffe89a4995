"""Objects of a service that are used from another event loop, by two tasks at once, or before and after their time."""

import asyncio

import httpx2
import pytest

import synod
from client.client_systems import wait_until
from framework.http.peers.peer_world import scripted
from synod.framework.http.registry import service_path
from synod.service import AsyncDistributedSystem, Discovery, Registration, Request


async def test_another_event_loop_is_refused_before_anything_is_sent(cell, unique):
    """Else the request would arrive, and its caller would get an error of asyncio, or never be woken."""
    requests = []

    async def answers(reader, writer):
        while True:
            requests.append(await reader.readuntil(b"\r\n\r\n"))
            writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")

    async with (
        scripted(answers) as peer,
        Registration(cell, unique, f"http://{peer.peer.address}") as registration,
        httpx2.AsyncClient(transport=synod.Transport(cell), timeout=60.0) as client,
        AsyncDistributedSystem(unique, cell) as system,
    ):
        sending = [lambda: client.put(f"http://{unique}/1"), lambda: system.process_request(Request("read", "1"))]
        for _ in range(2):  # before the first request of the right loop, and after it
            for call in (*sending, registration.drain, registration.start, registration.close):
                with pytest.raises(synod.UserError, match="event loop"):
                    await asyncio.to_thread(asyncio.run, call())
            for call in sending:
                await call()
        assert len(requests) == 4


async def test_a_system_of_a_service_sends_only_while_it_is_started(cell, unique):
    system = AsyncDistributedSystem(unique, cell)
    for _ in range(2):
        with pytest.raises(synod.NotApplied, match="not started"):
            await system.process_request(Request("read", "1"))
        async with Registration(cell, unique, "http://127.0.0.1:1"), system:
            pass


async def test_each_of_two_starts_returns_with_a_started_system(local_hosts):
    system = AsyncDistributedSystem([lambda _request: "done"], local_hosts)

    async def write(key):
        await system.start()
        return (await system.process_request(Request("write", key))).value

    try:
        assert await asyncio.gather(write("one"), write("other")) == ["done", "done"]
    finally:
        await system.close()


async def test_a_cancelled_start_leaves_the_registration_to_another_one(cell, unique):
    registration = Registration(cell, unique, "http://10.0.0.7:80")
    cancelled, other = (asyncio.create_task(registration.start()) for _ in range(2))
    await asyncio.sleep(0)
    cancelled.cancel()
    await other
    assert len(await cell.children(service_path(unique))) == 1
    await registration.close()


async def test_a_discovery_that_starts_again_keeps_no_instances_of_before(cell, local_hosts, unique):
    discovery = Discovery(cell, unique)
    async with synod.connect(local_hosts) as other, discovery:
        for host in (7, 8):
            await Registration(other, unique, f"http://10.0.0.{host}:80").start()
        await wait_until(lambda: len(discovery.view) == 2, "both instances")
    async with discovery:
        assert len(discovery.view) == 0
