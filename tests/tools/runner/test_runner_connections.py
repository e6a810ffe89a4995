"""A connection that the public port has accepted gets a response, also while instances start and stop."""

import asyncio
import contextlib
import os
import signal
import socket

import pytest

import synod
from _cells import http
from _waiting import PATIENCE_S, wait_for
from client.client_systems import wait_until
from synod.framework.http.serving import supervisor
from synod.tools.runner import _instance, _unavailable
from synod.tools.runner._instance import Instance, config_for
from synod.tools.runner._unavailable import UnavailableResponder
from tools.runner.runner_process import Running, hello, refuses

REQUEST = b"POST /items/1 HTTP/1.1\r\nhost: shop\r\ncontent-length: 0\r\n\r\n"


@contextlib.asynccontextmanager
async def leaving(monkeypatch, *sent: bytes):
    """A connection that has sent these parts, and an idle one, to an instance that has just closed its port."""
    monkeypatch.setattr(_instance, "SETTLE_S", 0.01)
    left = asyncio.Event()
    monkeypatch.setattr(supervisor, "tell", lambda event, **_: event == "left" and left.set())
    listening = socket.create_server(("127.0.0.1", 0))
    config = config_for(hello)
    config.lifespan = "off"
    instance = Instance(synod.Service("shop", hello, key="/items/{sku}"), config, listening, linger_s=0.0)
    serving = asyncio.create_task(instance.serve([listening]))
    reader, writer = await asyncio.open_connection(*listening.getsockname())
    idle_reader, idle = await asyncio.open_connection(*listening.getsockname())
    with contextlib.closing(writer), contextlib.closing(idle):
        async with asyncio.timeout(PATIENCE_S):
            for part in sent:
                writer.write(part)
                if part == REQUEST:
                    await reader.readuntil(b"\r\n\r\nok")
            idle.write(REQUEST)  # its response shows that the instance has read the other connection too
            await idle_reader.readuntil(b"\r\n\r\nok")
            instance.handle_exit(signal.SIGTERM, None)
            await left.wait()
            yield reader, writer, serving
            await serving


@pytest.mark.parametrize(
    ("sent", "rest"),
    [((), REQUEST), ((REQUEST[:30],), REQUEST[30:]), ((REQUEST, REQUEST[:30]), REQUEST[30:])],
    ids=["nothing", "half of the first request", "half of a later request"],
)
async def test_a_leaving_instance_waits_for_a_late_request(monkeypatch, sent, rest):
    """It does not wait for an idle connection that has had its response."""
    monkeypatch.setattr(_instance, "HEAD_S", 10 * PATIENCE_S)
    async with leaving(monkeypatch, *sent) as (reader, writer, serving):
        await asyncio.wait([serving], timeout=0.5)  # the caller is late
        writer.write(rest)
        assert (await reader.read()).startswith(b"HTTP/1.1 200")


async def test_an_unused_connection_delays_the_shutdown_only_for_a_while(monkeypatch):
    monkeypatch.setattr(_instance, "HEAD_S", 0.05)
    async with leaving(monkeypatch) as (reader, _, _):
        assert await reader.read() == b""


@pytest.mark.parametrize("turns", range(6))
async def test_a_request_that_arrives_while_the_last_instance_closes_the_port_is_served(monkeypatch, turns):
    """asyncio takes several turns of its loop to accept a connection. The port closes after each of them."""
    monkeypatch.setattr(type(supervisor), "is_leaving", True)
    listening = socket.create_server(("127.0.0.1", 0))
    config = config_for(hello)
    config.lifespan = "off"
    instance = Instance(synod.Service("shop", hello, key="/items/{sku}"), config, listening, linger_s=0.0)
    serving = asyncio.create_task(instance.serve([listening]))
    await wait_until(lambda: instance.started)
    with socket.create_connection(listening.getsockname(), PATIENCE_S) as caller:
        caller.sendall(REQUEST)
        for _ in range(turns):
            await asyncio.sleep(0)
        await instance._close_port()
        response = await asyncio.to_thread(caller.recv, 100)
    instance.should_exit = True
    await serving
    assert response.startswith(b"HTTP/1.1 200")


@pytest.mark.slow
def test_health_checks_get_503_during_a_start_and_other_requests_wait(tmp_path):
    """The same holds while the only instance is replaced after a crash."""
    closed = tmp_path / "closed"

    def check_start() -> int:
        loaded = wait_for(lambda: next(tmp_path.glob("loaded-*"), None), "the import")
        loaded.unlink()
        address = "127.0.0.1", running.port
        with socket.create_connection(address, PATIENCE_S) as early, socket.create_connection(address) as silent:
            early.sendall(REQUEST)
            status, text = http(running.port, "/.synod/ready")  # accepted after the other two
            assert (status, "is starting" in text) == (503, True)
            closed.unlink()
            assert early.recv(100).startswith(b"HTTP/1.1 200")
            silent.sendall(REQUEST)
            assert silent.recv(100).startswith(b"HTTP/1.1 200")
        assert http(running.port, "/.synod/ready")[0] == 200
        return int(loaded.name.removeprefix("loaded-"))

    closed.touch()
    running = Running(tmp_path, 1)
    try:
        pid = check_start()
        closed.touch()
        os.kill(pid, signal.SIGKILL)
        check_start()
    finally:
        closed.unlink(missing_ok=True)
        running.end()


@pytest.mark.parametrize("end", ["the start fails", "the instance takes no connections"])
async def test_a_held_request_that_no_instance_serves_gets_503(end, monkeypatch):
    """TCP checks use up no room, and a health check may have a mount's path and a query."""
    monkeypatch.setattr(_unavailable, "CONNECTIONS_MAX", 2)
    with socket.create_server(("127.0.0.1", 0)) as listening:
        listening.setblocking(False)
        responder = UnavailableResponder(listening)
        responder.hold()
        held, writer = await asyncio.open_connection(*listening.getsockname())
        writer.write(b"GET /items?next=/.synod/ready HTTP/1.1\r\n\r\n")
        assert not any(refuses(listening.getsockname()[1]) for _ in range(3))
        checked, checking = await asyncio.open_connection(*listening.getsockname())
        checking.write(b"HEAD /shop/.synod/ready?from=proxy HTTP/1.1\r\n\r\n")
        with contextlib.closing(writer), contextlib.closing(checking):
            async with asyncio.timeout(PATIENCE_S):
                assert (await checked.read()).startswith(b"HTTP/1.1 503")
                offered = []
                if end == "the start fails":
                    responder.start("broken")
                    assert b"broken" in await held.read()
                else:
                    responder.hand_over(offered.extend)
                    assert len(offered) == 1
                    assert (await held.read()).startswith(b"HTTP/1.1 503")
        assert responder.refused == 1, "health checks are not counted"
        responder.stop()
