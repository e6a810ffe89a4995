"""The middleware: a write runs under the fenced lock on its key, cluster-wide; a read passes through."""

import asyncio
import contextlib
from types import SimpleNamespace

import httpx2
import pytest
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Route

from client.client_systems import left_in, wait_until
from framework.service.service_world import client_of
from synod.client import connect
from synod.framework.http.asgi import LOAD_HEADER, TOKEN_HEADER
from synod.framework.key_locks import lock_path
from synod.framework.service.request_locks._keyed_requests import LOCK_TIMEOUT_S
from synod.recipes import Lock
from synod.service import AsyncDistributedSystem, DistributedSystem, KeyedRequests, LoadReports, NodeRefused
from synod.service import (
    Request as Wanted,
)


class Shelf:
    """An application that shows whether two writes of one key ever overlap."""

    def __init__(self) -> None:
        self.inside: dict[str, int] = {}
        self.overlaps = 0
        self.tokens: list[int] = []
        self.gate = asyncio.Event()
        self.gate.set()

    async def endpoint(self, request: Request) -> JSONResponse:
        sku = request.path_params["sku"]
        self.inside[sku] = self.inside.get(sku, 0) + 1
        self.overlaps += self.inside[sku] > 1
        await self.gate.wait()
        self.inside[sku] -= 1
        token = getattr(request.state, "fencing_token", None)
        if token is not None:
            self.tokens.append(token)
            assert request.scope["synod"] == {"key": sku, "fencing_token": token}
        return JSONResponse({"token": token})

    def app(self):
        return Starlette(routes=[Route("/items/{sku}", self.endpoint, methods=["GET", "PUT"])])


def sku_of(scope) -> str | None:
    return scope["path"].removeprefix("/items/") if scope["path"].startswith("/items/") else None


def keyed(shelf: Shelf, cell, namespace: str, **options) -> KeyedRequests:
    return KeyedRequests(shelf.app(), cell, key=sku_of, namespace=namespace, **options)


def client(app) -> httpx2.AsyncClient:
    return httpx2.AsyncClient(transport=httpx2.ASGITransport(app), base_url="http://shelf")


async def test_writes_of_a_key_exclude_each_other_across_instances_and_tokens_rise(hosts, unique):
    """Two instances, each with a client of its own: 24 writes of one key never overlap, and their tokens only rise."""
    shelf = Shelf()
    async with (
        client_of(hosts) as one,
        client_of(hosts) as two,
        client(keyed(shelf, one, unique, lock_timeout=60)) as a,
        client(keyed(shelf, two, unique, lock_timeout=60)) as b,
    ):
        answers = await asyncio.gather(*((a, b)[i % 2].put("/items/x") for i in range(24)))
    assert {answer.status_code for answer in answers} == {200}
    assert shelf.overlaps == 0
    assert len(shelf.tokens) == 24
    assert shelf.tokens == sorted(set(shelf.tokens))
    assert sorted(int(answer.headers[TOKEN_HEADER]) for answer in answers) == shelf.tokens


async def test_a_write_delays_no_reads_and_no_other_keys(cell, unique):
    """While a write of x runs, reads of x and writes of y are served. Reads have no token."""
    shelf = Shelf()
    async with client(keyed(shelf, cell, unique)) as http:
        shelf.gate.clear()
        writing = asyncio.ensure_future(http.put("/items/x"))
        await wait_until(lambda: shelf.inside.get("x"), "the write")
        reading = asyncio.ensure_future(http.get("/items/x"))
        other = asyncio.ensure_future(http.put("/items/y"))
        await wait_until(lambda: shelf.inside.get("y") and shelf.inside["x"] == 2, "the read and the other write")
        shelf.gate.set()
        assert (await reading).json() == {"token": None}
        assert TOKEN_HEADER not in (await reading).headers
        assert (await writing).json()["token"] < (await other).json()["token"] or (await other).status_code == 200


