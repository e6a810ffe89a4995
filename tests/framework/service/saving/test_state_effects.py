"""A request that holds no key of its own is never told that nothing was applied after it has written elsewhere."""

import contextlib

import httpx
import pytest
from fastapi import FastAPI
from starlette.testclient import TestClient

import synod

pytestmark = pytest.mark.usefixtures("synod_cell")


def shop():
    api = FastAPI()
    app = synod.Service("shop", api, key="/items/{sku}", state=True, atomic=False, session_timeout_ms=20_000)

    @app.writes(key="/counters/{name}")
    async def count(name: str):
        synod.state()["n"] = synod.state().get("n", 0) + 1

    @api.post("/items/{sku}")
    async def restock(sku: str):
        synod.state()["n"] = 1

    async def touch(sku: str, effect: str):
        if effect == "call":
            await count("a")
        elif effect == "unapplied call":
            with contextlib.suppress(synod.NotApplied):
                await count("a" * 5000)
        elif effect != "none":
            async with httpx.AsyncClient(transport=synod.Transport(app.cell), timeout=60) as http:
                (await http.request(effect, "http://shop/items/b")).raise_for_status()
        synod.state()["seen"] = True

    @api.get("/items/{sku}")
    async def show(sku: str): ...

    @api.post("/items/{sku}/touch")
    @synod.writes(busy="share")
    async def touch_shared(sku: str, effect: str):
        await touch(sku, effect)

    api.get("/items/{sku}/touch")(touch)
    return app


@pytest.mark.parametrize("method", ["GET", "POST"], ids=["read", "share"])
def test_a_failed_request_tells_whether_it_has_written_elsewhere(method, caplog):
    cases = {"call": "perhaps", "none": "no", "POST": "perhaps", "GET": "no", "unapplied call": "no"}
    with TestClient(shop()) as client:
        for effect, applied in cases.items():
            caplog.clear()
            response = client.request(method, "/items/a/touch", params={"effect": effect})
            assert (effect, response.status_code, response.json()["applied"]) == (effect, 500, applied)
            assert ("synod-applied" in response.headers) == (applied == "no")
            for text in (response.json()["detail"], caplog.text):
                assert "a read changed the state" in text
                assert ("Nothing was saved" in text) == (applied == "no")


def test_an_error_that_leaves_the_application_tells_it_too():
    async def application(scope, _receive, _send):
        if scope["type"] == "http":
            if scope["query_string"]:
                await count("a")
            await app.state_of("/counters/" + "a" * 5000)

    app = synod.Service("shop", application, key="/items/{sku}", state=True, atomic=False, session_timeout_ms=20_000)

    @app.writes(key="/counters/{name}")
    async def count(name: str):
        synod.state()["n"] = 1

    with TestClient(app) as client:
        responses = [client.get(path) for path in ("/report?count", "/report")]
    assert [(each.status_code, each.json()["applied"]) for each in responses] == [(414, "perhaps"), (414, "no")]
