"""Connections to instances: one that hangs uses up no others, and old connections are replaced."""

import asyncio
import contextlib
from types import SimpleNamespace

import pytest

from client.client_systems import wait_until
from framework.http.transport.http_world import Asked, answer_of, instance_of
from synod.balance import HealthState
from synod.base import BadArguments, UserError
from synod.framework.http.transport._pools import make_client
from synod.service import (
    AsyncDistributedSystem,
    DistributedSystem,
    NodeLost,
    NodeUnreachable,
    Registration,
    Request,
    Transport,
)


@pytest.fixture
def few(monkeypatch):
    """Allow four connections to each instance."""
    for module in ("http.transport._pools", "picking._balancers"):
        monkeypatch.setattr(f"synod.framework.{module}.CONNECTIONS_MAX", 4)


@pytest.fixture
def clock(monkeypatch):
    """Control the time by which connections become old."""
    now = SimpleNamespace(seconds=100.0)
    monkeypatch.setattr("synod.framework.http.transport._pools.time", SimpleNamespace(monotonic=lambda: now.seconds))
    return now


async def hang(_asked: Asked) -> bytes:
    await asyncio.Event().wait()
    return b""


@pytest.mark.parametrize("way", ["Transport", "AsyncDistributedSystem"])
async def test_an_instance_that_hangs_uses_up_no_connections_of_others(few, way, http, cell, unique):
    """At most as many requests hang as the instance has connections. The other instances answer all others."""
    async with (
        instance_of(hang) as hung,
        instance_of(answer_of(200)) as well,
        Registration(cell, unique, hung.url),
        Registration(cell, unique, well.url),
        AsyncDistributedSystem(unique, cell, http=http, request_timeout=600.0) as system,
        http.AsyncClient(mounts={"synod://": Transport(cell, http=http)}, timeout=600.0) as client,
    ):

        async def ask() -> None:
            for _ in range(20):
                if way == "Transport":
                    await client.get(f"synod://{unique}/")
                else:
                    await system.process_request(Request("read", unique))

        asking = [asyncio.ensure_future(ask()) for _ in range(6)]
        # The number of hanging requests depends on the speed of the other instance.
        await wait_until(
            lambda: len(hung.seen) + sum(task.done() for task in asking) == len(asking),
            "the answers of the other instance",
        )
        assert 1 <= len(hung.seen) <= 4
        for task in asking:
            task.cancel()
        await asyncio.gather(*asking, return_exceptions=True)


async def test_a_cancelled_request_frees_its_connection(few, http):
    """This holds whatever the request was doing when it was cancelled."""
    hangs = True

    async def answer(asked: Asked) -> bytes:
        return await hang(asked) if hangs else answer_of(200)

    async with instance_of(answer) as one, make_client(http) as client:
        for turns in range(12):
            seen = len(one.seen)
            asking = [asyncio.ensure_future(client.get(one.url)) for _ in range(8)]
            await wait_until(lambda seen=seen: len(one.seen) == seen + 4, "as many requests as there are connections")
            for task in asking[:4]:
                task.cancel()
            for _ in range(turns):  # the waiting requests are about to get the connections
                await asyncio.sleep(0)
            for task in asking[4:]:
                task.cancel()
            await asyncio.gather(*asking, return_exceptions=True)
        hangs = False
        timeout = http.Timeout(None, pool=20.0)
        answers = await asyncio.gather(*(client.get(one.url, timeout=timeout) for _ in range(8)))
        assert [answer.status_code for answer in answers] == [200] * 8


