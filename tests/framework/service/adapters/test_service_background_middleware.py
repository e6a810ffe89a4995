"""Behind any middleware, the background task of a saved write runs once, with the dependencies that FastAPI has solved."""

import asyncio
import contextlib
from dataclasses import dataclass
from typing import Annotated

import httpx
import pytest
from fastapi import APIRouter, BackgroundTasks, Depends, FastAPI, Response
from fastapi.middleware.cors import CORSMiddleware
from fastapi.responses import StreamingResponse
from starlette.applications import Starlette
from starlette.background import BackgroundTask
from starlette.middleware.base import BaseHTTPMiddleware
from starlette.routing import Route

import synod


@dataclass
class Order:
    id: int
    count: int = 0


async def read(response):
    return b"".join([part async for part in response.body_iterator])


def same(app):
    return BaseHTTPMiddleware(app, lambda request, call_next: call_next(request))


def renewing(app, background=None):
    async def dispatch(request, call_next):
        response = await call_next(request)
        return Response(await read(response), response.status_code, dict(response.headers), background=background)

    return BaseHTTPMiddleware(app, dispatch)


def streaming(app):
    async def dispatch(request, call_next):
        response = await call_next(request)
        return StreamingResponse(response.body_iterator, response.status_code)

    return BaseHTTPMiddleware(app, dispatch)


def http_only(serve):
    """Make middleware of a function that takes the application and a request."""

    def middleware(app):
        async def outer(scope, receive, send):
            await (serve(app, scope, receive, send) if scope["type"] == "http" else app(scope, receive, send))

        return outer

    return middleware


@http_only
async def holding(app, scope, receive, send):
    messages = []

    async def keep(message):
        messages.append(message)

    await app(scope, receive, keep)
    for message in messages:
        await send(message)


@http_only
async def rewriting(app, scope, receive, send):
    async def rewrite(message):
        if message["type"] == "http.response.body" and not message.get("more_body"):
            await Response("rewritten")(scope, receive, send)

    await app(scope, receive, rewrite)


@http_only
async def raising_afterwards(app, scope, receive, send):
    await holding(app)(scope, receive, send)
    raise RuntimeError("the access log is full")


MIDDLEWARE = {
    "same": [same],
    "renewing": [renewing],
    "streaming": [streaming],
    "holding": [holding],
    "rewriting": [rewriting],
    "raising": [raising_afterwards],
    "renewing-twice": [renewing, renewing],
    "renewing-in-holding": [renewing, holding],
    "holding-in-renewing": [holding, renewing],
    "rewriting-in-streaming": [rewriting, streaming],
}


class Shop:
    """A service whose task notes the state of a connection that a dependency has opened."""

    def __init__(self, api, *middleware, storage="table"):
        self.seen, self.storage = [], storage
        for layer in middleware:
            api.add_middleware(layer)
        if storage == "table":
            self.app = synod.Service("shop", api)
            self.orders = self.app.table("/orders/{id}", Order)
        else:
            self.app = synod.Service("shop", api, key="/orders/{number}", state=True, pipelined=storage == "pipelined")

    async def change(self):
        if self.storage == "table":
            (await self.orders.get(1) or await self.orders.add(Order(1))).count += 1
        else:
            synod.state()["count"] = synod.state().get("count", 0) + 1

    async def order(self, number: int):
        await self.change()

    async def mail(self, connection):
        self.seen.append(connection[0])

    def notifier(self):
        async def notify(tasks: BackgroundTasks, connection: Connection):
            tasks.add_task(self.mail, connection)

        return notify

    @contextlib.asynccontextmanager
    async def client(self):
        transport = httpx.ASGITransport(self.app, raise_app_exceptions=False)
        async with self.app, httpx.AsyncClient(transport=transport, base_url="http://shop") as client:
            yield client

    async def post(self, path="/orders/1"):
        async with self.client() as client:
            return (await client.post(path)).status_code


async def connect():
    connection = ["open"]
    try:
        yield connection
    finally:
        connection[0] = "closed"


Connection = Annotated[list, Depends(connect)]


