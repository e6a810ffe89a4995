"""Keys in running services: creations, exemptions, warnings, callers, websockets, and the wrapped application."""

import asyncio
import contextlib
import sqlite3
import uuid
from unittest import mock

import httpx2
import litestar
import pytest
from fastapi import Depends, FastAPI, Header, WebSocket
from fastapi.responses import StreamingResponse
from fastapi.testclient import TestClient
from starlette.middleware.gzip import GZipMiddleware

import synod
from client.client_systems import wait_until
from synod.framework.runs import is_creation_key
from synod.framework.service.hosting import _lifespan
from synod.framework.service.steps import _unprotected


def client_of(app):
    return httpx2.AsyncClient(transport=httpx2.ASGITransport(app), base_url="http://outside", timeout=60.0)


def shop(database, gate):
    """Return an application whose creations wait for each other at a barrier, if they ask for it."""
    app = FastAPI()

    @app.post("/orders")
    @synod.creates(wait_s=60)
    async def create(meet: bool = False):
        assert is_creation_key(synod.current_run().key)
        if meet:
            await gate.wait()
        with contextlib.closing(sqlite3.connect(database, isolation_level=None)) as connection:
            with synod.fenced(connection) as write:
                if not write.is_repeat:
                    write.answer = str(uuid.uuid4())
            return write.answer

    @app.post("/orders/{order_id}:pay")
    @app.post("/orders/{order_id}/ship")
    async def change(order_id: int):
        return synod.current_run().key

    return app


@pytest.fixture
async def shops(local_hosts, unique, tmp_path):
    """Start two instances, and return a client for each."""
    gate = asyncio.Barrier(6)
    keys = {"/orders/{id}": synod.Keyed(wait_s=60, read_only=True)}
    services = [
        synod.Service(unique, shop(tmp_path / "shop.db", gate), keys=keys, cell=local_hosts, fenced=True) for _ in "ab"
    ]
    async with services[0], services[1], client_of(services[0]) as one, client_of(services[1]) as two:
        yield one, two


async def test_creations_run_in_parallel_and_a_retry_gets_the_first_response(shops):
    headers = [{}, {}, {}, *({"idempotency-key": name} for name in "abc")]
    created = await asyncio.gather(*(shops[0].post("/orders?meet=1", headers=each) for each in headers))
    assert len({response.raise_for_status().json() for response in created}) == 6
    for name in "defg":
        attempts = await asyncio.gather(*(http.post("/orders", headers={"idempotency-key": name}) for http in shops))
        assert attempts[0].raise_for_status().json() == attempts[1].json()


@pytest.mark.usefixtures("shops")
async def test_a_caller_reaches_the_owner_of_a_key_that_it_cannot_compute(cell, unique):
    async with httpx2.AsyncClient(transport=synod.Transport(cell), base_url=f"http://{unique}", timeout=60.0) as http:
        for number in range(16):
            for path in (f"/orders/0{number}/ship", f"/orders/{number}:pay"):
                assert (await http.post(path)).json() == f"/orders/{number}"
        assert (await http.post("/orders")).status_code == 200


async def test_a_version_that_changes_the_key_of_a_suffix_does_not_join(local_hosts, unique):
    def version(*actions):
        app = FastAPI()
        for action in actions:
            app.post(f"/posts/{{post}}:{action}")(lambda post: None)
        return synod.Service(unique, app, key="/posts/{post}", cell=local_hosts)

    async with version("like"):
        with pytest.raises(synod.UserError, match=":like writes to the key"):
            await version("like", "unlike").start()


# -- writes without a key -------------------------------------------------------------------------------


def accounts():
    app = FastAPI()
    app.post("/api/login")(synod.unkeyed()(lambda: None))
    app.post("/api/hooks/{name}")(lambda name: None)
    app.post("/api/users/{name}/rename")(lambda name: None)
    app.post("/api/users/{name}/close")(lambda name: None)
    app.post("/api/items/{sku}")(synod.writes()(lambda sku: None))
    return app


async def test_each_route_without_a_key_is_reported_once(local_hosts, unique, caplog):
    service = synod.Service(unique, accounts(), keys={"/api/hooks": synod.unkeyed()}, cell=local_hosts)
    async with service, client_of(service) as http:
        for path in ("login", "hooks/a", "missing", "login/", "users/ann/rename", "users/bo/rename", "users/ann/close"):
            await http.post(f"/api/{path}")
        assert (await http.put("/api/login")).status_code == 405
    rename, close = (message for message in caplog.messages if "no key is declared for" in message)
    assert "POST /api/users/{name}/rename" in rename
    assert "POST /api/users/{name}/close" in close
    assert "synod.unkeyed()" in close


async def test_unknown_routes_are_reported_by_their_path_up_to_a_limit(local_hosts, unique, caplog, monkeypatch):
    async def app(scope, receive, send):
        await send({"type": "http.response.start", "status": 404 if "missing" in scope["path"] else 200})
        await send({"type": "http.response.body"})

    monkeypatch.setattr(_unprotected, "UNKNOWN_ROUTES_MAX", 2)
    service = synod.Service(unique, app, key="/items/{sku}", cell=local_hosts)
    async with service, client_of(service) as http:
        for path in ("/v1/missing", "/v1/users/1", "/v1/users/2", "/v1/login", "/v1/logout"):
            await http.post(path)
    users, login = (message for message in caplog.messages if "no key is declared for" in message)
    assert "/v1/users/{id}" in users
    assert "/v1/login" in login


