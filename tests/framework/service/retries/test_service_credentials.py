"""A stored response goes only to the caller whose request has caused it, however the application identifies its users."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

import asyncio
import contextlib
import itertools
import runpy
import sqlite3
import uuid
from typing import Annotated

import litestar
import pytest
from fastapi import Depends, FastAPI, Header, Request, Response
from fastapi.security import APIKeyHeader
from litestar.params import HeaderParameter
from pydantic import BaseModel

import synod
from framework.service_kinds import both_kinds
from framework.state.state_databases import server, url
from framework.state.state_stores import few_shards, options
from framework.state.state_world import once, problem, serving
from framework.tables.library_world import in_both
from releases import previous_source
from synod.framework.http.asgi import Problem, Upload
from synod.framework.service.kinds import Write
from synod.framework.service.retries import Fingerprint, StoredResponse, caller_of, record_of, without_response

CREDENTIALS = (
    "x-auth-token x-access-token apikey api-key x-user-id x-userid remote-user x-forwarded-email x-auth-request-user "
    "x-tenant x-org-id x-customer-id x-client-id x-ssl-client-s-dn x-forwarded-client-cert x-session-id x_auth_token "
    "cf-access-jwt-assertion x-ms-client-principal-id x-amzn-oidc-identity ocp-apim-subscription-key proxy-authorization "
    "x-realtime-token x-uid"
)

PER_ATTEMPT = (
    "user-agent traceparent x-request-id x-ms-client-request-id x-forwarded-for x-client-ip x-amz-cf-id x-csrftoken host "
    "x-signature x-auth-nonce x-auth-timestamp x-retry-count x-captcha-token sec-fetch-user x-envoy-attempt-count"
)


LONG_KEY = "receipt-2027-01-10-1001"
"""With a short key, all other headers would be compared too."""

ORDER = "5e0c7a14-92bd-4c38-b6f1-0a9d3e72c845"


def caller(headers, key):
    return caller_of(Write("request", f"/orders/{ORDER}/pay", headers, Upload(None, b"")), key)


def open_shop(kind, padding="", **options):
    api = FastAPI()
    shop = kind(api, **options)

    @api.post("/items/{sku}")
    async def order(sku: str):
        return Response(f"{await shop.bump(sku)}{padding}")

    return shop


@in_both
@both_kinds
async def test_a_stored_response_goes_only_to_its_caller(kind, options):
    async with serving(open_shop(kind, **options).service) as client:
        for count, name in enumerate(CREDENTIALS.split(), 1):
            ann, bob, nobody, retry = [
                await client.post("/items/a", headers=once(f"{LONG_KEY}-{count}") | login)
                for login in ({name: "ann"}, {name: "bob"}, {}, {name: "ann"})
            ]
            assert ann.text == retry.text == str(count), name
            assert problem(bob) == problem(nobody) == (422, "perhaps"), name


@in_both
@both_kinds
async def test_headers_that_change_between_attempts_are_ignored(kind, options):
    async with serving(open_shop(kind, **options).service) as client:
        for attempt in "12":
            headers = once() | {"x-user": "ann"} | dict.fromkeys(PER_ATTEMPT.split(), attempt)
            assert (await client.post("/items/a", headers=headers)).text == "1"


@in_both
@both_kinds
async def test_another_caller_is_not_told_that_its_request_was_applied(kind, options):
    """The response is too large to be stored."""
    async with serving(open_shop(kind, " " * 5000, **options).service) as client:
        _, retry, bob = [
            await client.post("/items/a", headers=once() | {"x-user": user}) for user in ("ann", "ann", "bob")
        ]
    assert (problem(retry), problem(bob)) == ((409, "yes"), (422, "perhaps"))


class Guest(BaseModel):
    x_guest: str = ""


def fastapi_game(move):
    def guest(guest: Annotated[Guest, Header()]): ...

    api = FastAPI(dependencies=[Depends(guest), Depends(APIKeyHeader(name="X-Badge", auto_error=False))])

    @api.post("/games/{game}")
    async def play(x_player: Annotated[str, Header()] = "", x_forwarded_for: Annotated[str, Header()] = ""):
        return await move()

    return api


def litestar_game(move):
    @litestar.post("/games/{game:str}")
    async def play(player: Annotated[str, HeaderParameter(name="X-Player")] = "") -> int:
        return await move()

    return litestar.Litestar([play], logging_config=None)


@pytest.mark.parametrize("storage", ["state", "table", "fenced"])
@pytest.mark.parametrize(
    ("game", "header"),
    [(fastapi_game, "x-player"), (fastapi_game, "x-badge"), (fastapi_game, "x-guest"), (litestar_game, "x-player")],
)
async def test_a_header_that_a_route_declares_identifies_the_caller(synod_cell, game, header, storage):
    """Its name does not show that. With a random key, it may change."""
    moves = itertools.count(1)

    async def move():
        if storage == "fenced":
            with synod.fenced(db) as write:
                write.answer = write.answer or next(moves)
            return write.answer
        number = next(moves)
        if storage == "state":
            synod.state()["move"] = number
        else:
            await guests.put(Guest(x_guest=str(number)))
        return number

    async def post(key, player):
        headers = once(key) | {header: player, "x-forwarded-for": uuid.uuid4().hex}
        return await client.post("/games/1", headers=headers)

    options = {} if storage == "table" else {"key": "/games/{game}", storage: True}
    service = synod.Service("games", game(move), **options)
    guests = service.table("/guests/{x_guest}", Guest) if storage == "table" else None
    with contextlib.closing(sqlite3.connect(":memory:")) as db:
        async with serving(service) as client:
            ann, bob, retry = [await post(LONG_KEY, player) for player in ("ann", "bob", "ann")]
            assert (ann.json(), bob.status_code, retry.json()) == (1, 422, 1)
            key = str(uuid.uuid4())
            assert [(await post(key, player)).json() for player in ("old", "refreshed")] == [2, 2]


@pytest.mark.parametrize(
    ("key", "is_random"),
    [
        ("0b7e9a52-3c1d-4f6e-9a41-5d2c8e7f1b30", True),
        ("order-0B7E9A523C1D7F6E9A415D2C8E7F1B30", True),
        (str(uuid.uuid5(uuid.NAMESPACE_OID, "order-1")), False),
        ("0b7e9a523c1d4f6e9a415d2c8e7f1b30" * 2, False),  # a SHA-256 of the request
        ("order-1", False),
        (f"pay-{uuid.UUID(ORDER).hex}", False),
        (f"{ORDER}:0b7e9a52-3c1d-4f6e-9a41-5d2c8e7f1b30", True),
    ],
)
def test_only_a_random_key_lets_a_token_change(key, is_random):
    first = caller([(b"x-auth-token", b"old"), (b"x-user", b"ann")], key)
    assert (caller([(b"x-auth-token", b"new"), (b"x-user", b"ann")], key) == first) == is_random
    assert caller([(b"x-auth-token", b"old"), (b"x-user", b"bob")], key) != first
    assert caller([(b"x-user", b"ann")], key) != first


@pytest.mark.parametrize("header", ["authorization", "x-auth-token"])
async def test_a_fenced_answer_goes_only_to_its_caller(synod_cell, header):
    """With a random key, the caller may refresh its token."""
    api = FastAPI()
    service = synod.Service("shop", api, key="/shows/{show}", fenced=True)

    @api.post("/shows/{show}/tickets")
    async def book(request: Request):
        with synod.fenced(db) as write:
            if not write.is_repeat:
                db.execute("INSERT INTO tickets VALUES (?)", [request.headers[header]])
                write.answer = request.headers[header]
        return write.answer

    async def post(key, token):
        return await client.post("/shows/1/tickets", headers=once(key) | {header: token})

    with contextlib.closing(sqlite3.connect(":memory:")) as db:
        db.execute("CREATE TABLE tickets (guest)")
        async with serving(service) as client:
            assert (await post("1", "ann")).json() == "ann"
            assert problem(await post("1", "bob")) == (422, "perhaps")
            assert (await post("1", "ann")).json() == "ann"
            key = str(uuid.uuid4())
            assert (await post(key, "old")).json() == (await post(key, "refreshed")).json() == "old"
        assert db.execute("SELECT guest FROM tickets").fetchall() == [("ann",), ("old",)]


@pytest.mark.requires("previous-release")
async def test_this_version_and_the_previous_release_replay_the_records_of_each_other():
    """A retry may reach either version during a rolling upgrade."""
    path = previous_source() / "synod/framework/service/retries/_stored_response.py"
    old = runpy.run_path(str(path), run_name="synod.framework.service.retries.released")
    now = Fingerprint("whole", "request", "order-1", caller([(b"x-auth-token", b"ann")], "order-1"))
    before = old["Fingerprint"](*now[:4])
    start, sent = {"status": 201, "headers": []}, asyncio.Queue()
    for record, fingerprint in (
        (old["StoredResponse"].of(record_of(now, start, b"body", 100), "order-1"), before),
        (StoredResponse.of(old["record_of"](before, start, b"body", 100), "order-1"), now),
    ):
        with pytest.raises(Problem, match="other credentials"):
            record.check(fingerprint._replace(caller=""))
        record.check(fingerprint)
        await record.replay(sent.put)
        assert sent.get_nowait()["headers"] == [(b"idempotent-replayed", b"true")]
        assert sent.get_nowait()["body"] == b"body"
    with pytest.raises(Problem, match="already been applied"):
        await old["StoredResponse"].of(without_response(now, is_complete=True), "order-1").replay(sent.put)
