"""`synod.state()` with the features of each web framework, with keyed functions, and with each kind of `busy`."""

# ruff: noqa: F401, F811 -- imported fixtures

import asyncio
import sys
from pathlib import Path
from typing import Annotated, Any

import anyio
import litestar
import pytest
from django.core import mail
from django.core.handlers.asgi import ASGIHandler
from django.http import JsonResponse
from django.test import Client, override_settings
from django.urls import path
from fastapi import Depends, FastAPI
from fastapi.middleware.gzip import GZipMiddleware
from fastapi.responses import FileResponse, RedirectResponse, StreamingResponse
from pydantic import BaseModel
from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Mount, Route

import synod
from framework.django_urls import urls
from framework.service.keys.state.pipeline_world import Shop, outcomes
from framework.service_kinds import both_kinds
from framework.state.state_world import once, problem, serving, shop, shop_api

pytestmark = pytest.mark.usefixtures("synod_cell")


def change(item, method, count):
    """The handler of every framework: return a body and a status."""
    if method == "POST":
        item["stock"] = {"no JSON"} if count == "bad" else item.get("stock", 0) + int(count)
    return {"stock": str(item.get("stock"))}, 409 if count.startswith("-") else 200


async def state_of_key(method):
    return synod.state()


def with_starlette(load=state_of_key):
    def view(request):
        return JSONResponse(
            *change(asyncio.run(load(request.method)), request.method, request.query_params.get("count", ""))
        )

    return Starlette(routes=[Mount("/items", routes=[Route("/{sku}", view, methods=["GET", "POST"])])])


def with_litestar(load=state_of_key):
    @litestar.route("/items/{sku:str}", http_method=["GET", "POST"], sync_to_thread=True)
    def view(request: litestar.Request) -> litestar.Response:
        body, status = change(asyncio.run(load(request.method)), request.method, request.query_params.get("count", ""))
        return litestar.Response(body, status_code=status)

    return litestar.Litestar([view], logging_config=None)


def django_view(request, sku, load=state_of_key):
    return asyncio.run(async_django_view(request, sku, load))


async def async_django_view(request, sku, load=state_of_key):
    body, status = change(await load(request.method), request.method, request.GET.get("count", ""))
    return JsonResponse(body, status=status)


@pytest.mark.parametrize("framework", [with_starlette, with_litestar, django_view, async_django_view])
@both_kinds
async def test_each_framework_saves_rejects_and_replays(kind, framework, urls):
    async def load(method):
        return await (items.item() if method == "POST" else items.read())

    urls.urlpatterns = [path("items/<sku>", framework, {"load": load})]
    items = kind(ASGIHandler() if "django" in framework.__name__ else framework(load))
    async with serving(items.service) as client:
        for _ in range(2):
            assert (await client.post("/items/a?count=5", headers=once())).json() == {"stock": "5"}
        assert (await client.post("/items/a?count=1")).json() == {"stock": "6"}
        assert (await client.post("/items/a?count=-1")).status_code == 409
        assert problem(await client.post("/items/a?count=bad")) == (500, "no")
        assert (await client.get("/items/a")).json() == {"stock": "6"}


def test_djangos_test_client_is_told_what_to_use_instead(urls, monkeypatch):
    urls.urlpatterns = [path("items/<sku>", django_view)]
    monkeypatch.setattr(sys.modules[__name__], "application", shop(ASGIHandler()), raising=False)
    monkeypatch.setattr(mail, "outbox", [], raising=False)
    with (
        override_settings(ASGI_APPLICATION=f"{__name__}.application", MIDDLEWARE=["synod.service.django_test_keys"]),
        pytest.raises(synod.UserError, match="an ASGI test client: Django's test client bypasses it"),
    ):
        Client().post("/items/a?count=1")


@both_kinds
async def test_dependencies_response_models_and_exception_handlers(kind):
    api = FastAPI()
    items = kind(api)

    class Stock(BaseModel):
        stock: int

    @api.exception_handler(LookupError)
    def missing(request, error):
        return JSONResponse("missing", 404)

    @api.post("/items/{sku}/set/{value}", response_model=Stock)
    def set_stock(value: str, item: Annotated[dict[str, Any], Depends(items.item)]):
        item.update(stock=value, secret="kept")
        if value == "raise":
            raise KeyError(value)
        return item

    async with serving(items.service, raise_app_exceptions=False) as client:
        assert (await client.post("/items/a/set/7")).json() == {"stock": 7}
        assert (await client.post("/items/a/set/raise")).status_code == 404
        assert (await client.post("/items/a/set/not-a-number")).status_code == 500
        assert await items.stored() == {"stock": "7", "secret": "kept"}


