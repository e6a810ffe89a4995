"""The port for other instances: only they get in, and it ends without leaving a request's outcome unknown."""

import asyncio
import contextlib
import logging
import socket

import pytest

from client.client_systems import wait_until
from framework.http.peers.peer_world import SECRET, body_of, echo, exchange, port_of, respond
from synod.base import UserError
from synod.framework.http.peers import FAREWELL, _client
from synod.framework.http.peers._client import Broken, NotSent, Peer
from synod.framework.http.serving import _internal_port
from synod.framework.http.serving._internal_port import InternalPort, needs_tls


async def ask(sender, peer, body=b"a", **options) -> tuple[int, bytes]:
    async with await sender.request(peer, "POST", b"/", body=body, **options) as answer:
        return answer.status, await answer.read()


async def connected(port: InternalPort) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    host, _, number = port.peer.address.rpartition(":")
    return await asyncio.open_connection(host, int(number))


@pytest.mark.parametrize("secret", [b"", b"synod-secret: another secret of it\r\n"])
async def test_a_request_without_the_secret_is_refused(secret):
    """The application does not see it. Headers named `synod-*` are believed here."""
    called = []

    async def app(scope, receive, send):
        called.append(scope)

    async with port_of(app) as port:
        reader, writer = await connected(port)
        writer.write(b"POST / HTTP/1.1\r\nhost: shop\r\ncontent-length: 0\r\n%b\r\n" % secret)
        answer = await reader.read()
        assert answer.startswith(b"HTTP/1.1 403 ")
        assert b"was not applied" in answer
        writer.close()
    assert called == []


async def test_a_request_that_reaches_another_process_is_not_applied():
    """It got the port number of an instance that has ended. The request may go elsewhere."""
    called = []

    async def app(scope, receive, send):
        called.append(scope)

    async with port_of(app, secret=None) as port, exchange() as sender:
        with pytest.raises(NotSent, match="belongs to a different instance"):
            await ask(sender, Peer(port.peer.address, None, SECRET))
    assert called == []


async def test_the_application_does_not_see_the_secret():
    """It may log or pass on all headers."""
    seen = []

    async def app(scope, receive, send):
        seen.append(scope["headers"])
        await respond(send)

    async with port_of(app) as port, exchange() as sender:
        await ask(sender, port.peer)
    assert SECRET.encode() not in dict(seen[0]).values()


def test_a_short_secret_is_refused():
    """An empty one would let every caller in."""
    with pytest.raises(UserError, match="must have at least"):
        InternalPort(echo, secret="")


@pytest.mark.parametrize(
    ("host", "is_needed"),
    [("127.0.0.1", False), ("127.8.0.1", False), ("::1", False), ("10.0.0.1", True), ("fd00::1", True)],
)
def test_only_loopback_speaks_plain_text(host, is_needed):
    """Elsewhere others could read the secret."""
    assert needs_tls(host, None) is is_needed


@pytest.mark.parametrize("host", ["0.0.0.0", "::"])
async def test_the_port_needs_an_address_that_others_can_call(host):
    """It is published. Nothing listens."""
    port = InternalPort(echo, secret=SECRET, host=host)
    with pytest.raises(UserError, match="a specific address of this machine"):
        await port.open()
    await port.close(0)


async def test_an_address_that_the_machine_lacks_is_an_error_that_names_the_cure():
    """That is the host's address for a container with published ports. Binding fails, so nothing is sent."""
    with pytest.raises(UserError, match=r"SYNOD_HOST or host= must be an address of this machine.*published ports"):
        await InternalPort(echo, secret=SECRET, host="192.0.2.1").open()


async def test_a_port_in_use_is_an_error_that_names_it():
    """Nothing was started."""
    async with port_of(echo) as port:
        number = int(port.peer.address.rpartition(":")[2])
        with pytest.raises(UserError, match=f"cannot listen on .*{number}"):
            await InternalPort(echo, secret=SECRET, port=number).open()


async def test_callers_accept_only_the_published_certificate():
    """Another instance's certificate is as good as none: the secret is not sent."""
    called = []

    async def app(scope, receive, send):
        called.append(scope["scheme"])
        await respond(send, 200, await body_of(receive))

    async with port_of(app, encrypt=True) as port, port_of(app, encrypt=True) as other, exchange() as sender:
        assert await ask(sender, port.peer) == (200, b"a")
        with pytest.raises(NotSent, match="was not applied"):
            await ask(sender, Peer(port.peer.address, other.peer.certificate, SECRET))
    assert called == ["https"]


@pytest.mark.skipif(not socket.has_ipv6, reason="this machine has no IPv6")
async def test_ipv6():
    """The address is published in brackets, and callers understand it."""
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("this machine has no IPv6")
    async with port_of(echo, host="::1") as port, exchange() as sender:
        assert port.peer.address.startswith("[::1]:")
        assert await ask(sender, port.peer) == (200, b"a")


async def test_the_users_own_server_keeps_its_log():
    """uvicorn's options for logging change the whole process."""
    access = logging.getLogger("uvicorn.access")
    handler = logging.Handler()
    seen = []
    handler.emit = seen.append
    access.addHandler(handler)
    handlers = list(access.handlers)  # other tests may have left some
    try:
        async with port_of(echo) as port, exchange() as sender:
            await ask(sender, port.peer)
        assert access.handlers == handlers
        assert seen == []
    finally:
        access.removeHandler(handler)


