"""Requests to other instances: each failure says whether the peer can have processed them, and nothing is left behind."""

import asyncio
import contextlib
import random
import socket

import pytest

from client.client_systems import wait_until
from framework.http.peers.peer_world import (
    SECRET,
    Scripted,
    body_of,
    echo,
    exchange,
    port_of,
    respond,
    says,
    scripted,
    settled,
)
from synod.base import BadArguments
from synod.framework.http.peers import _client
from synod.framework.http.peers._client import Broken, NotSent, Peer, PeerClient
from synod.framework.http.peers._parser import FAREWELL

OK = b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok"


async def ask(sender: PeerClient, peer: Peer, method: str = "POST", **options) -> bytes:
    async with await sender.request(peer, method, b"/", **options) as answer:
        return await answer.read()


def open_connections(sender: PeerClient) -> int:
    return sum(len(pool.opened) for pool in sender._pools.values())


# -- kept connections ------------------------------------------------------------------------------------------------


async def test_a_thousand_requests_use_one_connection():
    """A new connection for each would cost more than the request."""
    async with port_of(echo) as port, exchange() as sender:
        for number in range(1000):
            assert await ask(sender, port.peer, body=b"%d" % number) == b"%d" % number
        assert open_connections(sender) == 1


async def test_requests_at_the_same_time_have_a_connection_each():
    """A connection carries one request at a time, so that a slow one holds up no other."""
    together = asyncio.Barrier(20)

    async def app(scope, receive, send):
        await together.wait()
        await echo(scope, receive, send)

    async with port_of(app) as port, exchange() as sender:
        answers = await asyncio.gather(*(ask(sender, port.peer, body=b"%d" % n) for n in range(20)))
        assert answers == [b"%d" % n for n in range(20)]
        assert open_connections(sender) == 20