async def test_a_lock_that_is_not_acquired_in_time_is_423_and_the_application_is_not_called(cell, unique):
    """A 5xx would count against the health of the instance, which works."""
    shelf = Shelf()
    holder = Lock(cell, lock_path("x", unique))
    assert await holder.acquire(timeout=60)
    async with client(keyed(shelf, cell, unique, lock_timeout=0.05)) as http:
        answer = await http.put("/items/x")
        assert (answer.status_code, answer.headers["retry-after"]) == (423, "1")
        assert "not applied" in answer.text
        assert shelf.inside == {}
        await holder.release()
    async with client(keyed(shelf, cell, unique)) as http:  # even a free lock may take longer than that
        assert (await http.put("/items/x")).status_code == 200


async def test_a_cell_that_cannot_be_reached_is_503_and_the_application_is_not_called(unique):
    """The client was never started, as if the cell were gone: the error comes in bounded time, and nothing was applied."""
    shelf = Shelf()
    async with client(keyed(shelf, connect("127.0.0.1:1"), unique)) as http:
        answer = await http.put("/items/x")
    assert answer.status_code == 503
    assert "not applied" in answer.text
    assert shelf.inside == {}


async def test_the_lock_is_released_when_the_application_raises(cell, unique):
    """An error of the handler must not keep the key locked until the session ends."""

    async def broken(scope, receive, send):
        raise RuntimeError("the handler's own")

    app = KeyedRequests(broken, cell, key=sku_of, namespace=unique)
    async with client(app) as http:
        with pytest.raises(RuntimeError, match="the handler's own"):
            await http.put("/items/x")
    assert await left_in(cell, lock_path("x", unique)) == []


class Caller:
    """The server's side of one request: the messages for `receive`, and those that arrived with `send`."""

    def __init__(self, method: str = "PUT", path: str = "/items/x", **headers: str) -> None:
        pairs = [(name.replace("_", "-").encode(), value.encode()) for name, value in headers.items()]
        self.scope = {"type": "http", "method": method, "path": path, "headers": pairs, "query_string": b""}
        self.messages: asyncio.Queue[dict] = asyncio.Queue()
        self.sent: list[dict] = []
        self.blocks = False

    def says(self, body: bytes = b"", *, more: bool = False) -> None:
        self.messages.put_nowait({"type": "http.request", "body": body, "more_body": more})

    def leaves(self) -> None:
        self.messages.put_nowait({"type": "http.disconnect"})

    async def send(self, message) -> None:
        self.sent.append(message)
        if self.blocks:
            await asyncio.Event().wait()

    def asks(self, app) -> asyncio.Future[None]:
        return asyncio.ensure_future(app(self.scope, self.messages.get, self.send))

    @property
    def status(self) -> int | None:
        return self.sent[0]["status"] if self.sent else None


async def test_a_stalled_upload_locks_no_key(cell, unique, monkeypatch):
    """The body is read before the lock is requested, and a client that stops sending gets a 408."""
    shelf = Shelf()
    app = keyed(shelf, cell, unique)
    stalled = Caller()
    stalled.says(b"first bytes", more=True)
    asked = stalled.asks(app)
    async with client(app) as http:
        assert (await http.put("/items/x", content=b"whole")).status_code == 200
    asked.cancel()
    monkeypatch.setattr("synod.framework.http.asgi._fencing_token.PAUSE_S", 0.05)
    stalled = Caller()
    stalled.says(b"first bytes", more=True)
    await stalled.asks(app)
    assert stalled.status == 408
    assert shelf.inside == {"x": 0}


async def test_a_client_that_does_not_read_its_response_keeps_no_key_locked(cell, unique, monkeypatch):
    """After a while the application's `send` raises, as if the client had disconnected."""
    monkeypatch.setattr("synod.framework.http.asgi._fencing_token.PAUSE_S", 0.05)
    caller = Caller()
    caller.says()
    caller.blocks = True
    with pytest.raises(ConnectionError):
        await caller.asks(keyed(Shelf(), cell, unique))
    assert await left_in(cell, lock_path("x", unique)) == []


