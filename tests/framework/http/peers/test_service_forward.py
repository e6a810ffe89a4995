"""A forwarded request: the application sees it as its caller sent it, and the caller gets the application's answer."""

import asyncio
import contextlib

import pytest

from client.client_systems import wait_until
from framework.http.peers.peer_world import body_of, echo, exchange, port_of, respond, says, scripted, settled
from synod.framework.http.asgi import LOAD_HEADER
from synod.framework.http.asgi._problems import UNAPPLIED
from synod.framework.http.peers import _forward
from synod.framework.http.peers._client import Broken, NotSent, Peer, PeerClient
from synod.framework.http.peers._forward import Misdirected, forward

SCOPE = {"type": "http", "client": ("10.0.0.1", 4567), "server": ("10.0.0.2", 8000), "root_path": ""}


class Caller:
    """A request that reaches this instance, and what it is answered."""

    def __init__(self, method: str = "POST", *parts: bytes, headers=(), **scope) -> None:
        path = {"path": "/items/a b", "raw_path": b"/items/a%20b", "query_string": b"x=%2F&y"}
        self.scope = {**SCOPE, "method": method, "headers": list(headers), "scheme": "https", **path, **scope}
        self._parts = list(parts) or [b""]
        self.left = asyncio.Event()
        self.taken = 0
        self.waits = 0
        """How often it was asked whether it is still there."""
        self.sent: list[dict] = []

    async def receive(self):
        if self.taken < len(self._parts):
            self.taken += 1
            return {
                "type": "http.request",
                "body": self._parts[self.taken - 1],
                "more_body": self.taken < len(self._parts),
            }
        self.waits += 1
        await self.left.wait()
        return {"type": "http.disconnect"}

    async def send(self, message) -> None:
        self.sent.append(message)

    async def ask(self, sender: PeerClient, peer: Peer, **options) -> None:
        await forward(sender, peer, self.scope, self.receive, self.send, **options)

    @property
    def status(self) -> int:
        return self.sent[0]["status"]

    @property
    def headers(self) -> dict[bytes, bytes]:
        return dict(self.sent[0]["headers"])

    @property
    def body(self) -> bytes:
        assert not self.sent[-1]["more_body"]
        return b"".join(message["body"] for message in self.sent[1:])


async def seen_by_peer(caller: Caller, **options) -> dict:
    """The scope that the peer's application gets."""
    scopes = []

    async def app(scope, receive, send):
        scopes.append(scope)
        await respond(send, 200, await body_of(receive))

    async with port_of(app) as port, exchange() as sender:
        await caller.ask(sender, port.peer, **options)
    return scopes[0]


async def test_the_application_sees_the_request_as_it_was_sent():
    """Path and query are not decoded and encoded again, and URLs that it makes are those of the public port."""
    headers = [(b"host", b"shop.example"), (b"x-a", b"1"), (b"x-a", b"2"), (b"content-length", b"2")]
    caller = Caller("PATCH", b"ok", headers=headers, root_path="/shop")
    scope = await seen_by_peer(caller)
    for name in ("method", "path", "raw_path", "query_string", "scheme", "client", "server", "root_path"):
        assert scope[name] == caller.scope[name], name
    assert sorted(scope["headers"]) == sorted(headers)
    assert caller.body == b"ok"


async def test_headers_of_the_connection_and_of_the_cluster_are_not_passed_on():
    """A caller from outside could otherwise pose as another instance; ours are added."""
    headers = [
        (b"connection", b"keep-alive, X-Hop"),
        (b"x-hop", b"1"),
        (b"te", b"trailers"),
        (b"upgrade", b"h2c"),
        (b"synod-token", b"9"),
        (b"synod-secret", b"guess"),
        (b"synod-caller", b'["ftp"]'),
        (b"x-kept", b"1"),
    ]
    scope = await seen_by_peer(Caller("GET", headers=headers), more_headers=[(b"synod-token", b"7")])
    names = {name for name, _ in scope["headers"]}
    assert names == {b"host", b"x-kept", b"synod-token"}
    assert (b"synod-token", b"7") in scope["headers"]
    assert scope["scheme"] == "https"