@pytest.mark.parametrize("storage", ["table", "state"])
@pytest.mark.parametrize("middleware", MIDDLEWARE)
async def test_the_task_of_a_saved_write_runs_once(synod_cell, middleware, storage):
    shop = Shop(api := FastAPI(), *MIDDLEWARE[middleware], storage=storage)
    api.post("/orders/{number}", dependencies=[Depends(shop.notifier())])(shop.order)
    synod_cell.restart_transactions()
    async with shop.client() as client:
        for count in (1, 2, 3):
            assert ((await client.post("/orders/1")).status_code, shop.seen) == (200, ["open"] * count)


@pytest.mark.parametrize("middleware", MIDDLEWARE)
async def test_writes_that_share_a_commit_each_run_their_task(synod_cell, middleware):
    shop = Shop(api := FastAPI(), *MIDDLEWARE[middleware], storage="pipelined")
    api.post("/orders/{number}", dependencies=[Depends(shop.notifier())])(shop.order)
    async with shop.client() as client:
        responses = await asyncio.gather(*(client.post("/orders/1") for _ in range(10)))
    assert ([response.status_code for response in responses], shop.seen) == ([200] * 10, ["open"] * 10)


@pytest.mark.parametrize("middleware", MIDDLEWARE)
async def test_the_task_of_a_response_of_starlette_runs_once(synod_cell, middleware):
    async def order(request):
        await shop.change()
        return Response(background=BackgroundTask(shop.mail, ["sent"]))

    shop = Shop(Starlette(routes=[Route("/orders/{number}", order, methods=["POST"])]), *MIDDLEWARE[middleware])
    assert (await shop.post(), shop.seen) == (200, ["sent"])


@pytest.mark.parametrize("outer", [same, renewing, holding])
async def test_the_task_of_middleware_runs_beside_that_of_a_mounted_view(synod_cell, outer):
    api, inner = FastAPI(), FastAPI()
    shop = Shop(api, lambda app: renewing(app, BackgroundTask(shop.mail, ["logged"])), outer)

    @inner.post("/orders/{number}", dependencies=[Depends(shop.notifier())])
    def order(number: int):
        shop.orders.blocking.add(Order(number))

    api.mount("/v1", inner)
    synod_cell.restart_transactions()
    assert (await shop.post("/v1/orders/1"), sorted(shop.seen)) == (200, ["logged", "open"])


@pytest.mark.parametrize("middleware", MIDDLEWARE)
async def test_a_change_after_a_yield_is_saved_behind_middleware(synod_cell, middleware):
    async def count_afterwards():
        yield
        await shop.change()

    shop = Shop(api := FastAPI(), *MIDDLEWARE[middleware])
    api.post("/orders/{number}", dependencies=[Depends(count_afterwards)])(shop.order)
    async with shop.client() as client:
        assert ((await client.post("/orders/1")).status_code, await shop.orders.get(1)) == (200, Order(1, 2))


@pytest.mark.parametrize("status", [202, 504])
@pytest.mark.parametrize(
    ("storage", "moment"), [("table", "early"), ("state", "early"), ("state", "late"), ("table", "never")]
)
async def test_a_view_that_middleware_overtakes_runs_its_task_only_if_it_has_lost_nothing(
    synod_cell, storage, moment, status
):
    is_slow, is_answered = asyncio.Event(), asyncio.Event()

    @http_only
    async def impatient(app, scope, receive, send):
        view = asyncio.create_task(app(scope, receive, lambda message: asyncio.sleep(0)))
        await is_slow.wait()
        await Response(status_code=status)(scope, receive, send)
        is_answered.set()
        await view

    shop = Shop(api := FastAPI(), impatient, storage=storage)

    @api.post("/orders/{number}", dependencies=[Depends(shop.notifier())])
    async def order(number: int):
        state = None if storage == "table" else synod.state()
        if moment == "early":
            await shop.change()
        is_slow.set()
        await is_answered.wait()
        if moment == "late":
            state["count"] = 1

    assert (await shop.post(), shop.seen) == (status, ["open"] if moment == "never" else [])