def once_then(*then: bytes):
    """A script: answer the first request, read the second one, and say something before closing."""

    async def script(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(OK)
        await reader.readuntil(b"\r\n\r\n")
        writer.writelines(then)
        await writer.drain()

    return script


async def test_a_read_goes_out_again_if_its_kept_connection_ends():
    """The peer closed it at the same moment: no error for the caller."""
    async with scripted(once_then(), says(OK)) as peer, exchange() as sender:
        assert await ask(sender, peer.peer, "GET") == b"ok"
        assert await ask(sender, peer.peer, "GET") == b"ok"
        assert peer.connections == 2


async def test_a_write_does_not_go_out_again_if_it_may_have_been_applied():
    """A kept connection that just ends says nothing about the request."""
    async with scripted(once_then(), says(OK)) as peer, exchange() as sender:
        await ask(sender, peer.peer)
        with pytest.raises(Broken, match="may have been applied") as caught:
            await ask(sender, peer.peer)
        assert not caught.value.is_begun
        assert peer.connections == 1


async def test_a_write_goes_out_again_if_the_peer_said_that_it_was_closing():
    """The peer processes nothing after its farewell, so the write cannot be applied twice."""
    async with scripted(once_then(FAREWELL), says(OK)) as peer, exchange() as sender:
        await ask(sender, peer.peer)
        assert await ask(sender, peer.peer) == b"ok"
        assert peer.connections == 2


async def test_a_body_that_was_taken_is_not_sent_again():
    """The rest of it would arrive as if it were all."""
    peer: Scripted

    async def parts():
        yield b"a"
        await peer.ended.wait()
        yield b"b"

    async with scripted(once_then(FAREWELL), says(OK)) as peer, exchange() as sender:
        await ask(sender, peer.peer)
        with pytest.raises(NotSent):
            await ask(sender, peer.peer, body=parts())
        assert peer.connections == 1


async def test_a_connection_on_which_something_arrives_unasked_is_not_used_again():
    """A later request would take it for its answer."""
    async with (
        scripted(says(OK + b"HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nevil"), says(OK)) as peer,
        exchange() as sender,
    ):
        assert await ask(sender, peer.peer) == b"ok"
        assert await ask(sender, peer.peer) == b"ok"
        assert peer.connections == 2


async def test_a_connection_that_is_closing_is_not_used():
    """asyncio drops what is written to it, and the outcome of a write that was never sent would count as unknown."""
    async with port_of(echo) as port, exchange() as sender:
        await ask(sender, port.peer)
        (pool,) = sender._pools.values()
        (connection,) = pool.kept
        connection._transport.close()  # as when the peer's end arrives; the protocol hears of it in the next turn
        assert await ask(sender, port.peer, body=b"b") == b"b"


async def test_unused_connections_are_closed(monkeypatch):
    """Otherwise the peer would close them, maybe when a request is on its way; and peers that are gone are forgotten."""
    monkeypatch.setattr(_client, "KEPT_S", 0.0)
    async with port_of(echo) as port, exchange() as sender:
        await ask(sender, port.peer)
        await wait_until(lambda: not sender._pools, "the end of unused connections")


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("seed", range(4))
async def test_no_request_gets_the_answer_to_another(seed):
    """Even if callers leave at any moment, and answers end before uploads."""
    rng = random.Random(seed)

    async def app(scope, receive, send):
        if rng.random() < 0.7:
            await body_of(receive)
        name = scope["raw_path"]
        await send({"type": "http.response.start", "status": 200, "headers": []})
        for part in (name[:2], name[2:]):
            await send({"type": "http.response.body", "body": part, "more_body": True})
            await asyncio.sleep(0)
        await send({"type": "http.response.body", "body": b""})

    async def parts():
        for _ in range(rng.randrange(5)):
            yield b"part"
            await asyncio.sleep(0)

    async def one(name: bytes) -> int:
        method, body = rng.choice(["POST", "GET", "HEAD"]), rng.choice([None, b"", b"all", parts()])
        asking = asyncio.ensure_future(read(method, name, body))
        if rng.random() < 0.4:
            for _ in range(rng.randrange(25)):
                await asyncio.sleep(0)
            asking.cancel()
        (answer,) = await asyncio.gather(asking, return_exceptions=True)
        if isinstance(answer, asyncio.CancelledError):
            return 0
        assert answer == (b"" if method == "HEAD" else name)
        return 1

    async def read(method: str, name: bytes, body) -> bytes:
        async with await sender.request(port.peer, method, name, body=body) as answer:
            return await answer.read()

    async def several(worker: int) -> int:
        return sum([await one(b"/%d-%d" % (worker, number)) for number in range(50)])

    async with port_of(app) as port, exchange() as sender:
        assert 200 < sum(await asyncio.gather(*map(several, range(8)))) < 400


def test_a_log_line_does_not_show_the_secret():
    """Peers appear in messages."""
    assert SECRET not in repr(Peer("127.0.0.1:1", None, SECRET))


# -- failures --------------------------------------------------------------------------------------------------------


async def test_a_peer_that_refuses_connections_has_not_seen_the_request():
    """Such a write may go to another instance."""
    with socket.socket() as bound:  # not listening
        bound.bind(("127.0.0.1", 0))
        async with exchange() as sender:
            with pytest.raises(NotSent, match="was not applied") as caught:
                await ask(sender, Peer(f"127.0.0.1:{bound.getsockname()[1]}", None, SECRET))
            assert isinstance(caught.value.__cause__, ConnectionRefusedError)


async def test_a_peer_that_does_not_finish_its_handshake_has_not_seen_the_request():
    """`connect_s` covers TLS as well."""

    async def silent(reader, writer):
        await reader.read()

    async with port_of(echo, encrypt=True) as port, scripted(silent) as peer, exchange() as sender:
        with pytest.raises(NotSent, match="no connection within"):
            await ask(sender, Peer(peer.peer.address, port.peer.certificate, SECRET), connect_s=0.05)
        await peer.ended.wait()


async def test_a_peer_without_an_answer_may_have_applied_the_request():
    """The peer learns that the caller has given up."""

    async def silent(reader, writer):
        await reader.read()

    async with scripted(silent) as peer, exchange() as sender:
        with pytest.raises(Broken, match="did not respond within") as caught:
            await ask(sender, peer.peer, "GET", answer_s=0.05)
        assert isinstance(caught.value.__cause__, TimeoutError)
        await peer.ended.wait()
        assert peer.connections == 1


async def test_a_peer_that_dies_in_the_middle_of_its_answer():
    """The caller gets what has arrived, and then the error: a part must not look like the whole."""
    async with scripted(says(b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nhalf")) as peer, exchange() as sender:
        answer = await sender.request(peer.peer, "POST", b"/")
        assert await answer.part() == b"half"
        with pytest.raises(Broken) as caught:
            await answer.part()
        assert caught.value.is_begun


async def test_an_answer_that_ends_with_its_connection_is_complete():
    """It has no length, as from an HTTP/1.0 application."""
    async with scripted(says(b"HTTP/1.1 200 OK\r\nconnection: close\r\n\r\nall")) as peer, exchange() as sender:
        assert await ask(sender, peer.peer) == b"all"


async def test_an_answer_that_is_no_http_closes_the_connection():
    """What the peer did with the request is unknown."""
    async with scripted(says(b"junk\r\n")) as peer, exchange() as sender:
        with pytest.raises(Broken, match="not HTTP"):
            await ask(sender, peer.peer)
        await wait_until(lambda: not open_connections(sender), "the connection's end")


@pytest.mark.parametrize(
    ("target", "headers"), [(b"/\r\nx: y", []), (b"/a b", []), (b"/", [(b"x", b"y\nz: 1")]), (b"/", [(b"x\r", b"y")])]
)
async def test_nothing_that_the_peer_would_read_as_another_header_is_sent(target, headers):
    """Otherwise a caller could forge the headers that the internal port believes."""
    async with scripted(says(OK)) as peer, exchange() as sender:
        with pytest.raises(BadArguments, match="nothing was sent"):
            await sender.request(peer.peer, "GET", target, headers)
        assert peer.connections == 0


@pytest.mark.parametrize("address", ["127.0.0.1:x", "nowhere", "127.0.0.1:99999"])
async def test_an_address_that_is_none(address):
    """It comes from another instance's entry, so it is no reason to fail in another way."""
    async with exchange() as sender:
        with pytest.raises(NotSent):
            await ask(sender, Peer(address, None, SECRET))


async def test_the_secret_does_not_leave_the_machine_in_plain_text(monkeypatch):
    """An entry without a certificate is refused, unless it is for loopback. Nothing is called here, even if this fails."""
    called = []

    async def connect(*where, **_):
        called.append(where)
        raise ConnectionRefusedError

    monkeypatch.setattr(asyncio.get_running_loop(), "create_connection", connect)
    async with exchange() as sender:
        with pytest.raises(NotSent, match="unencrypted"):
            await ask(sender, Peer("192.0.2.1:80", None, SECRET))
    assert called == []


# -- streams ---------------------------------------------------------------------------------------------------------


async def test_an_answer_may_begin_before_the_upload_has_ended():
    """Each part is sent only after the answer to the one before it."""

    async def app(scope, receive, send):
        await send({"type": "http.response.start", "status": 200, "headers": []})
        more = True
        while more:
            message = await receive()
            more = message["more_body"]
            await send({"type": "http.response.body", "body": message["body"], "more_body": more})

    heard: asyncio.Queue[bytes] = asyncio.Queue()

    async def parts():
        for number in range(5):
            yield b"%d" % number
            assert await heard.get() == b"%d" % number

    async with port_of(app) as port, exchange() as sender:
        async with await sender.request(port.peer, "POST", b"/", body=parts()) as answer:
            async for part in answer:
                heard.put_nowait(part)
        await ask(sender, port.peer, body=b"", method="POST")
        assert open_connections(sender) == 1


async def test_an_answer_that_ends_before_the_upload_ends_the_upload():
    """The peer has refused it; its connection still expects the rest, so it is closed."""
    is_closed = asyncio.Event()

    async def parts():
        try:
            yield b"a"
            await asyncio.Event().wait()
        finally:
            is_closed.set()

    async def app(scope, receive, send):
        await respond(send, 413)

    async with port_of(app) as port, exchange() as sender:
        async with await sender.request(port.peer, "POST", b"/", body=parts()) as answer:
            assert answer.status == 413
        assert is_closed.is_set()
        await wait_until(lambda: not open_connections(sender), "the connection's end")


async def test_an_upload_that_fails_ends_the_request():
    """Its error reaches the caller, and the peer does not take the part for the whole."""
    seen = asyncio.Queue()

    async def app(scope, receive, send):
        while (message := await receive())["type"] != "http.disconnect":
            assert message["more_body"]
        seen.put_nowait(message)

    async def parts():
        yield b"a"
        raise LookupError

    async with port_of(app) as port, exchange() as sender:
        with pytest.raises(LookupError):
            await ask(sender, port.peer, body=parts())
        await seen.get()


@pytest.mark.parametrize("length", [1, 3])
async def test_a_body_that_is_not_as_long_as_it_says_ends_the_request(length):
    """The peer would wait for the rest, or take what is too much for another request."""

    async def parts():
        yield b"ab"

    async with port_of(echo) as port, exchange() as sender:
        with pytest.raises(ValueError, match="bytes that its Content-Length header specifies"):
            await ask(sender, port.peer, body=parts(), length=length)


PART = bytes(1 << 16)
MANY = 1024  # 64 MiB, more than the kernel's buffers hold


async def test_a_slow_reader_holds_back_the_sender():
    """Memory stays bounded, since this side stops reading from the peer."""
    sent = 0

    async def app(scope, receive, send):
        nonlocal sent
        await send({"type": "http.response.start", "status": 200, "headers": []})
        for number in range(MANY):
            await send({"type": "http.response.body", "body": PART, "more_body": number < MANY - 1})
            sent += 1

    async with port_of(app) as port, exchange() as sender, await sender.request(port.peer, "GET", b"/") as answer:
        assert await settled(lambda: sent) < MANY / 2
        assert sum([len(part) async for part in answer]) == MANY * len(PART)


async def test_a_slow_peer_holds_back_the_upload():
    """Memory stays bounded, since no more of the caller's body is taken."""
    taken = 0
    go = asyncio.Event()

    async def parts():
        nonlocal taken
        for _ in range(MANY):
            taken += 1
            yield PART

    async def app(scope, receive, send):
        await go.wait()
        await respond(send, 200, b"%d" % len(await body_of(receive)))

    async with port_of(app) as port, exchange() as sender:
        asking = asyncio.ensure_future(ask(sender, port.peer, body=parts()))
        assert await settled(lambda: taken) < MANY / 2
        go.set()
        assert await asking == b"%d" % (MANY * len(PART))


# -- cancellation ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("where", ["in the answer", "before the answer", "in the upload"])
async def test_a_cancelled_request_closes_its_connection(where):
    """The peer's application hears that the caller has left, and nothing stays open."""
    reached, left = asyncio.Event(), asyncio.Event()

    async def app(scope, receive, send):
        if where != "in the upload":
            await receive()
        if where == "in the answer":
            await send({"type": "http.response.start", "status": 200, "headers": []})
        reached.set()
        while (await receive())["type"] != "http.disconnect":
            pass
        left.set()

    async def parts():
        yield b"a"
        await asyncio.Event().wait()

    async with port_of(app) as port, exchange() as sender:
        body = parts() if where == "in the upload" else b"a"
        asking = asyncio.ensure_future(ask(sender, port.peer, body=body))
        await reached.wait()
        await settled(lambda: 0)
        asking.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await asking
        await wait_until(left.is_set, "the end of the peer's application")
        await wait_until(lambda: not open_connections(sender), "the connection's end")
        assert len(asyncio.all_tasks()) <= 2, "the test's own, and the application's if it has not ended yet"


async def test_closing_ends_requests_under_way():
    """They fail at once instead of waiting for an answer that no one reads."""
    requests = []

    async def silent(reader, writer):
        requests.append(await reader.readuntil(b"\r\n\r\n"))
        await reader.read()

    async with scripted(silent) as peer:
        sender = PeerClient()
        asking = asyncio.ensure_future(ask(sender, peer.peer))
        await wait_until(lambda: requests, "the request")
        await sender.aclose()
        with pytest.raises(Broken):
            await asking
        with pytest.raises(NotSent):
            await ask(sender, peer.peer)