@both_kinds
async def test_compressed_responses_files_and_head(kind):
    api = FastAPI()
    items = kind(api)
    api.add_middleware(GZipMiddleware)

    @api.post("/items/{sku}/text")
    def text():
        items.bump_blocking()
        return "x" * 10_000

    @api.api_route("/items/{sku}/file", methods=["POST", "HEAD"])
    async def file(mark: bool = False):
        if mark:
            (await items.item())["file"] = True
        return FileResponse(synod.client._cell.__file__, headers={"texts": str((await items.read())["n"])})

    async with serving(items.service) as client:
        for _ in range(2):  # it is stored compressed
            assert (await client.post("/items/a/text", headers=once())).json() == "x" * 10_000
        response = await client.post("/items/a/file?mark=1", headers=once("file"))
        assert response.content == await asyncio.to_thread(Path(synod.client._cell.__file__).read_bytes)
        assert problem(await client.post("/items/a/file?mark=1", headers=once("file"))) == (409, "yes")
        assert (await client.head("/items/a/file")).headers["texts"] == "1"
        assert await items.stored() == {"n": 1, "file": True}


@both_kinds
async def test_a_redirect_does_not_use_up_the_idempotency_key_unless_it_changes_state(kind):
    api = FastAPI()
    items = kind(api)
    api.post("/items/{sku}")(lambda sku: items.bump_blocking(sku))

    @api.post("/items/{sku}/form")
    def form(sku: str):
        items.bump_blocking(sku, 10)
        return RedirectResponse(f"/items/{sku}")

    async with serving(items.service) as client:
        for _ in range(2):
            assert (await client.post("/items/a/", headers=once(), follow_redirects=True)).json() == 1
        for _ in range(2):
            assert (await client.post("/items/a/form", headers=once("form"))).status_code == 307
        assert await items.stored() == {"n": 11}


@pytest.mark.parametrize("place", ["mounted", "mounts", "root_path", "own root_path"])
async def test_reads_and_writes_agree_on_the_key_below_a_prefix(place):
    outer, api = FastAPI(), shop_api()
    api.root_path = "/api" if place == "own root_path" else ""
    service = synod.Service("shop", outer, key="/api/items/{sku}", state=True) if place == "mounts" else shop(api)
    outer.mount("/api", api if place == "mounts" else service)
    app, root_path = outer if place == "mounted" else service, "/api" if place == "root_path" else ""
    async with serving(service, app, root_path=root_path) as client:
        await client.post("/api/items/a")
        assert (await client.get("/api/items/a")).json() == {"stock": 1}


async def test_the_longest_and_strangest_keys_are_stored():
    async with serving(service := shop()) as client:
        skus = ["é" * 500, "%00", "%F0%9F%8D%8E", "a%20b", "A"]
        assert [(await client.post(f"/items/{sku}")).json() for sku in skus] == [{"stock": 1}] * len(skus)
        assert [await service.state_of(key) async for key, _ in service.states()] == [{"stock": 1}] * len(skus)
        assert (await client.get(f"/items/{'x' * 2000}")).status_code == 414


async def test_the_routes_show_whose_state_a_read_sees():
    api = shop_api()
    api.get("/items/{name}/reviews/{number:int}")(lambda: None)
    api.get("/items/{sku}/image")(synod.unkeyed()(lambda: synod.state()))
    service = shop(api)
    assert {row.path: row.key for row in service.route_keys()[0] if row.path.startswith(("/items", "/health"))} == {
        "/items/{sku}": "/items/{sku}",
        "/items/{name}/reviews/{number:int}": "/items/{name}",
        "/items/{sku}/image": None,
        "/health": None,
    }
    async with serving(service) as client:
        with pytest.raises(synod.UserError, match="`synod routes` lists them"):
            await client.get("/items/a/image")


async def test_a_task_that_outlives_its_request_is_told_that_it_has_no_state():
    api, tasks, has_ended = shop_api(), [], asyncio.Event()

    async def later():
        await has_ended.wait()
        synod.state()["lost"] = True

    @api.post("/items/{sku}/later")
    async def start():
        tasks.append(asyncio.create_task(later()))

    async with serving(shop(api)) as client:
        await client.post("/items/a/later")
        has_ended.set()
        with pytest.raises(synod.UserError, match="the request for /items/a has ended"):
            await tasks[0]


async def test_a_streamed_read_that_changes_its_copy_is_broken_off():
    api = shop_api()

    @api.get("/items/{sku}/stream")
    async def stream():
        async def parts():
            yield "part"
            synod.state()["seen"] = True

        return StreamingResponse(parts())

    async with serving(shop(api)) as client:
        with pytest.raises(synod.UserError, match="a read changed the state"):
            await client.get("/items/a/stream")