@pytest.mark.parametrize("part", ["head", "body"])
async def test_a_request_that_is_cancelled_twice_closes_its_connection(http, part):
    """A second cancellation must not interrupt the library while it closes the connection, or the socket stays open."""
    connections = set()

    async def serve(reader, writer):
        connections.add(writer)
        with contextlib.suppress(asyncio.IncompleteReadError, ConnectionError):
            await reader.readuntil(b"\r\n\r\n")
            if part == "body":
                writer.write(b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nok\r\n")
            has_begun.set()
            await reader.read()
        connections.discard(writer)
        writer.close()

    async def read():
        async with client.stream("GET", f"http://127.0.0.1:{port}/") as response:
            async for _ in response.aiter_raw():
                got_part.set()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server, make_client(http) as client:
        port = server.sockets[0].getsockname()[1]
        for turns in range(4):
            has_begun, got_part = asyncio.Event(), asyncio.Event()
            task = asyncio.create_task(read())
            await (got_part if part == "body" else has_begun).wait()
            for _ in range(2):
                task.cancel()
                for _ in range(turns):
                    await asyncio.sleep(0)
            await asyncio.wait({task})
            await wait_until(lambda: not connections, "the end of the connection")


async def test_a_request_waits_for_a_connection_up_to_its_timeout(few, http):
    """If all stay in use, the request is not sent, and the library's own PoolTimeout says so."""
    async with instance_of(hang) as one, make_client(http) as client:
        asking = [asyncio.ensure_future(client.get(one.url)) for _ in range(4)]
        await wait_until(lambda: len(one.seen) == 4, "as many requests as there are connections")
        with pytest.raises(http.PoolTimeout, match="in use"):
            await client.get(one.url, timeout=http.Timeout(None, pool=0.01))
        for task in asking:
            task.cancel()
        await asyncio.gather(*asking, return_exceptions=True)


async def test_a_pool_is_replaced_after_many_requests_that_were_given_up(clock, http, monkeypatch):
    """The libraries keep entries of them, which would add up while the instance always has requests."""
    monkeypatch.setattr("synod.framework.http.transport._pools.GIVEN_UP_MAX", 3)

    async def answer(asked: Asked) -> bytes:
        return await hang(asked) if asked.path == "/hang" else answer_of(200)

    async with instance_of(answer) as one, make_client(http) as client:
        await client.get(one.url)
        clock.seconds += 0.6
        for count in range(3):
            asking = asyncio.ensure_future(client.get(f"{one.url}/hang"))
            await wait_until(lambda count=count: len(one.seen) == count + 2, "the request")
            asking.cancel()
            await asyncio.wait({asking})
        await client.get(one.url)
        connections = one.connections
        clock.seconds += 0.6
        await client.get(one.url)
        assert one.connections == connections + 1


@pytest.mark.parametrize("instances", [1, 3])
async def test_a_read_is_repeated_if_a_kept_connection_was_closed(instances, http, cell, unique, monkeypatch):
    """The servers close the connection when the second request arrives. A read is then sent again, a write is not."""
    monkeypatch.setattr("synod.framework.http.transport._pools.IDLE_S", 600.0)
    async with contextlib.AsyncExitStack() as stack:
        urls = []
        for _ in range(instances):
            instance = await stack.enter_async_context(instance_of(answer_of(200)))
            instance.requests_max = 1
            urls.append(instance.url)
            await stack.enter_async_context(Registration(cell, unique, instance.url))
        system = await stack.enter_async_context(AsyncDistributedSystem(urls, cell, http=http))
        transport = Transport(cell, service=unique, http=http)
        client = await stack.enter_async_context(http.AsyncClient(transport=transport, base_url="http://x"))
        for _ in range(12):
            assert await system.process_request(Request("read", unique))
            assert (await client.get("/")).status_code == 200
        with pytest.raises(NodeLost):
            await system.process_request(Request("write", unique))
        with pytest.raises(http.RemoteProtocolError):
            await client.put("/")


async def test_a_host_name_is_resolved_again(clock, http):
    """A connection in constant use would keep the old address of the name, so it is replaced after 10 s."""
    async with instance_of(answer_of(200)) as one, make_client(http) as client:
        url = one.url.replace("127.0.0.1", "localhost")
        for _ in range(25):
            assert (await client.get(url)).status_code == 200
            clock.seconds += 0.9
        assert one.connections >= 3
        await wait_until(lambda: one.open == 1, "the end of the earlier connections")


async def test_connections_to_an_instance_that_has_gone_are_closed(clock, http):
    """The next request to any other instance closes them, so that they do not add up over months."""
    async with instance_of(answer_of(200)) as gone, instance_of(answer_of(200)) as well, make_client(http) as client:
        await client.get(gone.url)
        clock.seconds += 2.0
        await client.get(well.url)
        await wait_until(lambda: gone.open == 0, "the end of the connection")


async def test_a_long_response_keeps_its_connection(clock, http):
    """New requests use a new connection. The old one is closed after its response, or with the client."""
    go_on = asyncio.Event()

    async def slow(asked: Asked):
        yield b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\no"
        if asked.path == "/slow":
            await go_on.wait()
        yield b"k"

    async with instance_of(slow) as one, make_client(http) as client:
        url = one.url.replace("127.0.0.1", "localhost")
        async with client.stream("GET", f"{url}/slow") as answer, client.stream("GET", f"{url}/slow"):
            for _ in range(2):
                clock.seconds += 20.0
                assert (await client.get(url)).text == "ok"
            await wait_until(lambda: one.open == 3, "the end of the connection in between")
            go_on.set()
            assert await answer.aread() == b"ok"
        await wait_until(lambda: one.open == 1, "the end of the old connections")
        await client.aclose()
        await wait_until(lambda: one.open == 0, "the end of all")


async def test_connect_timeouts_of_dead_nodes_do_not_add_up(http, cell, unique):
    """If several nodes do not answer at all, the first connection may take 3 s, and each of the next ones half a second."""
    seconds = []

    async def silent(request):
        seconds.append(request.extensions["timeout"]["connect"])
        raise http.ConnectTimeout("no answer")

    urls = [f"http://i{i}" for i in range(5)]
    async with AsyncDistributedSystem(urls, cell, http=http) as system:
        system._connection.servers.sender._client = http.AsyncClient(transport=http.MockTransport(silent))
        with pytest.raises(Exception, match="no answer"):
            await system.process_request(Request("write", unique))
    assert seconds == [3.0, 0.5, 0.5, 0.5, 3.0]  # no other node is left after the last one
    seconds.clear()
    transport = Transport(cell, service=unique, http=http, inner=http.MockTransport(silent))
    async with http.AsyncClient(transport=transport, base_url="http://x", timeout=7.0) as client:
        registrations = [Registration(cell, unique, url) for url in urls]
        for registration in registrations:
            await registration.start()
        with pytest.raises(http.ConnectTimeout):
            await client.put("/")
        for registration in registrations:
            await registration.close()
    assert seconds == [7.0, 0.5, 0.5, 0.5, 7.0]


@pytest.mark.parametrize("kind", ["read", "write"])
async def test_one_timeout_limits_the_whole_call(kind, http, cell, local_hosts, unique):
    """Every node hangs and may take ten minutes. The call still ends in time, and does not count against the nodes."""
    async with instance_of(hang) as one, instance_of(hang) as two, instance_of(hang) as three, asyncio.timeout(60):
        urls = [one.url, two.url, three.url]
        async with AsyncDistributedSystem(urls, cell, http=http, request_timeout=600.0) as system:
            with contextlib.suppress(NodeLost, NodeUnreachable):
                assert not await system.process_request(Request(kind, unique), timeout=0.3)
            assert {line.state for line in system._connection.nodes._balancer.statistics()} == {HealthState.HEALTHY}

        def block() -> None:
            with (
                DistributedSystem(urls, local_hosts, http=http, request_timeout=600.0) as system,
                contextlib.suppress(NodeLost, NodeUnreachable),
            ):
                assert not system.process_request(Request(kind, unique), timeout=0.3)

        await asyncio.to_thread(block)


async def test_the_timeout_of_a_call_includes_its_lock(cell, local_hosts, unique):
    """Another system holds the key. The write ends with its own timeout, even if the system's lock timeout is longer."""
    async with (
        asyncio.timeout(60),
        AsyncDistributedSystem([print], cell) as holder,
        AsyncDistributedSystem([print], local_hosts, lock_timeout=600.0) as system,
    ):
        assert await holder.get_lock(unique)
        outcome = await system.process_request(Request("write", unique), timeout=0.3)
        assert not outcome
        assert "not acquired" in outcome.reason
        for wrong in (float("nan"), "1"):
            with pytest.raises(BadArguments):
                await system.process_request(Request("write", unique), timeout=wrong)
        assert await system.process_request(Request("write", f"{unique}2"), timeout=10**400)


async def test_a_closed_system_can_be_started_again(cell, unique):
    """Its connections work again, as for a program that starts once for each of its tests."""
    async with instance_of(answer_of(200)) as one:
        system = AsyncDistributedSystem([one.url], cell)
        for _ in range(2):
            async with system:
                assert await system.process_request(Request("write", unique))


@pytest.mark.parametrize("content", [None, b"no certificate"])
async def test_unreadable_ca_certificates_affect_only_https(content, http, cell, unique, monkeypatch, tmp_path):
    """An environment variable names a file that does not exist. The error of an HTTPS request names the variable."""
    file = tmp_path / "authorities.pem"
    if content is not None:
        file.write_bytes(content)
    monkeypatch.setenv("SSL_CERT_FILE", str(file))
    async with instance_of(answer_of(200)) as one, Registration(cell, unique, one.url):
        async with AsyncDistributedSystem([one.url], cell, http=http) as system:
            assert await system.process_request(Request("write", unique))
        transport = Transport(cell, http=http)
        async with transport:
            answer = await transport.handle_async_request(http.Request("GET", f"synod://{unique}/"))
            await answer.aclose()
        async with AsyncDistributedSystem(["https://127.0.0.1:1"], cell, http=http) as system:
            with pytest.raises(UserError, match=f"Nothing was sent.*SSL_CERT_FILE={file}"):
                await system.process_request(Request("write", unique))
