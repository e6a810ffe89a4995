"""No response reports success for a write in `synod.fenced` that is not stored."""

import asyncio
import contextlib
import sqlite3
import uuid
from typing import Annotated

import httpx2
import pytest
from fastapi import BackgroundTasks, Depends, FastAPI, Request, Response
from fastapi.responses import StreamingResponse
from flask import Flask, jsonify

import synod
from framework.stores.kinds import POSTGRES, SQLITE, each
from synod.service import KeyedRequests

RETRIED = {"idempotency-key": "first"}

ORDERS = "CREATE TABLE orders (item TEXT REFERENCES items DEFERRABLE INITIALLY DEFERRED)"


@contextlib.asynccontextmanager
async def served(api, **options):
    app = synod.Service(f"shop{uuid.uuid4().hex}", api, key="/items/{sku}", cell="local", fenced=True, **options)
    transport = httpx2.ASGITransport(app, raise_app_exceptions=False)
    async with app, httpx2.AsyncClient(transport=transport, base_url="http://shop") as client:
        yield client


@pytest.fixture
def db(sqlite):
    """A connection whose commit fails after an order for another item than `a`."""
    with contextlib.closing(sqlite3.connect(sqlite, check_same_thread=False)) as connection:
        connection.executescript(f"PRAGMA foreign_keys = ON; {ORDERS}")
        yield connection


def orders(db):
    return [item for (item,) in db.execute("SELECT item FROM orders")]


def shop(db, respond, *, swallows=False):
    api = FastAPI()

    def block():
        with contextlib.suppress(*[sqlite3.Error] * swallows), synod.fenced(db):
            yield

    @api.post("/items/{sku}", dependencies=[Depends(block)])
    def order(sku: str):
        db.execute("INSERT INTO orders VALUES (?)", [sku])
        return respond()

    return api


@each(*[kind for kind in SQLITE if not kind.options], *POSTGRES, usual=True)
async def test_a_success_waits_for_the_commit_of_a_dependency(store):
    api, kind = FastAPI(), store.kind
    await store.look(ORDERS)

    async def block():
        async with store.connect() as connection:
            if not kind.is_postgres:
                await kind.run(connection, "PRAGMA foreign_keys = ON")
            async with kind.fenced(connection):
                yield connection

    @api.post("/items/{sku}")
    async def order(sku: str, connection: Annotated[object, Depends(block)]):
        await kind.run(connection, f"INSERT INTO orders VALUES ('{sku}')")
        return sku

    async with served(api) as client:
        failed, stored = await client.post("/items/b"), await client.post("/items/a")
    assert (failed.status_code, stored.status_code, stored.json()) == (500, 200, "a")
    assert await store.look("SELECT count(*) FROM orders") == 1


@pytest.mark.parametrize("way", ["swallowed", "middleware", "redirect", "state"])
async def test_a_failed_commit_is_never_hidden(db, way):
    """Nor is the success stored for a retry."""

    def respond():
        if way == "state":
            synod.state()["ordered"] = True
        return Response(status_code=303) if way == "redirect" else "ordered"

    api = shop(db, respond, swallows=way == "swallowed")
    if way == "middleware":
        api.middleware("http")(lambda request, call_next: call_next(request))
    async with served(api, state=way == "state") as client:
        for _ in range(2):
            assert (await client.post("/items/b", headers=RETRIED)).status_code >= 400
        assert (await client.post("/items/a")).status_code < 400
    assert orders(db) == ["a"]


async def test_a_success_is_not_stored_with_state_before_a_middleware_commits(db):
    api = FastAPI()

    @api.post("/items/{sku}")
    async def order(sku: str):
        db.execute("INSERT INTO orders VALUES (?)", [sku])
        synod.state()["ordered"] = True

    def in_block(app):
        async def call(scope, receive, send):
            with synod.fenced(db) if scope["type"] == "http" else contextlib.nullcontext():
                await app(scope, receive, send)

        return call

    api.add_middleware(in_block)
    async with served(api, state=True) as client:
        assert [(await client.post("/items/b", headers=RETRIED)).status_code for _ in range(2)] == [500, 409]


async def test_keyed_requests_wait_for_the_commit_too(db, synod_cell):
    api = FastAPI()

    def block(request: Request):
        with synod.fenced(db, key="items", token=request.state.fencing_token):
            yield

    @api.post("/items/{sku}", dependencies=[Depends(block)])
    def order(sku: str):
        db.execute("INSERT INTO orders VALUES (?)", [sku])

    async with synod.connect(synod_cell.hosts) as cell:
        transport = httpx2.ASGITransport(KeyedRequests(api, cell=cell, namespace="/shop", key=lambda _: "items"))
        async with httpx2.AsyncClient(transport=transport, base_url="http://shop") as client:
            assert [(await client.post(f"/items/{sku}")).status_code for sku in "ba"] == [500, 200]