async def test_functions_have_the_state_of_their_own_key_and_service():
    """A creation has no state, so it stores the new resource through a function."""
    api, billing, plain = shop_api(), synod.Service("billing", state=True, atomic=False), synod.Service("plain")
    service = shop(api)

    @service.writes(key="/items/{sku}")
    async def put(sku: str, stock: Any):
        synod.state()["stock"] = stock or float("nan")

    @billing.writes(key="/items/{sku}")
    async def charge(sku: str):
        synod.state()["cents"] = 5

    @plain.writes(key="/items/{sku}")
    async def peek(sku: str):
        return synod.state()

    @api.post("/items/{sku}/buy")
    async def buy(sku: str):
        await put("other", 7)
        await charge(sku)
        with pytest.raises(synod.service.CallFailed, match="this code has no state"):
            await peek(sku)
        synod.state()["bought"] = True

    @api.post("/items")
    @synod.creates()
    async def create():
        with pytest.raises(synod.UserError, match=r"@synod.creates\(\) has no state"):
            synod.state()
        sku = f"new-{len([key async for key, _ in service.states()])}"
        await put(sku, 1)
        return sku

    async with billing, plain, serving(service) as client:
        assert (await client.post("/items/a/buy")).status_code == 200
        assert [(await client.post("/items", headers=once())).json() for _ in range(2)] == ["new-2"] * 2
        with pytest.raises(synod.NotApplied, match="the call of put was not applied: the record /items/a is not"):
            await put("a", 0)
        expected = {"/items/a": {"bought": True}, "/items/other": {"stock": 7}, "/items/new-2": {"stock": 1}}
        assert {key: item async for key, item in service.states()} == expected
        assert await billing.state_of("/items/a") == {"cents": 5}


@pytest.mark.parametrize("ending", ["unsaved", "saved", "saved at a yield", "swallowed"])
async def test_a_canceled_stream_keeps_only_what_it_saves_and_a_sharing_request_saves_nothing(ending):
    api, is_streaming, loop = shop_api(), asyncio.Event(), asyncio.get_running_loop()

    @api.post("/items/{sku}/run")
    async def run():
        synod.state()["begun"] = True

        async def parts():
            try:
                yield "part"
                synod.state()["text"] = "part"
                is_streaming.set()
                await asyncio.Event().wait()
            except asyncio.CancelledError:
                if ending == "saved":
                    with anyio.CancelScope(shield=True):
                        await synod.current_run().save()
                if ending != "swallowed":
                    raise

        def plain_parts():  # the framework abandons it, and the service closes it
            try:
                yield "part"
                loop.call_soon_threadsafe(is_streaming.set)
                while True:
                    yield ""
            finally:
                synod.state()["text"] = "part"
                asyncio.run(synod.current_run().save())

        if ending == "saved at a yield":
            return StreamingResponse(plain_parts())
        return StreamingResponse(parts(), headers={"content-length": "5000"} if ending == "swallowed" else None)

    @api.post("/items/{sku}/progress")
    @synod.writes(busy="share")
    async def progress(mark: bool = False):
        if mark:
            synod.state()["marked"] = True
        return synod.state()

    @api.post("/items/{sku}/cancel")
    @synod.writes(busy="replace")
    async def cancel():
        return synod.state()

    async with serving(shop(api)) as client:
        running = asyncio.create_task(client.post("/items/a/run"))
        await is_streaming.wait()
        assert (await client.post("/items/a/progress")).json() == {"begun": True}
        assert problem(await client.post("/items/a/progress?mark=1")) == (500, "no")
        after = (await client.post("/items/a/cancel")).json()
        assert after == {"begun": True} | ({"text": "part"} if ending.startswith("saved") else {})
        with pytest.raises(synod.SynodError):
            await running


@pytest.mark.parametrize("framework", [with_starlette, with_litestar, django_view, async_django_view])
async def test_each_framework_shares_commits_when_pipelined(framework, urls, monkeypatch):
    urls.urlpatterns = [path("items/<sku>", framework)]
    world = Shop(monkeypatch, ASGIHandler() if "django" in framework.__name__ else framework())
    async with world.running():
        for error, expected in [(synod.NotApplied("no"), [(503, "no")] * 4), (None, [200, 409, 200, 500])]:
            await world.hold(*(world.post(f"?count={count}", key=count) for count in (5, -1, 1, "bad")))
            assert outcomes(await world.release(error)) == expected
        assert await world.stock() == 6
