"""In every framework, a view never runs without its key, and its `sys.exit` fails only its request."""

# ruff: noqa: F401 -- imported fixtures

import asyncio
import contextlib
import sys

import django.http
import django.urls
import fastapi
import flask
import httpx2
import litestar
import pytest
from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.wsgi import WSGIHandler
from starlette.applications import Starlette
from starlette.background import BackgroundTask
from starlette.responses import Response, StreamingResponse
from starlette.routing import Mount, Route
from werkzeug.middleware.dispatcher import DispatcherMiddleware
from werkzeug.middleware.proxy_fix import ProxyFix

import synod
from framework.django_urls import urls
from framework.service_kinds import WithAtomicKeys, WithKeys, WithTables, both_kinds
from synod.framework.http.asgi import is_wsgi


@pytest.fixture
async def serve(local_hosts, unique):
    async with contextlib.AsyncExitStack() as stack:

        async def start(app, **options):
            service = synod.Service(unique, app, cell=local_hosts, **{"key": "/items/{sku}", **options})
            transport = httpx2.ASGITransport(await stack.enter_async_context(service), raise_app_exceptions=False)
            return await stack.enter_async_context(httpx2.AsyncClient(transport=transport, base_url="http://localhost"))

        yield start


@pytest.fixture(params=["flask", "fastapi", "starlette", "litestar", "django_wsgi", "django_asgi"])
def build(request):
    """Return a function that makes an application whose `PUT /items/{sku}` calls `work`."""

    def make(work, mark=lambda view: view):
        @mark
        def view() -> str:
            return work() or ""

        if request.param == "flask":
            api = flask.Flask(__name__)
            api.put("/items/<sku>")(mark(lambda sku: view()))
        elif request.param == "fastapi":
            api, router = fastapi.FastAPI(), fastapi.APIRouter()
            router.put("/{sku}")(view)
            api.include_router(router, prefix="/items")
        elif request.param == "starlette":
            route = Route("/{sku}", mark(lambda _: Response(work())), methods=["PUT"])
            api = Starlette(routes=[Mount("/items", routes=[route])])
        elif request.param == "litestar":
            api = litestar.Litestar([litestar.put("/items/{sku:str}", sync_to_thread=True)(view)], logging_config=None)
        else:
            pattern = django.urls.path("items/<sku>", mark(lambda _, sku: django.http.HttpResponse(work())))
            request.getfixturevalue("urls").urlpatterns = [pattern]
            api = WSGIHandler() if request.param == "django_wsgi" else ASGIHandler()
        return api

    return make


def rewriting(app, *, is_readable=True):
    """Return middleware that removes a prefix, lowercases the path, and overrides the method."""

    def wsgi(environ, start_response):
        path = environ["PATH_INFO"].removeprefix("/shop").lower()
        return app({**environ, "SCRIPT_NAME": "/shop", "PATH_INFO": path, "REQUEST_METHOD": "PUT"}, start_response)

    async def asgi(scope, receive, send):
        if scope["type"] == "http":
            scope = {**scope, "path": scope["path"].removeprefix("/shop").lower(), "method": "PUT"}
        await app(scope, receive, send)

    middleware = wsgi if is_wsgi(app) else asgi
    middleware.app = app if is_readable else None
    return middleware


@pytest.mark.parametrize("how", ["marked", "covered", "atomic"])
async def test_middleware_cannot_lead_to_a_view_without_its_key(build, serve, how):
    ran = []
    marks, options = ([synod.writes()], {"key": ()}) if how == "marked" else ([], {})
    api = build(lambda: ran.append(True), *marks)
    client = await serve(rewriting(api), state=how == "atomic", atomic=how == "atomic", **options)
    for method, path in [("PUT", "/shop/items/a"), ("GET", "/items/a"), ("PUT", "/items/A")]:
        assert ((await client.request(method, path)).status_code, ran) == (500, [])
    assert (await client.request("PUT" if how == "marked" else "POST", "/items/a")).status_code == 200


