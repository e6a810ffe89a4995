"""`synod.state()` and tables in a FastAPI application, as people write them, with state in the cell and in PostgreSQL."""

# ruff: noqa: F401, F811 -- imported fixtures

import asyncio
import logging
import os
import subprocess
import sys
import uuid
from pathlib import Path

import pytest
from fastapi import APIRouter, FastAPI
from starlette.testclient import TestClient

import synod
from framework.service_kinds import WithKeys, both_kinds
from framework.state.fastapi_shop import shop
from framework.state.state_databases import server, sql, url
from framework.state.state_stores import needing


@pytest.fixture
def postgres(url, monkeypatch):
    """Give every service a URL in place of `state=True`."""
    service = synod.Service
    monkeypatch.setattr(synod, "Service", lambda *given, **options: service(*given, **options | {"state": url}))
    yield
    assert sql(url, "SELECT count(*) FROM synod_state_names") == [(1,)]


@pytest.fixture(params=["cell", needing("postgres")])
def each_store(request, synod_cell):
    if request.param == "postgres":
        request.getfixturevalue("postgres")


@pytest.fixture
def kind():
    """The kind of service for a test that has no such parameter."""
    return WithKeys


@pytest.fixture(params=["plain", "middleware", needing("postgres")])
def client(request, kind, synod_cell):
    if request.param == "postgres":
        request.getfixturevalue("postgres")
    with TestClient(shop(kind, middleware=request.param == "middleware")) as client:
        yield client


@both_kinds
def test_a_write_is_saved_and_a_rejected_one_is_not(client):
    assert client.get("/items/a").json() == {}
    assert client.post("/items/a?count=5").json() == {"stock": 5}
    assert client.post("/items/a?count=-9").status_code == 409
    assert client.post("/items/a?count=-2").json() == {"stock": 3}
    assert client.get("/items/a").json() == {"stock": 3}
    assert client.get("/items/b").json() == {}


def test_an_empty_dict_deletes_the_key(client):
    async def keys():
        return {key: state async for key, state in client.app.states()}

    for sku in ("a", "b", "...", "苹果 %2"):
        client.post(f"/items/{sku.replace('%', '%25')}?count=1")
    assert client.delete("/items/a").status_code == 204
    assert asyncio.run(keys()) == {f"/items/{sku}": {"stock": 1} for sku in ("b", "...", "苹果 %2")}


@both_kinds
def test_a_retry_gets_the_stored_response_and_does_not_run(client):
    headers = {"Idempotency-Key": "one", "Authorization": "Bearer ann"}
    first, again = (client.post("/items/a?count=5", headers=headers) for _ in range(2))
    assert first.json() == again.json() == {"stock": 5}
    assert again.headers["content-type"] == "application/json"
    assert (first.headers.get("idempotent-replayed"), again.headers["idempotent-replayed"]) == (None, "true")
    assert client.post("/items/a?count=6", headers=headers).status_code == 422
    assert client.post("/items/a?count=5", headers=headers | {"Authorization": "Bearer bob"}).status_code == 422
    assert client.app.state.calls == ["a"]


@pytest.mark.parametrize(
    ("value", "why"),
    [
        ("date", '["bad"][0] is of type date'),
        ("large", "and the limit is 262,144"),
        ("key", '["bad"][0] has the key 1'),
        ("nan", '["bad"][0] is nan'),
    ],
)
@both_kinds
def test_invalid_state_is_rejected_whole(kind, client, value, why):
    client.post("/items/a?count=1")
    response = client.post(f"/items/a/store/{value}")
    assert (response.status_code, response.json()["applied"]) == (500, "no")
    assert ("/items/a" if kind.has_tables else why) in response.json()["detail"]
    assert client.get("/items/a").json() == {"stock": 1}


@pytest.mark.usefixtures("synod_cell")
@both_kinds
def test_background_tasks_do_not_run_after_a_failed_save(kind):
    with TestClient(shop(kind)) as client:
        assert client.post("/items/a/store/date").status_code == 500
        assert client.app.state.calls == []


@both_kinds
@pytest.mark.usefixtures("each_store")
@pytest.mark.parametrize("middleware", [False, True])
def test_a_read_that_changes_its_copy_fails(kind, middleware):
    with TestClient(shop(kind, middleware=middleware), raise_server_exceptions=False) as client:
        client.post("/items/a?count=1")
        response = client.get("/items/a/touched")
    assert response.status_code == 500
    why = "cannot be changed here" if kind.has_tables else "a read changed the state of /items/a"
    assert why in response.json()["detail"]