async def test_requests_get_the_state_of_the_lifespan():
    """What the application made at its start is there, however a request arrives."""
    seen = []

    async def app(scope, receive, send):
        seen.append(dict(scope["state"]))
        scope["state"]["own"] = 1
        await respond(send)

    state = {"database": 1}
    async with port_of(app, state=state) as port, exchange() as sender:
        await ask(sender, port.peer)
        await ask(sender, port.peer)
    assert seen == [state, state]


# -- strangers -------------------------------------------------------------------------------------------------------


async def test_headers_have_a_maximum_size():
    """They arrive before the secret is known, so a stranger could fill the memory."""
    async with port_of(echo) as port:
        reader, writer = await connected(port)
        writer.write(b"GET / HTTP/1.1\r\nx: " + bytes(b"a" * (1 << 19)))
        assert b"431" in await reader.readline()
        writer.close()


@pytest.mark.parametrize("sent", [b"", b"GET / HT"])
async def test_a_connection_without_a_request_is_closed(sent, monkeypatch):
    """It costs a descriptor, and proves nothing."""
    monkeypatch.setattr(_internal_port, "REQUEST_S", 0.01)
    async with port_of(echo) as port:
        reader, writer = await connected(port)
        writer.write(sent)
        assert b"408" in await reader.readline()
        writer.close()


async def test_headers_that_trickle_get_the_farewell(monkeypatch):
    """Each part renews the wait for the next one, but not the limit for all of them."""
    monkeypatch.setattr(_internal_port, "REQUEST_S", 600)
    monkeypatch.setattr("synod.runtime.http_protocol.HEAD_TIMEOUT_S", 0.05)
    async with port_of(echo) as port, asyncio.timeout(20):
        reader, writer = await connected(port)
        with contextlib.closing(writer):
            writer.write(b"GET / HT")
            assert await reader.readuntil(b"\r\n\r\n") == FAREWELL


def test_callers_give_up_unused_connections_first():
    """The port would otherwise end them when a request may be on its way."""
    port = InternalPort(echo)
    assert port._config.timeout_keep_alive > 2 * _client.KEPT_S


# -- the end ---------------------------------------------------------------------------------------------------------


async def test_closing_ends_kept_connections_and_lets_requests_finish():
    """Nothing new is accepted; the request under way gets its answer."""
    reached, go = asyncio.Event(), asyncio.Event()

    async def app(scope, receive, send):
        if await body_of(receive) == b"slow":
            reached.set()
            await go.wait()
        await respond(send, 200, b"done")

    async with port_of(app) as port, exchange() as sender:
        slow = asyncio.ensure_future(ask(sender, port.peer, b"slow"))
        await reached.wait()
        await ask(sender, port.peer)
        (pool,) = sender._pools.values()
        assert len(pool.opened) == 2
        closing = asyncio.ensure_future(port.close(60))
        await wait_until(lambda: len(pool.opened) == 1, "the end of the kept connection")
        with pytest.raises(NotSent):
            await ask(sender, port.peer)
        assert not slow.done()
        go.set()
        assert await slow == (200, b"done")
        await closing


async def test_a_request_that_crosses_the_end_is_known_to_be_unprocessed():
    """A deploy leaves no write with an unknown outcome: this one can go to another instance."""
    applied = []

    async def app(scope, receive, send):
        applied.append(await body_of(receive))
        await respond(send)

    async with port_of(app) as port, exchange() as sender:
        await ask(sender, port.peer, b"first")
        late = asyncio.ensure_future(ask(sender, port.peer, b"late"))
        await asyncio.sleep(0)  # the request is written, and the port has not read it
        await port.close(0)
        with pytest.raises(NotSent):
            await late
    assert applied == [b"first"]


async def test_requests_that_do_not_finish_are_cancelled(caplog):
    """Their callers learn that the outcome is unknown."""
    reached, ended = asyncio.Event(), asyncio.Event()

    async def app(scope, receive, send):
        reached.set()
        try:
            await asyncio.Event().wait()
        finally:
            ended.set()

    async with port_of(app) as port, exchange() as sender:
        asking = asyncio.ensure_future(ask(sender, port.peer))
        await reached.wait()
        await port.close(0.01)
        with pytest.raises(Broken):
            await asking
        assert ended.is_set()
    assert caplog.records == []


async def test_an_error_after_the_answer_does_not_end_the_next_request(caplog):
    """The next request on the connection has another caller. Background tasks fail so late, and Starlette answers before it raises."""
    next_runs = asyncio.Event()

    async def app(scope, receive, send):
        if scope["path"] == "/next":
            next_runs.set()
            await wait_until(lambda: "the mail was not sent" in caplog.text, "the error")
        await respond(send, 200, b"done")
        if scope["path"] != "/next":
            await next_runs.wait()
            raise ValueError("the mail was not sent")

    async with port_of(app) as port, exchange() as sender:
        assert await ask(sender, port.peer) == (200, b"done")
        async with await sender.request(port.peer, "POST", b"/next", body=b"") as answer:
            assert (answer.status, await answer.read()) == (200, b"done")


@pytest.mark.parametrize("turns", range(6))
async def test_a_connection_that_arrives_while_the_port_closes_is_ended(turns, monkeypatch):
    """asyncio takes several turns of its loop to accept a connection. The port closes after each of them."""
    monkeypatch.setattr(_internal_port, "FAREWELL_S", 0.0)
    async with port_of(echo) as port:
        host, _, number = port.peer.address.rpartition(":")
        caller = socket.create_connection((host, int(number)), timeout=10)
        for _ in range(turns):
            await asyncio.sleep(0)
    with caller, caller.makefile("rb") as received, contextlib.suppress(ConnectionResetError):  # it was not accepted
        assert received.read() == FAREWELL
