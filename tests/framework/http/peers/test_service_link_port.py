"""The link on real connections to an internal port: TLS, both event loops, the drain, and the fallback to HTTP."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

import httpx2
import pytest

import synod
from client.client_systems import wait_until
from framework.http.peers.link_world import OWNER, Caller, Sender
from framework.http.peers.peer_world import body_of, echo, port_of, respond
from synod.certs import self_signed
from synod.framework.http.peers import _link_sender
from synod.framework.http.peers._link import BODY_BYTES_MAX, WINDOW_BYTES


@pytest.fixture(autouse=True)
def patience(monkeypatch):
    """A busy machine must not cost a test its connection."""
    for name in ("CONNECT_S", "SILENT_S"):
        monkeypatch.setattr(_link_sender, name, 60.0)
    for module in ("peers._link_owner", "serving._internal_port"):
        monkeypatch.setattr(f"synod.framework.http.{module}.FAREWELL_S", 60.0)


@contextlib.asynccontextmanager
async def linked(app, **options) -> AsyncIterator[tuple]:
    """Yield a sender, a port, and the port's entry."""
    sender = Sender()
    async with port_of(app, **options) as port:
        try:
            yield sender, port, OWNER._replace(address=port.peer.address, certificate=port.peer.certificate or "")
        finally:
            sender.links.close()
            await sender.peer_client.aclose()


@pytest.mark.parametrize(
    ("request_", "link", "takes_link"),
    [
        (("/", bytes(BODY_BYTES_MAX)), 1, True),
        (("/", bytes(BODY_BYTES_MAX + 1)), 1, False),
        (("/", b"in ", b"parts", b""), 1, True),
        (("/", bytes(BODY_BYTES_MAX), b"in parts"), 1, False),
        (("/a\nb", b"ok"), 1, False),
        (("/", b"ok"), 0, False),
        (("/", b"ok"), 2, False),
    ],
    ids=["largest body", "larger body", "small parts", "large parts", "line feed", "old instance", "unknown version"],
)
async def test_what_the_link_cannot_carry_travels_by_http(request_, link, takes_link):
    async def app(scope, receive, send):
        await respond(send, 200, scope["path"].encode() + await body_of(receive))

    async with linked(app) as (sender, port, owner):
        for _ in range(10):  # HTTP has only a second to connect
            caller = Caller(*request_)
            if await sender.forward(caller, owner._replace(link=link)) != "not applied":
                break
        assert caller.response == (200, request_[0].encode() + b"".join(request_[1:]))
        assert bool(port._serving.links) == takes_link


