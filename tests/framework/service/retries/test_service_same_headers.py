"""Callers who send the same short idempotency key are kept apart by any header that is not known to differ between attempts."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

import contextlib
import secrets
import sqlite3
import uuid

import pytest
from fastapi import FastAPI, HTTPException, Request

import synod
from framework.service_kinds import both_kinds
from framework.state.state_databases import server, url
from framework.state.state_stores import few_shards, options
from framework.state.state_world import once, problem, serving
from framework.tables.library_world import in_both

OTHER_CALLERS = [
    ("host", "acme.example", "globex.example"),
    ("host", "1.shop.example:8000", "2.shop.example:8000"),
    ("x-forwarded-host", "acme.example", "globex.example"),
    ("forwarded", "for=192.0.2.1;host=acme.example", "for=192.0.2.1;host=globex.example"),
    ("signature", 'keyId="acme"', 'keyId="globex"'),
    ("origin", "https://acme.example", "https://globex.example"),
    *((name, "17", "42") for name in ("x-patient-id", "x-trace-user", "x-content-owner", "content-owner", "sec-user")),
    *(
        (name, "17", "42")
        for name in ("x-signature-key-id", "x-envoy-peer-metadata-id", "accept-tenant", "x-time-card")
    ),
]

SAME_CALLERS = [
    ("host", "192.0.2.1:8000", "[2001:db8::1]:8001"),
    ("host", "localhost:8000", "127.0.0.1"),
    ("host", "Acme.example:8000", "acme.example:8001"),
    ("forwarded", 'for=192.0.2.1;host="acme.example:443"', "for=192.0.2.2;proto=https;host=acme.example"),
    *((name, "1", "2") for name in ("x-forwarded-server", "x-varnish", "x-b3-spanid", "x-stainless-retry-count")),
    *((name, "1", "2") for name in ("webhook-timestamp", "x-cloudtasks-taskretrycount", "x-client-port", "alt-used")),
]

ID = "5e0c7a14-92bd-4c38-b6f1-0a9d3e72c845"


def open_shop(kind, **options):
    api = FastAPI()
    shop = kind(api, **options)

    @api.post("/items/{sku}")
    async def order(sku: str, request: Request):
        request.scope["headers"].append((b"x-own", uuid.uuid4().hex.encode()))  # as middleware may do
        return await shop.bump(sku)

    return shop.service


@in_both
@both_kinds
async def test_a_short_key_needs_the_same_host_and_headers(kind, options, synod_cell):
    synod_cell.restart_transactions()
    async with serving(open_shop(kind, **options)) as client:
        for count, (name, own, other) in enumerate(OTHER_CALLERS, 1):
            first, stranger, nobody, retry = [
                await client.post("/items/a", headers=once(str(count)) | header)
                for header in ({name: own}, {name: other}, {}, {name: own})
            ]
            assert first.json() == retry.json() == count, name
            assert problem(stranger) == problem(nobody) == (422, "perhaps"), name


@both_kinds
async def test_a_retry_may_take_another_way(kind, synod_cell):
    async with serving(open_shop(kind)) as client:
        for count, (name, *values) in enumerate(SAME_CALLERS, 1):
            for value in values:
                assert (await client.post("/items/a", headers=once(str(count)) | {name: value})).json() == count, name


async def is_replayed_to_another_host(client, key, path="/items/a", parts=()):
    async def body():
        for part in parts:
            yield part.encode()

    first, second = [
        await client.post(path, headers=once(key) | {"host": host}, content=body()) for host in ("acme", "globex")
    ]
    assert (first.status_code, second.status_code) in ((200, 200), (200, 422))
    return first.text == second.text


@both_kinds
async def test_only_a_long_key_that_is_not_in_the_url_lets_headers_differ(kind, synod_cell):
    async with serving(open_shop(kind)) as client:
        for key in (ID, secrets.token_urlsafe(15), secrets.token_hex(12), "01JH8Z3K7QW5N2X9R4TB6VYMCD"):
            assert await is_replayed_to_another_host(client, key), key
        assert await is_replayed_to_another_host(client, f"{ID}:{uuid.uuid4()}", f"/items/{ID}")
        for key, path in [
            ("x" * 19, "/items/b"),
            (f"confirmation-of-the-order-{ID}", f"/items/{uuid.UUID(ID).hex.upper()}"),
            ("pay-01JH8Z3K7QW5N2X9R4TB6VYMCD", "/items/01JH8Z3K7QW5N2X9R4TB6VYMCD"),
            ("ann@example.com/2027/1001", "/items/c?receipt=ann%40example.com%2F2027%2F1001"),
        ]:
            assert not await is_replayed_to_another_host(client, key, path), key


@both_kinds
async def test_a_key_that_is_in_the_body_needs_the_same_headers(kind, synod_cell):
    """The second body is read back in parts of 64 KiB, which divide the key."""
    async with serving(open_shop(kind)) as client:
        assert not await is_replayed_to_another_host(client, ID, "/items/a", [f'{{"id": "{ID}"}}'])
        assert not await is_replayed_to_another_host(client, ID, "/items/b", ["x" * (2 * 65_536 - 10), ID])


async def test_a_fenced_answer_needs_the_same_headers(synod_cell):
    api = FastAPI()
    service = synod.Service("shop", api, key="/items/{sku}", fenced=True)

    @api.post("/items/{sku}")
    async def order(request: Request):
        with synod.fenced(db) as write:
            if not write.is_repeat:
                write.answer = request.url.hostname
        return write.answer

    with contextlib.closing(sqlite3.connect(":memory:")) as db:
        async with serving(service) as client:
            assert not await is_replayed_to_another_host(client, "1001")
            assert (await client.post("/items/a", headers=once("1001") | {"host": "acme"})).json() == "acme"
            assert not await is_replayed_to_another_host(client, ID, "/items/b", [ID])
            assert await is_replayed_to_another_host(client, ID, "/items/c")


@both_kinds
async def test_a_stored_response_needs_the_same_token_if_its_key_is_in_the_body(kind, synod_cell):
    async with serving(open_shop(kind)) as client:
        for user, status in (("ann", 200), ("bob", 422), ("ann", 200)):
            response = await client.post("/items/a", headers=once(ID) | {"x-auth-token": user}, content=ID)
            assert response.status_code == status


@pytest.mark.parametrize("way", ["steps", "own-key", "calls"])
async def test_only_its_caller_completes_a_half_done_request(synod_cell, way):
    """Others may know a UUID in the body. After the refusal, the error's cure works."""
    api, outages = FastAPI(), []
    service = synod.Service("shop", api, key="/transfers/{name}", fenced=True)

    def book(side, **options):
        with synod.fenced(db, **options):
            db.execute("INSERT INTO bookings VALUES (?)", [side])

    @service.writes(key="/sides/{side}")
    async def book_in_a_call(side: str) -> None:
        book(side)

    @api.post("/transfers/{name}")
    async def transfer(name: str):
        run = synod.current_run()
        own = {"key": name, "token": run.token, "idempotency_key": run.idempotency_key} if way == "own-key" else {}
        for side in ("debit", "credit"):
            await book_in_a_call(side) if way == "calls" else book(side, step=side, **own)
            if outages:
                raise HTTPException(outages.pop())

    with contextlib.closing(sqlite3.connect(":memory:")) as db:
        db.execute("CREATE TABLE bookings (side)")
        async with serving(service) as client:
            for key, path, header, status in (
                ("1001", "a", "authorization", 422),
                (ID, ID, "authorization", 422),
                (ID, "b", "x-patient-id", 422),
                (ID, "c", "authorization", 422),
                (ID, "d", "x-auth-token", 422),
                (ID, "e", "x-request-id", 200),
            ):
                outages.append(503)
                responses = [
                    await client.post(f"/transfers/{path}", headers=once(key) | {header: value}, content=key)
                    for value in ("first", "second", "first")
                ]
                assert [response.status_code for response in responses] == [503, status, 200], path
                if status == 422:
                    assert problem(responses[1]) == (422, "perhaps")
                    assert "the first attempt's headers" in responses[1].text
        assert db.execute("SELECT side FROM bookings").fetchall() == [("debit",), ("credit",)] * 6