async def test_a_view_whose_route_cannot_be_read_is_guarded_too(build, serve):
    client = await serve(rewriting(build(str), is_readable=False))
    assert [(await client.put(path)).status_code for path in ("/shop/items/a", "/items/a")] == [500, 200]


@pytest.mark.parametrize("key", [None, "/items/{sku}"])
async def test_a_key_for_the_path_that_clients_send_is_accepted(build, serve, key):
    api = build(lambda: synod.current_run().key, synod.writes())
    client = await serve(rewriting(api), key=(), keys={"/shop/items/{sku}": synod.Keyed(key)})
    assert (await client.put("/shop/items/a")).text.strip('"') == ("/items/a" if key else "/shop/items/a")


async def test_mounts_proxies_and_unit_tests_are_not_refused(serve):
    api = flask.Flask(__name__)
    view = api.put("/items/<int:sku>/")(synod.writes()(lambda sku: "sold"))
    client = await serve(DispatcherMiddleware(flask.Flask("other"), {"/eu": ProxyFix(api, x_prefix=1)}), key=())
    for headers in ({}, {"X-Forwarded-Prefix": "/shop"}):
        assert (await client.put("/eu/items/07/", headers=headers)).text == "sold"
    assert view(7) == api.test_client().put("/items/7/").text == "sold"


async def test_a_mount_that_cannot_be_read_does_not_need_the_key_of_a_similar_path(serve):
    route = Route("/items/{sku}", lambda _: Response(), methods=["PUT"])
    client = await serve(rewriting(Starlette(routes=[Mount("/drafts", routes=[route])]), is_readable=False))
    assert (await client.put("/drafts/items/a")).status_code == 200


def until_exit(coroutine):
    """Run a test in a loop of its own, so that an exit that escapes is an ordinary failure."""
    try:
        return asyncio.run(coroutine)
    except SystemExit:
        pytest.fail("SystemExit stopped the event loop")


async def put_then_read(items, path):
    service = items.service
    transport = httpx2.ASGITransport(service, raise_app_exceptions=False)
    async with service, httpx2.AsyncClient(transport=transport, base_url="http://localhost") as client:
        return [(await client.put(path)).status_code for _ in range(2)], await items.stored()


@pytest.mark.parametrize(
    ("kind", "options"),
    [(WithKeys, {}), (WithAtomicKeys, {"pipelined": True}), (WithTables, {})],
    ids=["keys", "pipelined", "tables"],
)
def test_an_exit_in_a_view_saves_nothing_and_frees_the_key(kind, build, local_hosts, unique, options):
    def work():
        items.bump_blocking()
        sys.exit(0)

    items = kind(build(work), unique, cell=local_hosts, **options)
    assert until_exit(put_then_read(items, "/items/a")) == ([500, 500], {})


@pytest.mark.parametrize("path", ["/items/a", "/unkeyed"])
@pytest.mark.parametrize("place", ["handler", "task", "stream", "background"])
@both_kinds
def test_an_exit_in_any_task_of_a_request_keeps_the_event_loop_running(kind, local_hosts, unique, path, place):
    api, exits = fastapi.FastAPI(), []
    api.middleware("http")(lambda request, call_next: call_next(request))

    async def leave():
        exits.append(place)
        sys.exit(3)

    async def parts():
        yield "first"
        await leave()

    @api.put(path)
    async def view():
        if place in ("handler", "task"):
            await (leave() if place == "handler" else asyncio.gather(leave()))
        return StreamingResponse(parts()) if place == "stream" else Response(background=BackgroundTask(leave))

    items = kind(api, unique, cell=local_hosts)
    statuses, _ = until_exit(put_then_read(items, path))
    assert (statuses, exits) == ([500 if place in ("handler", "task") else 200] * 2, [place] * 2)
