"""A write keeps its key for as long as a server runs it, even if its caller has stopped waiting."""

import asyncio
import contextlib
import threading

import pytest

from _waiting import wait_until
from framework.distributed_system.system_twins import opened, run_blocking
from framework.http.transport.http_world import answer_of, instance_of
from synod import AsyncDistributedSystem, DistributedSystem, LockNotAcquired, Request
from synod.framework.distributed_system import _sender
from synod.framework.distributed_system.backends import _options
from synod.framework.http.transport import _pools
from synod.service import NodeLost

PATIENCE_S = 30.0


class SlowServer:
    """Holds its first request until `finish` is set, after calling `on_arrival`. `response` then ends that request."""

    def __init__(self, on_arrival):
        self.on_arrival, self.finish, self.response = on_arrival, asyncio.Event(), answer_of(200)

    async def respond(self, _asked):
        if len(self.instance.seen) > 1:
            return answer_of(200)
        self.on_arrival()
        await self.finish.wait()
        return self.response


@pytest.fixture
async def server(monkeypatch):
    """A server whose first request makes its caller time out."""
    calls, follow = [], _sender._HttpCall.follow

    def note_and_follow(call, *arguments):
        calls.append((asyncio.get_running_loop(), call.limit))
        return follow(call, *arguments)

    def time_out():
        loop, limit = calls[-1]
        loop.call_soon_threadsafe(limit.reschedule, 0)  # a blocking system has an event loop of its own

    monkeypatch.setattr(_sender._HttpCall, "follow", note_and_follow)
    slow = SlowServer(time_out)
    async with instance_of(slow.respond) as slow.instance:
        slow.urls = [slow.instance.url]
        yield slow


@pytest.fixture
async def other(server, local_hosts):
    async with AsyncDistributedSystem(server.urls, local_hosts) as system:
        yield system


async def is_free(system, key, *, wait_s=0):
    if lock := await system.get_lock(key, timeout=wait_s):
        await system.release_lock(lock)
    return bool(lock)


@pytest.mark.parametrize("response", [answer_of(200), b""], ids=["response", "disconnect"])
@pytest.mark.parametrize("is_in_block", [False, True])
async def test_the_key_stays_locked_until_the_server_has_finished(
    server, other, local_hosts, unique, response, is_in_block
):
    server.response = response
    async with AsyncDistributedSystem(server.urls, local_hosts) as system:
        async with system.lock(unique) if is_in_block else contextlib.nullcontext() as lock:
            with pytest.raises(NodeLost, match="stays locked until the server responds"):
                await system.write(unique, 1)
        assert lock is None or not lock.is_held
        assert not await is_free(other, unique)
        retry = await system.process_request(Request("write", unique, 2), timeout=0)
        assert not retry
        assert "has not responded to an earlier write" in retry.reason
        server.finish.set()
        await system.write(unique, 3)
    assert [asked.body for asked in server.instance.seen] == [b"1", b"3"]


@pytest.mark.parametrize("options", [{}, {"request_timeout": 120}, {"request_timeout": None}], ids=str)
async def test_a_canceled_write_keeps_its_key(server, other, local_hosts, unique, options):
    async with AsyncDistributedSystem(server.urls, local_hosts, **options) as system:
        write = asyncio.create_task(system.write(unique, 1))
        server.on_arrival = write.cancel
        await asyncio.wait([write])
        assert not await is_free(other, unique)
        server.finish.set()
        assert await is_free(other, unique, wait_s=PATIENCE_S)


@pytest.mark.parametrize("request_timeout", [120, None])
async def test_a_calls_timeout_keeps_the_key_with_any_request_timeout(server, local_hosts, unique, request_timeout):
    server.on_arrival = lambda: None
    async with (
        AsyncDistributedSystem(server.urls, local_hosts, request_timeout=request_timeout) as system,
        system.lock(unique),
    ):
        with pytest.raises(NodeLost, match=f"stays locked .* at most {request_timeout or 60} s"):
            await system.write(unique, 1, timeout=2)
        assert not await system.process_request(Request("write", unique, 2), timeout=0.1)
        server.finish.set()


async def test_a_caller_without_a_timeout_waits_for_as_long_as_it_takes(server, local_hosts, unique, monkeypatch):
    monkeypatch.setattr(_options, "WRITE_S_MAX", 0.0)
    server.on_arrival = server.finish.set
    async with AsyncDistributedSystem(server.urls, local_hosts, request_timeout=None) as system:
        await system.write(unique, 1)


async def test_a_holders_next_write_waits_for_its_earlier_one(twin, server, local_hosts, unique):
    loop = asyncio.get_running_loop()

    async def write_again():
        async with opened(twin, local_hosts, nodes=server.urls) as system, system.lock(unique):
            with pytest.raises(NodeLost):
                await system.write(unique, 1)
            with pytest.raises(LockNotAcquired, match="has not responded to an earlier write"):
                await system.write(unique, 2, timeout=0)
            loop.call_soon_threadsafe(server.finish.set)
            await system.write(unique, 3)

    await (asyncio.to_thread(run_blocking, write_again()) if twin is DistributedSystem else write_again())
    assert [asked.body for asked in server.instance.seen] == [b"1", b"3"]