@pytest.mark.usefixtures("each_store")
@both_kinds
def test_changes_of_background_tasks_are_dropped_with_one_warning(kind, caplog):
    with TestClient(shop(kind)) as client, caplog.at_level(logging.WARNING):
        for _ in range(2):
            assert client.post("/items/a/later").status_code == 200
        assert client.get("/items/a").json() == {}
    assert caplog.text.count("was changed after the response") == 1


@both_kinds
def test_an_early_save_survives_an_error_and_is_applied_once(client):
    for _ in range(2):
        assert client.post("/items/a/login", headers={"Idempotency-Key": "one"}).status_code == 401
    assert client.get("/items/a").json() == {"failures": 1}


@both_kinds
def test_a_stream_is_saved_at_its_end_and_applied_once(client):
    assert client.post("/items/a/stream", headers={"Idempotency-Key": "one"}).text == 3 * "part\n"
    assert client.get("/items/a").json() == {"n": 3}
    again = client.post("/items/a/stream", headers={"Idempotency-Key": "one"})
    assert (again.status_code, again.json()["applied"]) == (409, "yes")


WITHOUT_LIFESPAN = """
from starlette.testclient import TestClient
from synod.client.connection import _in_process
from framework.state.fastapi_shop import shop

client = TestClient(shop())
stocks = [client.post("/items/a?count=1").json()["stock"] for _ in range(3)]
if _in_process._shared is not None:
    _in_process._shared.expire_abandoned(float("inf"))  # as after a pause between two requests
print(stocks, client.get("/items/a").json())
"""


@pytest.mark.sampled(every=2)
@pytest.mark.slow
@pytest.mark.parametrize("is_named", [True, False])
def test_a_test_client_without_a_lifespan_keeps_the_state(is_named, synod_cell):
    """Each of its requests has a new event loop. It leaves sockets open, so it runs in a process of its own."""
    environment = {**os.environ, "SYNOD_CELL": synod_cell.hosts}
    if not is_named:
        del environment["SYNOD_CELL"]
    command = [sys.executable, "-c", WITHOUT_LIFESPAN]
    done = subprocess.run(
        command, cwd=Path(__file__).parents[2], env=environment, capture_output=True, text=True, timeout=60
    )
    assert done.stdout == "[1, 2, 3] {'stock': 3}\n", done.stderr
    assert ("the data is lost when the service stops" in done.stderr) != is_named


@pytest.mark.usefixtures("each_store")
def test_a_read_finds_the_key_of_the_writes_to_its_resource():
    """Routers, prefixes, suffixes and the spelling of a typed parameter do not give it another key."""
    router, api = APIRouter(prefix="/orders"), FastAPI()

    @router.post("/{order_id}/pay")
    @synod.writes()
    def pay(order_id: uuid.UUID):
        synod.state()["paid"] = True

    @router.get("/{id}")
    @router.get("/{id}/receipt")
    @router.get("/{id}.json")
    def show(id: str):  # noqa: A002 -- another name than the write's
        return synod.state()

    @api.get("/health")
    def health():
        with pytest.raises(synod.UserError, match="this code has no state"):
            synod.state()

    api.include_router(router, prefix="/v1")
    api.include_router(router, prefix="/v2")
    order = str(uuid.UUID(int=0xABC))
    with TestClient(synod.Service("orders", api, state=True, atomic=False)) as client:
        assert client.post(f"/v2/orders/{order}/pay").status_code == 200
        for path in (f"/v1/orders/{order}", f"/v2/orders/{order.upper()}/receipt", f"/v2/orders/{order}.json"):
            assert client.get(path).json() == {"paid": True}, path
        assert client.get("/health").status_code == 200
        assert asyncio.run(client.app.state_of(f"/v1/orders/{order.upper()}")) == {"paid": True}
        with pytest.raises(synod.UserError, match="is not a key"):
            asyncio.run(client.app.state_of(f"/order/{order}"))


@pytest.mark.usefixtures("each_store")
async def test_a_function_saves_when_it_returns():
    billing = synod.Service("billing", state=True, atomic=False)

    @billing.writes(key="/accounts/{name}")
    async def add(name: str, cents: int):
        account = synod.state()
        account["cents"] = account.get("cents", 0) + cents
        if account["cents"] < 0:
            raise ValueError("overdrawn")
        return account["cents"]

    async with billing:
        assert sorted(await asyncio.gather(*(add("ann", 1) for _ in range(20)))) == list(range(1, 21))
        with pytest.raises(synod.service.CallFailed, match="overdrawn"):
            await add("ann", -21)
        assert await billing.state_of("/accounts/ann") == {"cents": 20}