async def test_a_write_is_dropped_if_its_client_disconnects_while_it_waits(cell, unique):
    """The client got no response, and may have sent the same write elsewhere: it must not run later."""
    shelf = Shelf()
    holder = Lock(cell, lock_path("x", unique))
    assert await holder.acquire(timeout=60)
    caller = Caller()
    caller.says()
    asked = caller.asks(keyed(shelf, cell, unique, lock_timeout=600))

    async def waits():
        return len(await cell.children(lock_path("x", unique))) == 2

    await wait_until(waits, "its place in the queue")
    caller.leaves()
    await asked
    assert caller.status == 499  # for logs, and middleware that expects a response
    assert await cell.children(lock_path("x", unique)) != []
    await holder.release()
    assert await left_in(cell, lock_path("x", unique)) == []
    assert shelf.inside == {}


def test_the_lock_timeout_is_shorter_than_that_of_http_clients():
    """httpx gives up after 5 s: a later 423 would not reach the client."""
    assert httpx2.AsyncClient().timeout.read > LOCK_TIMEOUT_S


@pytest.mark.parametrize("size", [0, 1, 100_000, 3_000_000])
async def test_the_body_arrives_as_it_was_sent(cell, unique, size):
    """Complete and in order, also if it is too large for memory. After it comes the message that the client has left."""
    sent = bytes(range(256)) * (size // 256) + b"x" * (size % 256)
    got = []

    async def app(scope, receive, send):
        more = True
        while more:
            message = await receive()
            got.append(message["body"])
            more = message["more_body"]
        with contextlib.suppress(TimeoutError):  # as frameworks do, which check now and then for a disconnect
            await asyncio.wait_for(receive(), 0.001)
        caller.leaves()
        assert (await receive())["type"] == (await receive())["type"] == "http.disconnect"

    caller = Caller()
    for at in range(0, size, 70_000):
        caller.says(sent[at : at + 70_000], more=True)
    caller.says()
    await caller.asks(KeyedRequests(app, cell, key=sku_of, namespace=unique))
    assert b"".join(got) == sent


async def test_outer_middleware_sees_the_route(cell, unique):
    """Metrics and tracing read the route from the scope that they passed on, for writes as for reads."""
    seen = {}

    def middleware(app):
        async def call(scope, receive, send):
            await app(scope, receive, send)
            seen[scope["method"]] = ("endpoint" in scope, scope.get("path_params"))

        return call

    async with client(middleware(keyed(Shelf(), cell, unique))) as http:
        await http.get("/items/x")
        await http.put("/items/x")
    assert seen["GET"] == seen["PUT"] == (True, {"sku": "x"})


async def test_each_request_has_a_token_of_its_own_on_a_server_that_shares_the_state(cell, unique):
    """hypercorn 0.17 gives all requests of an HTTP/2 connection the same dict. Outer middleware still sees changes in it."""
    shared, shelf, seen = {"from": "the lifespan"}, Shelf(), []

    async def endpoint(request: Request) -> JSONResponse:
        before = request.state.fencing_token
        await shelf.endpoint(request)
        request.state.done = request.path_params["sku"]
        return JSONResponse([before, request.state.fencing_token, request.scope["synod"]["fencing_token"]])

    inner = KeyedRequests(
        Starlette(routes=[Route("/items/{sku}", endpoint, methods=["PUT"])]), cell, key=sku_of, namespace=unique
    )

    async def app(scope, receive, send):
        scope["state"] = shared

        async def look(message):
            if message["type"] == "http.response.start":
                seen.append((shared["from"], shared["done"], scope["path"]))
            await send(message)

        await inner(scope, receive, look)

    shelf.gate.clear()
    async with client(app) as http:
        writing = [asyncio.ensure_future(http.put(f"/items/{sku}")) for sku in "abcd"]
        await wait_until(lambda: len(shelf.inside) == 4, "all four writes")
        shelf.gate.set()
        answers = await asyncio.gather(*writing)
    for answer in answers:
        assert set(answer.json()) == {int(answer.headers[TOKEN_HEADER])}
    assert sorted(seen) == [("the lifespan", sku, f"/items/{sku}") for sku in "abcd"]


async def test_a_sender_that_holds_the_same_lock_is_refused_at_once(cell, local_hosts, unique):
    """DistributedSystem and KeyedRequests with one namespace would wait for each other until a timeout."""
    shelf = Shelf()
    app = keyed(shelf, cell, unique, lock_timeout=600)
    async with AsyncDistributedSystem(["http://shelf"], cell, namespace=unique) as system:
        system._connection.servers.sender._client = client(app)
        with pytest.raises(NodeRefused, match="409") as caught:
            await system.process_request(Wanted("write", "x", path="/items/x"))
        assert b"different namespaces" in caught.value.value
        assert shelf.inside == {}
    async with AsyncDistributedSystem(["http://shelf"], cell, namespace=unique + "-senders") as system:
        system._connection.servers.sender._client = client(app)
        assert await system.process_request(Wanted("write", "x", path="/items/x"))


async def test_an_application_that_requests_its_own_lock_is_refused_at_once(cell, local_hosts, unique):
    """A system with the same namespace inside the application: from a coroutine, and from a thread that it waits for."""
    reasons = []

    async def app(scope, receive, send):
        async with AsyncDistributedSystem([len], cell, lock_timeout=600, namespace=unique) as inner:
            reasons.append((await inner.process_request(Wanted("write", "x"))).reason)
        reasons.append(await asyncio.to_thread(lambda: blocking.process_request(Wanted("write", "x")).reason))
        assert await asyncio.to_thread(lambda: blocking.get_lock("y", timeout=60))

    caller = Caller()
    caller.says()
    with DistributedSystem([len], local_hosts, lock_timeout=600, namespace=unique) as blocking:
        await caller.asks(KeyedRequests(app, cell, key=sku_of, namespace=unique))
        assert [reason.partition(" holds")[0] for reason in reasons] == ["the caller already"] * 2
        assert (await asyncio.to_thread(lambda: blocking.get_lock("x", timeout=60))) is not None


async def test_a_rule_can_declare_which_requests_write(cell, unique):
    """The rule replaces the check of the method. A request without a key runs without a lock."""
    shelf = Shelf()
    app = KeyedRequests(
        shelf.app(), cell, key=sku_of, namespace=unique, writes=lambda scope: b"x" in scope["query_string"]
    )
    async with client(app) as http:
        assert (await http.get("/items/a?x=1")).json()["token"] > 0
        assert (await http.put("/items/a")).json() == {"token": None}
        assert (await http.put("/elsewhere?x=1")).status_code == 404


async def test_every_response_reports_the_load(monkeypatch):
    """Reports begin after a full window. Streams and errors count, and in the end no request is in flight."""
    now = 0
    # Replace the clocks of this module alone: other threads of the process need the real ones.
    clocks = SimpleNamespace(monotonic_ns=lambda: now * 1_000, process_time_ns=lambda: now * 250)
    monkeypatch.setattr("synod.framework.http.transport._load.time", clocks)
    shelf = Shelf()
    app = LoadReports(shelf.app())
    async with client(app) as http:
        assert LOAD_HEADER not in (await http.get("/items/a")).headers
        now = 2_000_000
        header = (await http.get("/items/a")).headers[LOAD_HEADER]
        assert header == "TEXT cpu_utilization=0.2500, rps_fractional=0.50, eps=0.00"
        assert app.meter.in_flight == 0
        shelf.gate.clear()
        waiting = asyncio.ensure_future(http.get("/items/a"))
        await wait_until(lambda: app.meter.in_flight == 1, "the request in flight")
        shelf.gate.set()
        await waiting
    assert app.meter.in_flight == 0