async def test_a_late_redirect_is_not_followed(server, other, local_hosts, unique):
    server.response = answer_of(307, location="/elsewhere")
    async with AsyncDistributedSystem(server.urls, local_hosts) as system:
        write = asyncio.create_task(system.write(unique, 1))
        server.on_arrival = write.cancel
        await asyncio.wait([write])
        server.finish.set()
        assert await is_free(other, unique, wait_s=PATIENCE_S)
    assert len(server.instance.seen) == 1


async def test_a_hung_server_keeps_the_key_for_a_limited_time(server, other, local_hosts, unique, monkeypatch, caplog):
    monkeypatch.setattr(_options, "WRITE_S_MAX", 2.0)
    async with AsyncDistributedSystem(server.urls, local_hosts) as system:
        with pytest.raises(NodeLost):
            await system.write(unique, 1)
        assert await is_free(other, unique, wait_s=PATIENCE_S)
    assert "has not responded to a write within 2 s" in caplog.text


async def test_a_chosen_request_timeout_frees_the_key(server, other, local_hosts, unique):
    server.on_arrival = lambda: None
    async with AsyncDistributedSystem(server.urls, local_hosts, request_timeout=2.0) as system:
        with pytest.raises(NodeLost, match=r"may still be running it .* Set request_timeout"):
            await system.write(unique, 1)
        assert await is_free(other, unique)


async def test_a_closed_system_keeps_the_key_until_its_session_expires(twin, server, other, local_hosts, unique):
    async def write_and_close():
        async with opened(twin, local_hosts, nodes=server.urls, session_timeout_ms=4_000) as system:
            assert await system.get_lock(f"{unique}-idle")
            with pytest.raises(NodeLost, match="closing this system can free it earlier"):
                await system.write(unique, 1)

    await (asyncio.to_thread(run_blocking, write_and_close()) if twin is DistributedSystem else write_and_close())
    assert not await is_free(other, unique)
    assert await is_free(other, f"{unique}-idle")
    assert await is_free(other, unique, wait_s=PATIENCE_S)


async def test_closing_frees_the_key_of_a_write_that_ends_meanwhile(server, other, local_hosts, unique):
    async with AsyncDistributedSystem(server.urls, local_hosts) as system:
        with pytest.raises(NodeLost):
            await system.write(unique, 1)
        server.finish.set()
    assert await is_free(other, unique)


@pytest.mark.parametrize("is_caller_waiting", [False, True])
async def test_closing_frees_the_key_on_the_programs_own_client(server, cell, unique, is_caller_waiting):
    if is_caller_waiting:
        server.on_arrival = lambda: None
    async with AsyncDistributedSystem(server.urls, cell) as system:
        write = asyncio.create_task(system.write(unique, 1))
        await wait_until(lambda: server.instance.seen if is_caller_waiting else write.done(), "the write")
    with pytest.raises(NodeLost):
        await write
    async with AsyncDistributedSystem(server.urls, cell) as system:
        assert await is_free(system, unique, wait_s=PATIENCE_S)


@pytest.mark.parametrize("is_caller_waiting", [False, True])
async def test_a_write_keeps_its_key_when_its_event_loop_ends(server, other, local_hosts, unique, is_caller_waiting):
    is_at_server = threading.Event()
    if is_caller_waiting:
        server.on_arrival = is_at_server.set

    async def write_in_background():
        async with AsyncDistributedSystem(server.urls, local_hosts, session_timeout_ms=4_000) as system:
            with contextlib.suppress(NodeLost):
                await system.write(unique, 1)
            is_at_server.set()
            await asyncio.Event().wait()

    async def main():
        task = asyncio.create_task(write_in_background())
        assert await asyncio.to_thread(is_at_server.wait, PATIENCE_S)
        assert not task.done()

    await asyncio.to_thread(asyncio.run, main())
    assert not await is_free(other, unique)
    assert await is_free(other, unique, wait_s=PATIENCE_S)


@pytest.mark.parametrize("policy", [{}, {"policy": "rendezvous"}], ids=str)
async def test_hung_writes_leave_their_connection_slots_to_other_requests(local_hosts, unique, monkeypatch, policy):
    monkeypatch.setattr(_pools, "CONNECTIONS_MAX", 2)
    finish = asyncio.Event()

    async def respond(asked):
        if asked.body == b"1":
            await finish.wait()
        return answer_of(200)

    async with (
        instance_of(respond) as instance,
        AsyncDistributedSystem([instance.url], local_hosts, namespace=unique, **policy) as system,
    ):
        for count in range(1, 6):
            write = asyncio.create_task(system.write(count, 1))
            await wait_until(lambda count=count: len(instance.seen) == count, "the write")
            write.cancel()
        assert await system.process_request(Request("read", "other"))
        assert await system.process_request(Request("write", "other", 2))
        finish.set()
