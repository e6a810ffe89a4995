"""The guide's advice on authentication and on long requests has the effects that the guide states."""

import httpx
import pytest
from fastapi import FastAPI, Response
from pydantic import BaseModel

import synod
from _waiting import PATIENCE_S


class Report(BaseModel):
    name: str
    is_done: bool = False


def require_login(app):
    async def checked(scope, receive, send):
        is_refused = scope["type"] == "http" and b"x-login" not in dict(scope["headers"])
        await (Response(status_code=401) if is_refused else app)(scope, receive, send)

    return checked


def client_of(transport):
    return httpx.AsyncClient(transport=transport, base_url="http://reports", timeout=PATIENCE_S)


@pytest.mark.parametrize(
    ("places", "replayed", "through_transport"),
    [({"inside"}, 422, 401), ({"around"}, 401, 200), ({"inside", "around"}, 401, 401)],
)
async def test_a_custom_login_needs_only_a_check_inside_the_application(
    synod_cell, places, replayed, through_transport
):
    api = FastAPI()
    app = synod.Service("reports", api)
    reports = app.table("/reports/{name}", Report)

    @api.post("/{name}")
    async def add(name: str):
        return await reports.add(Report(name=name))

    if "inside" in places:
        api.add_middleware(require_login)
    site = require_login(app) if "around" in places else app
    retry = {"Idempotency-Key": "one"}
    async with (
        app,
        synod.connect() as cell,
        client_of(httpx.ASGITransport(site)) as public,
        client_of(synod.Transport(cell)) as internal,
    ):
        assert (await public.post("/first", headers=retry | {"X-Login": "ann"})).status_code == 200
        assert (await public.post("/first", headers=retry)).status_code == replayed
        assert (await internal.post("/second")).status_code == through_transport
        for client, login in (public, {"X-Login": "bob"}), (internal, {}):
            assert (await client.post("/first", headers=retry | login)).status_code == 422


@pytest.mark.parametrize("has_key", [False, True])
async def test_a_route_sends_long_work_to_a_task_unless_it_fails(synod_cell, has_key):
    api = FastAPI()
    app = synod.Service("reports", api)
    reports = app.table("/reports/{name}", Report)

    @app.transaction
    async def finish(name: str):
        (await reports.get(name)).is_done = True

    @app.task(run_s=300)
    async def build(name: str):
        finish.send(name)

    async def order(name: str, status: int):
        await reports.add(Report(name=name))
        build.send(name)
        return Response(status_code=status)

    api.post("/{name}")(synod.creates(run_s=300)(order) if has_key else order)
    async with app, client_of(httpx.ASGITransport(app)) as client:
        assert (await client.post("/kept?status=202")).status_code == 202
        assert (await client.post("/discarded?status=400")).status_code == 400
        await app.run_calls()
        assert await reports.find() == [Report(name="kept", is_done=True)]