@pytest.mark.parametrize("moment", ["view", "stream"])
@pytest.mark.parametrize("middleware", [[], [streaming]], ids=["none", "streaming"])
async def test_a_client_that_leaves_a_stream_does_not_cost_a_saved_write_its_task(synod_cell, middleware, moment):
    shop, has_left = Shop(api := FastAPI(), *middleware), asyncio.Event()

    async def endless():
        yield b"first"
        await asyncio.Event().wait()

    @api.post("/orders/{number}", dependencies=[Depends(shop.notifier())])
    async def order(number: int):
        await shop.change()
        return StreamingResponse(leaving() if moment == "view" else endless())

    async def leaving():
        asyncio.get_running_loop().call_soon(has_left.set)
        async for part in endless():
            yield part

    messages = [{"type": "http.request", "body": b""}]

    async def receive():
        if messages:
            return messages.pop()
        await has_left.wait()
        return {"type": "http.disconnect"}

    async def send(message):
        has_left.set()

    async with shop.app:
        scope = {"type": "http", "method": "POST", "path": "/orders/1", "query_string": b"", "headers": []}
        await shop.app(scope, receive, send)
        assert (shop.seen, await shop.orders.count()) == (["open"], 1)


@pytest.mark.parametrize("is_mounted", [False, True])
@pytest.mark.parametrize("place", ["application", "outer", "inner", "router", "route", "override", "function"])
async def test_a_task_finds_its_dependency_open_wherever_that_is_declared(synod_cell, place, is_mounted):
    shop = Shop(root := FastAPI(), holding)
    notify = shop.notifier()

    async def nothing():
        pass

    async def through(_: Annotated[None, Depends(nothing)]):
        pass

    async def until_the_view_returns(_: Annotated[None, Depends(notify)]):
        yield

    def at(name):
        return [Depends(notify)] if place == name else []

    api = FastAPI(dependencies=at("application"))
    outer, inner = APIRouter(), APIRouter(dependencies=at("router"))
    inner.post("/orders/{number}", dependencies=[*at("route"), Depends(through)])(shop.order)
    outer.include_router(inner, dependencies=at("inner"))
    scoped = [Depends(until_the_view_returns, scope="function")] if place == "function" else []
    api.include_router(outer, prefix="/plain")
    api.include_router(outer, prefix="/v1", dependencies=at("outer") + scoped)
    if place == "override":
        (api if is_mounted else root).dependency_overrides[nothing] = notify
    if is_mounted:
        root.mount("/shop", api)
    else:
        root.include_router(api.router, prefix="/shop")
    assert (await shop.post("/shop/v1/orders/1"), shop.seen) == (200, ["open"])


@pytest.mark.parametrize("inner", [[], [CORSMiddleware]], ids=["alone", "cors"])
@pytest.mark.parametrize("is_renewed", [False, True])
async def test_the_task_of_a_views_own_response_finds_its_dependency_open(synod_cell, inner, is_renewed):
    shop = Shop(api := FastAPI(), *inner)

    @api.middleware("http")
    async def log(request, call_next):
        response = await call_next(request)
        return Response(await read(response)) if is_renewed else response

    @api.post("/orders/{number}")
    async def order(number: int, connection: Connection):
        await shop.change()
        return Response(background=BackgroundTask(shop.mail, connection))

    synod_cell.restart_transactions()
    assert (await shop.post(), shop.seen) == (200, ["open"])


@pytest.mark.parametrize("has_outer", [False, True])
async def test_a_view_without_tasks_runs_in_the_asyncio_task_of_its_middleware(synod_cell, has_outer):
    """SQLAlchemy's `async_scoped_session` can give each asyncio task its own session."""
    tasks, router = set(), APIRouter()

    @http_only
    async def noting(app, scope, receive, send):
        tasks.add(asyncio.current_task())
        await app(scope, receive, send)

    @router.post("/orders/{number}")
    async def order(number: int, connection: Connection):
        tasks.add(asyncio.current_task())

    shop = Shop(api := FastAPI(), noting)
    if has_outer:
        api.middleware("http")(lambda request, call_next: call_next(request))
    api.include_router(router, prefix="/notifying", dependencies=[Depends(shop.notifier())])
    api.include_router(router)
    assert (await shop.post(), len(tasks)) == (200, 1)