@pytest.mark.parametrize("headers", [{}, {"content-length": str(3 << 20)}], ids=["stream", "large"])
@pytest.mark.parametrize("sku", ["a", "b"])
async def test_a_long_response_flows_and_ends_only_after_the_commit(db, headers, sku):
    sent, flowed = [], []

    async def parts():
        for _ in range(3):
            flowed.append(len(sent))
            yield bytes(1 << 20)

    api = shop(db, lambda: StreamingResponse(parts(), headers=headers))
    app = synod.Service(f"shop{uuid.uuid4().hex}", api, key="/items/{sku}", cell="local", fenced=True)

    async def recording(scope, receive, send):
        async def record(message):
            sent.append(message)
            await send(message)

        await app(scope, receive, record)

    async with app, httpx2.AsyncClient(transport=httpx2.ASGITransport(recording, raise_app_exceptions=False)) as client:
        await client.post(f"http://shop/items/{sku}")
    has_all_bytes = sum(len(message.get("body", b"")) for message in sent) == 3 << 20
    assert flowed[-1] > 0
    assert (has_all_bytes if headers else not sent[-1].get("more_body")) == (sku == "a")


async def test_the_block_of_a_background_task_delays_nothing(db):
    api, has_response = FastAPI(), asyncio.Event()

    async def audit():
        with synod.fenced(db):
            await has_response.wait()
            db.execute("INSERT INTO orders VALUES ('a')")

    @api.post("/items/{sku}")
    async def order(tasks: BackgroundTasks):
        tasks.add_task(audit)

    app = synod.Service(f"shop{uuid.uuid4().hex}", api, key="/items/{sku}", cell="local", fenced=True)

    async def noting(scope, receive, send):
        async def note(message):
            await send(message)
            if message["type"] == "http.response.body":
                has_response.set()

        await app(scope, receive, note)

    async with app, httpx2.AsyncClient(transport=httpx2.ASGITransport(noting)) as client:
        assert (await client.post("http://shop/items/a")).status_code == 200
    assert orders(db) == ["a"]


@each(*SQLITE, *POSTGRES, usual=True)
async def test_a_retry_that_ignores_write_gets_no_id_that_is_not_stored(store):
    """Its background task, which would use the ID, does not run either."""
    api, mailed = FastAPI(), []

    @api.post("/items/{sku}")
    async def create(tasks: BackgroundTasks):
        name = uuid.uuid4().hex
        async with store.connect() as connection, store.kind.fenced(connection):
            await store.kind.run(connection, f"INSERT INTO items VALUES ('{name}', 1)")
        tasks.add_task(mailed.append, name)
        return name

    async with served(api) as client:
        first, second = [await client.post("/items/a", headers=RETRIED) for _ in range(2)]
    assert (first.status_code, second.status_code, mailed) == (200, 409, [first.json()])
    assert await store.look("SELECT name FROM items WHERE stock = 1") == first.json()


async def test_an_ignored_retry_saves_no_id_in_state(db):
    api, failures = FastAPI(), [RuntimeError("after the block")]

    @api.post("/items/{sku}")
    async def create():
        name = uuid.uuid4().hex
        with synod.fenced(db):
            db.execute("INSERT INTO items VALUES (?, 1)", [name])
        if failures:
            raise asyncio.CancelledError from failures.pop()  # no response is stored, as after a crash
        synod.state()["name"] = name
        return name

    @api.get("/items/{sku}")
    async def show():
        return dict(synod.state())

    async with served(api, state=True) as client:
        await asyncio.wait([asyncio.create_task(client.post("/items/a", headers=RETRIED))])
        assert not (await client.post("/items/a", headers=RETRIED)).is_success
        assert (await client.get("/items/a")).json() == {}


@pytest.mark.parametrize(
    ("route", "status"),
    [
        ("inside", 409),
        ("header", 409),
        ("after", 200),
        ("equal", 200),
        ("constant", 200),
        ("keywords", 200),
        ("content", 200),
        ("computed", 409),
        ("helper", 200),
        ("empty", 204),
    ],
)
def test_only_a_retry_whose_response_could_be_wrong_is_refused(db, route, status):
    api = Flask(__name__)

    def insert():
        db.execute("INSERT INTO orders VALUES ('a')")
        return uuid.uuid4().hex

    @api.post("/items/<sku>/inside")
    def inside(sku):
        with synod.fenced(db) as write:
            write.answer = insert()
            return write.answer

    @api.post("/items/<sku>/header")
    def header(sku):
        with synod.fenced(db):
            return "", 201, {"location": insert()}

    @api.post("/items/<sku>/after")
    def after(sku):
        with synod.fenced(db) as write:
            write.answer = insert()
        return write.answer

    @api.post("/items/<sku>/equal")
    def equal(sku):
        with synod.fenced(db) as write:
            insert()
            write.answer = sku
        return sku

    @api.post("/items/<sku>/constant")
    def constant(sku):
        with synod.fenced(db):
            insert()
        return jsonify({"ok": True})

    @api.post("/items/<sku>/keywords")
    def keywords(sku):
        save()
        return jsonify(ok=True)

    @api.post("/items/<sku>/content")
    def content(sku):
        save()
        return api.make_response(rv={"ok": True})

    @api.post("/items/<sku>/computed")
    def computed(sku):
        return jsonify(ok=True, id=save())

    def save():
        with synod.fenced(db):
            return insert()

    @api.post("/items/<sku>/helper")
    def helper(sku):
        save()
        return {"saved": True}

    @api.post("/items/<sku>/empty")
    def empty(sku):
        with synod.fenced(db):
            insert()
        return "", 204

    async def twice():
        async with served(api) as client:
            return [await client.post(f"/items/a/{route}", headers=RETRIED) for _ in range(2)]

    first, second = asyncio.run(twice())
    assert (first.is_success, second.status_code, orders(db)) == (True, status, ["a"])
    assert status == 409 or first.content == second.content