@pytest.mark.parametrize("mark", [synod.unkeyed(), synod.writes(key="/carts/{cart}")], ids=["unkeyed", "keyed"])
@pytest.mark.parametrize(("key", "body"), [("1001", ""), (ID, ID)], ids=["short", "in-the-body"])
async def test_the_result_of_a_call_needs_the_same_headers(synod_cell, mark, key, body):
    """The request fails after its calls, so no stored response keeps another caller out."""
    api, results = FastAPI(), []
    service = synod.Service("shop", api, state=True, atomic=False)

    @service.writes(key="/shops/{name}")
    async def read(name: str, host: str) -> str:
        return host

    @service.writes(key="/receipts/{name}")
    async def close(name: str, host: str) -> str:
        synod.state()["host"] = host
        return host

    @api.post("/carts/{cart}")
    @mark
    async def order(request: Request):
        await request.body()
        results.append(await read("all", request.url.hostname))
        results.append(await close("last", request.url.hostname))
        raise HTTPException(503)

    async with serving(service) as client:
        responses = [
            await client.post("/carts/1", headers=once(key) | {"host": host}, content=body)
            for host in ("acme", "globex", "acme")
        ]
    assert [response.status_code for response in responses] == [503, 422, 503]
    assert results == ["acme"] * 4
