"""A background task runs once, after its write is saved, and never for a write that is not, behind any middleware."""

import contextlib
from contextvars import ContextVar
from dataclasses import dataclass

import fastapi
import flask
import httpx
import litestar
import pytest
from litestar.background_tasks import BackgroundTask as LitestarTask
from starlette.background import BackgroundTask
from starlette.middleware.base import BaseHTTPMiddleware

import synod


@dataclass
class Seat:
    id: int
    price: int = 0


def collecting(app, status=None):
    async def middleware(scope, receive, send):
        if scope["type"] != "http":
            return await app(scope, receive, send)
        messages = []

        async def collect(message):
            messages.append(message)

        await app(scope, receive, collect)
        messages[0]["status"] = status or messages[0]["status"]
        for message in messages:
            await send(message)
        return None

    return middleware


def forgiving(app):
    async def middleware(scope, receive, send):
        async def try_to_send(message):
            with contextlib.suppress(Exception):
                await send(message)

        await app(scope, receive, try_to_send)

    return middleware


def dispatching(app):
    return BaseHTTPMiddleware(app, lambda request, call_next: call_next(request))


MIDDLEWARE = {
    "none": lambda app: app,
    "collecting": collecting,
    "forgiving": forgiving,
    "dispatching": dispatching,
    "both": lambda app: collecting(dispatching(app)),
}


class Theater:
    """Its route adds a seat with `price`, and its task notes that it has run."""

    def __init__(self, framework, middleware):
        self.ran, self.price = [], 5
        self.app = synod.Service("theater", getattr(self, framework)(middleware))
        self.seats = self.app.table("/seats/{id}", Seat)

    async def book(self):
        (await self.seats.add(Seat(1))).price = self.price

    async def mail(self, *_):
        self.ran.append(await self.seats.get(1))

    def fastapi(self, middleware):
        api = fastapi.FastAPI()
        api.add_middleware(middleware)

        @api.post("/")
        async def book(tasks: fastapi.BackgroundTasks):
            await self.book()
            tasks.add_task(self.mail)

        return api

    def litestar(self, middleware):
        @litestar.post("/", status_code=200)
        async def book() -> litestar.Response[None]:
            await self.book()
            return litestar.Response(None, background=LitestarTask(self.mail))

        return litestar.Litestar([book], middleware=[middleware], logging_config=None)

    def hook(self, middleware):
        @litestar.post("/", status_code=200, after_response=self.mail)
        async def book() -> None:
            await self.book()

        return litestar.Litestar([book], middleware=[middleware], logging_config=None)

    def flask(self, middleware):
        api = flask.Flask("theater")

        @api.post("/")
        def book():
            self.seats.blocking.add(Seat(1)).price = self.price
            response = flask.Response("booked")
            response.call_on_close(lambda: self.ran.append(self.seats.blocking.get(1)))
            return response

        def buffering(environ, start_response, inner=api.wsgi_app):
            with contextlib.closing(inner(environ, start_response)) as body:
                return [*body]

        if middleware is collecting:
            api.wsgi_app = buffering
        return api

    async def post(self):
        transport = httpx.ASGITransport(self.app, raise_app_exceptions=False)
        async with httpx.AsyncClient(transport=transport, base_url="http://theater") as client:
            return (await client.post("/")).status_code


@pytest.mark.parametrize(
    ("framework", "middleware"),
    [
        *(("fastapi", name) for name in MIDDLEWARE),
        *((framework, name) for framework in ("litestar", "hook") for name in ("none", "collecting", "forgiving")),
        ("flask", "none"),
        ("flask", "collecting"),
    ],
)
async def test_a_task_runs_only_for_the_attempt_that_is_saved(synod_cell, framework, middleware):
    theater = Theater(framework, MIDDLEWARE[middleware])
    async with theater.app:
        theater.price = object()  # the commit refuses it
        assert (await theater.post(), theater.ran) == (500, [])
        theater.price = 5
        synod_cell.restart_transactions()
        assert (await theater.post(), theater.ran) == (200, [Seat(1, 5)])


@pytest.mark.parametrize("framework", ["fastapi", "litestar"])
async def test_no_task_runs_if_middleware_turns_a_success_into_an_error(synod_cell, framework):
    theater = Theater(framework, lambda app: collecting(app, status=403))
    theater.mail = lambda: theater.ran.append("mail")
    async with theater.app:
        assert (await theater.post(), theater.ran, await theater.seats.count()) == (403, [], 0)


@pytest.mark.parametrize("middleware", ["collecting", "both"])
async def test_a_postponed_task_keeps_its_dependencies_and_its_context(synod_cell, middleware):
    api, tenant, events = fastapi.FastAPI(), ContextVar("tenant", default=None), []
    api.add_middleware(MIDDLEWARE[middleware])
    app = synod.Service("theater", api)
    seats = app.table("/seats/{id}", Seat)

    async def mailer():
        with tenant.set("acme"):
            yield
        events.append("closed")

    @api.post("/", dependencies=[fastapi.Depends(mailer)])
    async def book(tasks: fastapi.BackgroundTasks):
        await seats.add(Seat(1))
        await BackgroundTask(events.append, "awaited by the view")()
        tasks.add_task(lambda: events.append(tenant.get()))

    async with app, httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://theater") as client:
        assert (await client.post("/")).status_code == 200
    assert events == ["awaited by the view", "acme", "closed"]