@pytest.mark.parametrize("headers", [[(b"content-length", b"6")], [(b"transfer-encoding", b"chunked")]])
async def test_a_body_in_parts_arrives_whole(headers):
    """With a known length, and without."""
    caller = Caller("PUT", b"abc", b"", b"def", headers=headers)
    async with port_of(echo) as port, exchange() as sender:
        await caller.ask(sender, port.peer)
    assert (caller.status, caller.body) == (200, b"abcdef")


@pytest.mark.parametrize(("method", "status", "kept"), [("HEAD", 200, b"5"), ("GET", 204, None), ("GET", 304, None)])
async def test_an_answer_without_a_body(method, status, kept):
    """The caller's server would wait for the body that `content-length` promises, except after HEAD."""
    peers = b"HTTP/1.1 %d X\r\ncontent-length: 5\r\nx-a: 1\r\n\r\n" % status
    async with scripted(says(peers)) as peer, exchange() as sender:
        caller = Caller(method)
        await caller.ask(sender, peer.peer)
    assert (caller.status, caller.body, caller.headers[b"x-a"]) == (status, b"", b"1")
    assert caller.headers.get(b"content-length") == kept


async def test_the_answers_own_connection_and_load_are_not_passed_back():
    """The load is the peer's; the caller would count it against this instance."""
    answer = (
        b"HTTP/1.1 200 OK\r\nconnection: close, x-hop\r\nx-hop: 1\r\nkeep-alive: timeout=5\r\n%b: a=1\r\n"
        b"transfer-encoding: chunked\r\nset-cookie: a\r\nset-cookie: b\r\n\r\n2\r\nok\r\n0\r\nx-trailer: 1\r\n\r\n"
    ) % LOAD_HEADER.encode()
    async with scripted(says(answer)) as peer, exchange() as sender:
        caller = Caller("GET")
        await caller.ask(sender, peer.peer)
    assert caller.sent[0]["headers"] == [(b"set-cookie", b"a"), (b"set-cookie", b"b")]
    assert caller.body == b"ok"


async def test_a_misdirected_request_can_go_to_another_instance():
    """Nothing was sent to the caller."""

    async def other(scope, receive, send):
        await body_of(receive)
        await respond(send, 421, headers=[UNAPPLIED])

    caller = Caller("PUT", b"abc", b"def")
    async with port_of(other) as wrong, port_of(echo) as right, exchange() as sender:
        with pytest.raises(Misdirected, match="was not applied"):
            await forward(sender, wrong.peer, caller.scope, caller.receive, caller.send)
        assert caller.sent == []
        await forward(sender, right.peer, caller.scope, Caller("PUT", b"abc", b"def").receive, caller.send)
    assert (caller.status, caller.body) == (200, b"abcdef")


async def test_a_caller_that_asks_first_is_not_made_to_send():
    """With `expect: 100-continue` the peer can refuse a large upload before it is sent."""

    async def app(scope, receive, send):
        if scope["path"] != "/items/a b":
            await echo(scope, receive, send)
        else:
            await respond(send, 421, headers=[UNAPPLIED])

    headers = [(b"content-length", b"3"), (b"expect", b"100-continue")]
    async with port_of(app) as port, exchange() as sender:
        refused = Caller("PUT", b"abc", headers=headers)
        with pytest.raises(Misdirected):
            await refused.ask(sender, port.peer)
        assert refused.taken == 0
        taken = Caller("PUT", b"abc", headers=headers, path="/", raw_path=b"/")
        await taken.ask(sender, port.peer)
        assert taken.body == b"abc"


@pytest.mark.parametrize("parts", [(b"a",), (b"a", b"b")])
async def test_a_caller_that_leaves_is_passed_on(parts, monkeypatch):
    """The peer's application hears of it, before and in its answer; forwarding ends without an error."""
    monkeypatch.setattr(_forward, "LOOK_S", 0.0)
    for is_begun in (False, True):
        reached, left = asyncio.Event(), asyncio.Event()

        async def app(scope, receive, send, is_begun=is_begun, reached=reached, left=left):
            await body_of(receive)
            if is_begun:
                await send({"type": "http.response.start", "status": 200, "headers": []})
            reached.set()
            assert (await receive())["type"] == "http.disconnect"
            left.set()

        async with port_of(app) as port, exchange() as sender:
            caller = Caller("POST", *parts)
            forwarding = asyncio.ensure_future(caller.ask(sender, port.peer))
            await reached.wait()
            caller.left.set()
            await wait_until(left.is_set, "the end of the peer's application")
            await forwarding
            assert len(caller.sent) == is_begun


