"""The guide to lists runs as it is written, and each web framework responds to a `BadQuery` with 400, and to an outage with 503."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixture

import asyncio
import logging
import sys
from dataclasses import dataclass
from types import ModuleType

import fastapi
import flask
import litestar
import pytest
from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.wsgi import WSGIHandler
from django.http import JsonResponse
from django.urls import path
from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route
from starlette.testclient import TestClient

import synod
from _docs import example, page
from framework.django_urls import urls
from framework.state.state_world import serving
from synod.framework.state.queries import SqliteViews

pytestmark = pytest.mark.usefixtures("synod_cell")


@dataclass
class Item:
    stock: int = 0


def with_fastapi(count, _urls):
    api = fastapi.FastAPI()
    api.api_route("/count", methods=["GET", "POST"])(lambda stock: asyncio.run(count(stock)))
    return api


def with_starlette(count, _urls):
    async def handler(request):
        return JSONResponse(await count(request.query_params["stock"]))

    return Starlette(routes=[Route("/count", handler, methods=["GET", "POST"])])


def with_flask(count, _urls):
    api = flask.Flask("shop")
    api.route("/count", methods=["GET", "POST"])(lambda: asyncio.run(count(flask.request.args["stock"])))
    return api


def with_django(count, urls):
    async def handler(request):
        return JsonResponse(await count(request.GET["stock"]))

    urls.urlpatterns = [path("count", handler)]
    return ASGIHandler()


def with_django_wsgi(count, urls):
    urls.urlpatterns = [path("count", lambda request: JsonResponse(asyncio.run(count(request.GET["stock"]))))]
    return WSGIHandler()


def with_litestar(count, _urls):
    @litestar.route("/count", http_method=["GET", "POST"])
    async def handler(request: litestar.Request) -> dict:
        return await count(request.query_params["stock"])

    return litestar.Litestar([handler], logging_config=None)


FRAMEWORKS = [with_fastapi, with_starlette, with_flask, with_django, with_django_wsgi, with_litestar]


@pytest.fixture
def outage(monkeypatch):
    async def fetch(*_):
        raise synod.Unavailable("no majority")

    monkeypatch.setattr(SqliteViews, "fetch", fetch)


def shop(framework, urls, **options):
    async def count(stock):
        if stock == "bug":
            raise ValueError
        if stock == "nameless":
            await put("")
        return {"count": await view.count(stock=stock)}

    api = framework(count, urls)
    app = synod.Service("shop", api, state=True, session_timeout_ms=20_000, **{"atomic": False} | options)
    view = app.view("/items/{sku}", Item, index=["stock"])

    @app.writes(key="/items/{sku}")
    async def put(sku: str):
        synod.state(Item).stock = 5

    return api, app, put


@pytest.mark.parametrize("framework", FRAMEWORKS)
async def test_a_bad_query_gets_400(framework, urls):
    _, app, put = shop(framework, urls)
    async with serving(app, raise_app_exceptions=False) as client:
        await put("a")
        assert (await client.get("/count?stock=5")).json() == {"count": 1}
        response = await client.get("/count?stock=five")
        assert response.status_code == 400
        assert "the value of stock" in response.json()["detail"]
        assert (await client.get("/count?stock=bug")).status_code == 500


@pytest.mark.parametrize(("atomic", "write_status"), [(True, 404), (False, 500)])
@pytest.mark.parametrize("framework", FRAMEWORKS)
async def test_an_empty_key_argument_gets_404_if_nothing_can_have_been_applied(framework, atomic, write_status, urls):
    _, app, _ = shop(framework, urls, atomic=atomic)
    async with serving(app, raise_app_exceptions=False) as client:
        read, write = await client.get("/count?stock=nameless"), await client.post("/count?stock=nameless")
    assert (read.status_code, write.status_code) == (404, write_status)
    assert "put was not called: its argument `sku`" in read.json()["detail"]


@pytest.mark.parametrize("framework", [with_fastapi, with_flask])
async def test_an_error_handler_of_the_application_comes_first(framework, urls):
    api, app, _ = shop(framework, urls)
    if framework is with_flask:
        api.register_error_handler(ValueError, lambda _: ("", 422))
    else:
        api.add_exception_handler(ValueError, lambda *_: JSONResponse("", 422))
    async with serving(app) as client:
        assert (await client.get("/count?stock=five")).status_code == 422


@pytest.mark.parametrize("framework", FRAMEWORKS)
async def test_an_outage_gets_503_in_a_read_and_invites_no_retry_of_a_write(framework, urls, outage):
    _, app, _ = shop(framework, urls)
    async with serving(app, raise_app_exceptions=False) as client:
        read, write = await client.get("/count?stock=5"), await client.post("/count?stock=5")
    assert (read.status_code, read.headers["retry-after"], read.json()["detail"]) == (503, "1", "no majority")
    assert (write.status_code, {"retry-after", "synod-applied"} & set(write.headers)) == (500, set())


@pytest.mark.parametrize("handler", [synod.Unavailable, 500, "middleware"])
@pytest.mark.parametrize("framework", [with_fastapi, with_flask])
async def test_the_application_handles_an_outage_first(framework, handler, urls, outage):
    api, app, _ = shop(framework, urls)

    async def catching(request, call_next):
        try:
            return await call_next(request)
        except synod.Unavailable:
            return JSONResponse("", 418)

    if framework is with_flask:
        api.register_error_handler(Exception if handler == "middleware" else handler, lambda _: ("", 418))
    elif handler == "middleware":
        api.middleware("http")(catching)
    else:
        api.add_exception_handler(handler, lambda *_: JSONResponse("", 418))
    async with serving(app, raise_app_exceptions=False) as client:
        assert (await client.get("/count?stock=5")).status_code == 418


async def test_other_reads_of_state_get_503_without_a_view_and_the_server_logs_no_traceback(caplog):
    api = fastapi.FastAPI()
    app = synod.Service("shop", api, key="/items/{sku}", state=True)

    @api.get("/report")
    async def report():
        raise synod.Unavailable("as `state_of`, `states` and `watch` do")

    async with serving(app, raise_app_exceptions=False) as client:
        assert (await client.get("/report")).status_code == 503
    async with serving(app) as client:
        with pytest.raises(synod.Unavailable) as raised:
            await client.get("/report")
    logging.getLogger("uvicorn.error").error("Exception in ASGI application", exc_info=raised.value)
    assert "Exception in ASGI" not in caplog.text


def test_a_framework_without_the_patched_method_gets_a_warning_and_still_serves(monkeypatch, caplog):
    monkeypatch.delattr("django.core.handlers.base.BaseHandler.process_exception_by_middleware")
    api = fastapi.FastAPI()

    @api.get("/items/{sku}")
    async def show(sku: str):
        return {"sku": sku, **synod.state()}

    with TestClient(synod.Service("shop", api, key="/items/{sku}", state=True)) as client:
        assert client.get("/items/tea").json() == {"sku": "tea"}
    assert "BaseHandler.process_exception_by_middleware, which django" in caplog.text