async def test_a_strict_service_runs_only_the_unkeyed_writes_that_are_declared(local_hosts, unique):
    keys = {"POST /api/hooks/{hook}": synod.unkeyed()}
    service = synod.Service(unique, accounts(), keys=keys, cell=local_hosts, strict=True)
    async with service, client_of(service) as http:
        responses = [await http.post(f"/api/{path}") for path in ("login", "hooks/a", "users/ann/close")]
    assert [response.status_code for response in responses] == [200, 200, 500]


# -- the wrapped application ----------------------------------------------------------------------------


@pytest.mark.parametrize("wrap", [lambda app: app, GZipMiddleware])
def test_the_attributes_of_the_application_stay_usable(wrap):
    api = FastAPI(title="Shop")
    app = synod.Service("shop", wrap(api), key="/items/{sku}")
    app.dependency_overrides = {print: repr}
    app.state.ready = True
    assert (api.dependency_overrides, api.state.ready) == ({print: repr}, True)
    with mock.patch.object(app, "title", "Other"):
        assert api.title == "Other"
    assert app.openapi()["info"]["title"] == "Shop"
    assert not hasattr(app, "app")
    with pytest.raises(AttributeError, match="nor its application"):
        _ = app.missing


@pytest.mark.parametrize("app", [accounts, lambda config, debug=False: None, "shop:app"])
def test_only_an_asgi_application_can_be_wrapped(app):
    with pytest.raises(synod.UserError, match="is not an ASGI application"):
        synod.Service("shop", app, key="/items/{sku}")


def test_openapi_describes_keyed_routes_and_keeps_what_the_application_says():
    def own_header(idempotency_key: str = Header()): ...

    app = synod.Service("shop", accounts())
    app.post("/orders", dependencies=[Depends(own_header)], responses={409: {"description": "Sold out"}})(
        synod.creates()(lambda: None)
    )
    app.openapi()
    operations = {path: item["post"] for path, item in app.openapi()["paths"].items()}
    assert [one["name"] for one in operations["/api/items/{sku}"]["parameters"]] == ["sku", "Idempotency-Key"]
    assert operations["/api/items/{sku}"]["responses"].keys() >= {"200", "409", "423", "503"}
    assert [one["required"] for one in operations["/orders"]["parameters"]] == [True]
    assert operations["/orders"]["responses"]["409"] == {"description": "Sold out"}
    assert operations["/api/login"]["responses"].keys() == {"200"}


async def test_the_served_schemas_of_a_mounted_application_and_of_litestar_describe_keys(local_hosts, unique):
    @litestar.post("/items/{sku:str}")
    @synod.writes()
    async def item() -> None: ...

    app = FastAPI()
    app.mount("/a", accounts())
    app.mount("/b", litestar.Litestar([item], logging_config=None))
    service = synod.Service(unique, app, cell=local_hosts)
    async with service, client_of(service) as http:
        for url, path in (("/a/openapi.json", "/api/items/{sku}"), ("/b/schema/openapi.json", "/items/{sku}")):
            assert "423" in (await http.get(url)).json()["paths"][path]["post"]["responses"]


# -- options and startup --------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("options", "expected"), [({}, (None, 30)), ({"run_s": 5}, (5, 30)), ({"run_s": 60.0}, (60, 60))]
)
def test_the_drain_time_covers_the_longest_run_that_the_code_allows(options, expected):
    service = synod.Service("shop", FastAPI())
    service.post("/items/{sku}")(synod.writes(**options)(lambda sku: None))
    assert (service.longest_run_s, service.drain_s) == expected
    service.drain_s = 1
    assert service.drain_s == 1


def test_a_task_of_the_lifespan_can_call_a_function_and_the_lifespan_cannot(local_hosts, unique):
    results = []

    async def job():
        results.append(await pay("5"))

    @contextlib.asynccontextmanager
    async def lifespan(_app):
        with pytest.raises(synod.UserError, match="lifespan is still starting"):
            await pay("5")
        with mock.patch.object(_lifespan, "STARTUP_S", 0), pytest.raises(synod.UserError, match="still starting"):
            await asyncio.create_task(job())
        with pytest.raises(synod.UserError, match=r"synod\.connect"):
            _ = service.cell
        tasks.append(asyncio.create_task(job()))
        yield

    tasks = []
    service = synod.Service(unique, FastAPI(lifespan=lifespan), cell=local_hosts)

    @service.writes(key="/orders/{order}")
    async def pay(order):
        return synod.current_run().key

    with TestClient(service) as client:
        client.portal.call(wait_until, lambda: tasks[0].done(), "the job")
    assert results == ["/orders/5"]


def test_a_websocket_streams_a_keyed_request_through_a_transport(local_hosts, unique):
    """A WebSocket has no key, so the docstring of `synod.writes` recommends this."""
    api = FastAPI()
    service = synod.Service(unique, api, cell=local_hosts)

    @api.post("/chats/{chat}/run")
    @synod.writes(busy="refuse")
    async def run(chat: str):
        return StreamingResponse(iter(["one\n", "two\n"]))

    @api.websocket("/chats/{chat}/socket")
    async def talk(chat: str, socket: WebSocket):
        await socket.accept()
        async with httpx2.AsyncClient(transport=synod.Transport(service.cell)) as http:
            async with http.stream("POST", f"http://{unique}/chats/{chat}/run") as response:
                async for line in response.aiter_lines():
                    await socket.send_json({"line": line})
            await socket.send_json({"status": response.status_code})

    with TestClient(service) as client, client.websocket_connect("/chats/a/socket") as socket:
        assert list(iter(socket.receive_json, {"status": 200})) == [{"line": "one"}, {"line": "two"}]