@pytest.mark.parametrize("encrypt", [False, True])
@pytest.mark.parametrize("loop", ["asyncio", "uvloop"])
def test_a_sender_that_stops_reading_pauses_the_owner_and_loses_nothing(loop, encrypt, monkeypatch):
    """Then the port closes, and waits for the responses. This sender also writes to a silent link."""
    monkeypatch.setattr(_link_sender.Link, "is_stale", property(lambda _: False, lambda *_: None), raising=False)
    body, errors = bytes(range(256)) * (WINDOW_BYTES // 128), []

    async def main():
        asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
        runs = []

        async def app(scope, _receive, send):
            runs.append(scope)
            await respond(send, 200, body)

        async with linked(app, encrypt=encrypt) as (sender, port, owner):
            link = await sender.links.open(owner)
            [served] = port._serving.links
            link.transport.pause_reading()
            callers, tasks = [], []
            while not served.is_paused:
                callers.append(Caller())
                tasks.append(asyncio.ensure_future(sender.forward(callers[-1], owner)))
                await wait_until(lambda: len(runs) == len(callers) or served.is_paused, "the request")
                assert len(callers) < 500
            callers.append(Caller())
            tasks.append(asyncio.ensure_future(sender.forward(callers[-1], owner)))
            link.transport.resume_reading()
            await wait_until(lambda: len(runs) == len(callers), "the last request")
            await port.close(60.0)
            assert set(await asyncio.gather(*tasks)) == {"over"}
            assert all(caller.response == (200, body) for caller in callers)
            assert link.is_closed

    with asyncio.Runner(loop_factory=pytest.importorskip(loop).new_event_loop) as runner:
        runner.run(main())
    assert errors == []


@pytest.mark.parametrize("wrong", ["certificate", "secret", "no certificate"])
async def test_only_the_listed_instance_gets_a_request(wrong):
    """Another process may have its port now."""
    runs = []

    async def app(scope, receive, send):
        runs.append(scope)
        await echo(scope, receive, send)

    async with linked(app, encrypt=True) as (sender, _, owner):
        changes = {
            "certificate": {"certificate": self_signed("another").cert},
            "secret": {"secret": "that of another port"},
            "no certificate": {"certificate": ""},
        }
        assert await sender.forward(Caller(), owner._replace(**changes[wrong])) == "not applied"
        assert runs == []
        assert await sender.forward(Caller(), owner) == "over"


async def test_a_port_that_closes_waits_for_the_requests_of_its_links():
    entered, gate = asyncio.Event(), asyncio.Event()

    async def app(scope, receive, send):
        entered.set()
        await gate.wait()
        await echo(scope, receive, send)

    async with linked(app) as (sender, port, owner):
        caller = Caller("/", b"ok")
        forwarding = asyncio.ensure_future(sender.forward(caller, owner))
        await entered.wait()
        link = await sender.links.open(owner)
        closing = asyncio.ensure_future(port.close(60.0))
        await wait_until(lambda: link.is_retired, "the farewell")
        gate.set()
        await closing
        assert (await forwarding, caller.response) == ("over", (200, b"ok"))


async def test_a_port_that_cannot_wait_cancels_them():
    entered = asyncio.Event()

    async def app(_scope, _receive, _send):
        entered.set()
        await asyncio.Event().wait()

    async with linked(app) as (sender, port, owner):
        forwarding = asyncio.ensure_future(sender.forward(Caller(), owner))
        await entered.wait()
        await port.close(0.0)
        assert (await forwarding, port._serving.tasks) == ("perhaps", set())


async def test_a_link_outlasts_the_time_limit_for_headers(monkeypatch):
    monkeypatch.setattr("synod.runtime.http_protocol.HEAD_TIMEOUT_S", 0.5)

    async def app(_scope, _receive, send):
        host, _, number = port.peer.address.rpartition(":")
        reader, writer = await asyncio.open_connection(host, int(number))
        with contextlib.closing(writer):
            await reader.readline()  # a later connection has run out of time
        await respond(send)

    async with linked(app) as (sender, port, owner):
        assert await sender.forward(Caller(), owner) == "over"


@pytest.mark.parametrize(("headers", "status", "attempts"), [({}, 502, 1), ({"idempotency-key": "1"}, 200, 2)])
async def test_a_service_repeats_a_write_on_a_broken_link_only_with_its_key(
    local_hosts, unique, headers, status, attempts
):
    runs, cut = [], []

    async def app(scope, _receive, send):
        if scope["type"] == "http":
            runs.append(scope["path"])
            if "synod.forwarded" in scope and not cut:
                cut.extend(link for one in services for link in one._instance._port._serving.links)
                for link in cut:
                    link.transport.abort()
            await respond(send)

    keys = {"/items/{sku}": synod.Keyed(wait_s=60.0)}
    services = [synod.Service(unique, app, keys=keys, cell=local_hosts, fenced=True) for _ in range(2)]
    http = httpx2.AsyncClient(transport=httpx2.ASGITransport(services[0]), base_url="http://shop", headers=headers)
    async with http, contextlib.AsyncExitStack() as stack:
        await asyncio.gather(*map(stack.enter_async_context, services))
        responses = []

        async def is_cut():
            responses.append(await http.post(f"/items/{len(responses)}"))
            return cut

        await wait_until(is_cut, "a write on a link")
    assert (responses[-1].status_code, runs.count(runs[-1])) == (status, attempts)
    assert "synod-applied" not in responses[-1].headers