@pytest.mark.parametrize("turns", range(6))
async def test_a_caller_may_leave_as_its_answer_ends(turns, monkeypatch):
    """In whatever order the event loop hears of both: it has no error to report."""
    monkeypatch.setattr(_forward, "LOOK_S", 0.0)
    errors = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))

    async def app(scope, receive, send):
        await settled(lambda: caller.waits)  # until the forwarder looks whether the caller has left
        await respond(send, 200, b"ok")

    async with port_of(app) as port, exchange() as sender:
        caller = Caller("GET")

        async def send(message) -> None:
            await caller.send(message)
            if message.get("more_body") is False:
                caller.left.set()
                for _ in range(turns):
                    await asyncio.sleep(0)

        await forward(sender, port.peer, caller.scope, caller.receive, send)
        await settled(lambda: 0)
    assert caller.waits
    assert caller.body == b"ok"
    assert errors == []


async def test_a_caller_that_leaves_in_its_upload_is_passed_on():
    """The peer does not take the part for the whole."""
    left = asyncio.Event()

    async def app(scope, receive, send):
        while (message := await receive())["type"] != "http.disconnect":
            assert message["more_body"]
        left.set()

    caller = Caller("POST", b"a", b"b", b"c")
    caller._parts.pop()
    caller.left.set()

    async def receive():
        return {**await caller.receive(), "more_body": True}

    async with port_of(app) as port, exchange() as sender:
        await forward(sender, port.peer, caller.scope, receive, caller.send)
        await wait_until(left.is_set, "the end of the peer's application")
    assert caller.sent == []


async def test_an_answer_that_breaks_off_is_not_ended():
    """The error reaches the server, which closes the caller's connection: a part must not look like the whole."""
    async with scripted(says(b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nhalf")) as peer, exchange() as sender:
        caller = Caller("GET")
        with pytest.raises(Broken) as caught:
            await caller.ask(sender, peer.peer)
    assert caught.value.is_begun
    assert caller.sent[-1]["more_body"]


async def test_a_peer_that_cannot_be_reached():
    """Nothing was sent to the caller, so that the request can go elsewhere."""
    async with port_of(echo) as port:
        gone = port.peer
    async with exchange() as sender:
        caller = Caller("POST", b"a")
        with pytest.raises(NotSent):
            await caller.ask(sender, gone)
    assert caller.sent == []


async def test_a_large_body_passes_through_two_instances():
    """Both ways, over real connections: 8 MiB to the first instance, which forwards them."""
    size = 1 << 23
    async with exchange() as sender, port_of(echo) as owner:

        async def other(scope, receive, send):
            await forward(sender, owner.peer, scope, receive, send)

        async with port_of(other) as first, exchange() as outside:
            answer = await outside.request(first.peer, "PUT", b"/x", body=bytes(size))
            assert dict(answer.headers)[b"content-length"] == b"%d" % size
            assert len(await answer.read()) == size


async def test_leaving_and_breaking_off_pass_through_two_instances(monkeypatch):
    """Over real connections: the owner hears that the caller has left, and the caller that the owner has died."""
    monkeypatch.setattr(_forward, "LOOK_S", 0.0)
    reached, left = asyncio.Event(), asyncio.Event()

    async def slow(scope, receive, send):
        await body_of(receive)
        reached.set()
        assert (await receive())["type"] == "http.disconnect"
        left.set()

    half = says(b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nhalf")
    async with exchange() as sender, port_of(slow) as owner, scripted(half) as dying:

        async def other(scope, receive, send):
            to = owner.peer if scope["path"] == "/slow" else dying.peer
            with contextlib.suppress(Broken):  # uvicorn closes the connection after an answer without its end
                await forward(sender, to, scope, receive, send)

        async with port_of(other) as first, exchange() as outside:
            asking = asyncio.ensure_future(outside.request(first.peer, "PUT", b"/slow", body=b"a"))
            await reached.wait()
            asking.cancel()
            await wait_until(left.is_set, "the end of the owner's application")
            answer = await outside.request(first.peer, "GET", b"/half")
            assert await answer.part() == b"half"
            with pytest.raises(Broken):
                await answer.part()
