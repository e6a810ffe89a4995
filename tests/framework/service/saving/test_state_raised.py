"""If a view has raised, nothing is saved, whatever an exception handler or middleware then responds."""

import asyncio
import contextlib
import importlib.util

import flask
import httpx2
import pytest
from django.conf import settings
from django.core.handlers.asgi import ASGIHandler
from django.urls import path
from fastapi import BackgroundTasks, Depends, FastAPI, HTTPException
from fastapi.responses import PlainTextResponse, RedirectResponse, StreamingResponse
from pydantic import BaseModel
from starlette.background import BackgroundTask

import synod
from framework.service.keys.state.pipeline_world import Shop, outcomes
from framework.service.keys.transactions.transactions_apps import urls  # noqa: F401 -- a fixture
from framework.service.saving import raising_apps as apps
from framework.service.saving.raising_apps import HIDDEN, Closed, Site
from framework.service_kinds import WithTables, all_kinds, atomic_kinds, both_kinds
from framework.state.state_world import once, problem, serving, shop

pytestmark = pytest.mark.usefixtures("synod_cell")

APPS = [pytest.param(make, way, id=f"{make.__name__[3:]}-{way}") for make, ways in apps.WAYS.items() for way in ways]
WARNING = "so its changes were discarded"


class Bank:
    """A service with the function `credit`, which changes its item and then raises `self.error`, if there is one."""

    def __init__(self, kind, api):
        shop, self.error = kind(api), None
        self.service, self.values = shop.service, shop.values
        self.bump, self.bump_blocking, self.function = shop.bump, shop.bump_blocking, shop.function

        @shop.function
        async def credit(sku: str):
            await shop.bump(sku)
            if self.error is not None:
                raise self.error

        self.credit = credit

    def serving(self):
        return serving(self.service, raise_app_exceptions=False)


def hiding_api(respond=apps.hide):
    return FastAPI(exception_handlers=dict.fromkeys([Closed, HTTPException, synod.SynodError], respond))


@pytest.mark.parametrize(("make", "way"), APPS)
@all_kinds
async def test_a_view_that_raises_saves_nothing(kind, make, way, urls, caplog):  # noqa: F811
    site = Site(urls)
    api, routes = make(site, way)
    bank = Bank(kind, api)

    async def plan():
        await bank.bump(sku), bank.credit.send("sent")
        if kind.is_atomic:
            await bank.credit("joined")
        if error is not None:
            raise error

    site.plan = plan
    async with bank.serving() as client:
        for route in routes:
            for sku, error in zip("ab", [Closed(), site.http_error(402) if site.http_error else Closed()], strict=True):
                response = await client.post(f"/items/{sku}/{route}")
                assert (response.status_code, response.text) == (200, HIDDEN), (route, error)
            assert await bank.values(["a", "b", "sent", "joined"]) == [0, 0, 0, 0], route
        assert caplog.text.count(WARNING) == len(routes), "once for each route"
        sku, error, count = "a", None, len(routes)
        for route in routes:
            assert (await client.post(f"/items/a/{route}")).text != HIDDEN
        assert await bank.values(["a", "sent", "joined"]) == [count, count, count * kind.is_atomic]


@pytest.mark.parametrize(("make", "way"), [app for app in APPS if not app.id.startswith("django")])
@atomic_kinds
async def test_a_raised_redirect_saves_unless_it_comes_out_of_a_function(kind, make, way, caplog):
    site = Site()
    api, routes = make(site, way)
    bank = Bank(kind, api)

    async def redirect():
        await bank.bump(sku)
        with contextlib.suppress(Exception):
            await bank.credit("c")
        raise site.http_error(303)

    async def pay():
        await bank.bump(sku), await bank.credit("c")

    async with bank.serving() as client:
        for sku, site.plan in [("a", redirect), ("b", pay)]:
            assert WARNING not in caplog.text
            for route in routes:
                bank.error = site.http_error(303)
                assert (await client.post(f"/items/{sku}/{route}")).status_code < 400, route
        assert await bank.values("abc") == [len(routes), 0, 0]


@pytest.mark.parametrize("route", ["async", "blocking"])
@pytest.mark.parametrize("atomic", [False, True])
async def test_a_redirect_out_of_a_transaction_function_saves_no_half_of_a_transfer(atomic, route, caplog):
    class Entry(BaseModel):
        name: str

    api = FastAPI()
    service = synod.Service("bank", api, state=True, atomic=atomic)
    entries = service.table("/entries/{name}", Entry)

    @service.transaction
    async def credit():
        await entries.add(Entry(name="credit"))
        raise HTTPException(303, headers={"Location": "/verify"})

    @service.transaction
    def credit_blocking():
        entries.blocking.add(Entry(name="credit"))
        raise HTTPException(303, headers={"Location": "/verify"})

    @api.post("/async")
    async def transfer():
        await entries.add(Entry(name="debit"))
        await credit()

    @api.post("/blocking")
    def transfer_blocking():
        entries.blocking.add(Entry(name="debit"))
        credit_blocking()

    async with serving(service) as client:
        assert (await client.post(f"/{route}")).status_code == 303
        assert await entries.find() == []
    assert WARNING in caplog.text


async def test_a_pipelined_write_that_raises_leaves_its_neighbors_alone(monkeypatch):
    world = Shop(monkeypatch)
    world.api.add_exception_handler(Closed, apps.hide)

    @world.api.post("/items/{sku}/go")
    async def go():
        synod.state()["stock"] += 100
        raise Closed

    async with world.running():
        await world.hold(world.post(), world.post("/go"), world.post())
        assert (outcomes(await world.release(None)), await world.stock()) == ([200] * 3, 2)


@pytest.mark.parametrize(
    ("error", "is_final"),
    [
        (Closed(), True),
        (HTTPException(402), True),
        (HTTPException(401), False),
        (HTTPException(503), False),
        (synod.NotApplied("busy"), False),
    ],
    ids=repr,
)
@all_kinds
async def test_a_retry_gets_a_hidden_rejection_again_and_runs_after_a_passing_error(kind, error, is_final, synod_cell):
    api, errors = hiding_api(lambda *_: RedirectResponse("/sorry", 303)), [error]
    bank = Bank(kind, api)

    @api.post("/items/{sku}")
    async def pay():
        await bank.bump()
        if errors:
            raise errors.pop()

    async with bank.serving() as client:
        statuses = [(await client.post("/items/a", headers=once())).status_code for _ in range(3)]
        assert (statuses, await bank.values("a")) == (([303] * 3, [0]) if is_final else ([303, 200, 200], [1]))


@pytest.mark.parametrize(
    "respond",
    [
        lambda *_: PlainTextResponse("x" * 5000),
        lambda *_: PlainTextResponse("", headers={"x-trace": "x" * 20_000}),
        lambda *_: StreamingResponse(iter("error")),
    ],
    ids=["body", "header", "stream"],
)
@both_kinds
async def test_a_retry_is_not_told_that_a_discarded_write_was_applied(kind, respond):
    api, errors = hiding_api(respond), [Closed()]
    bank = Bank(kind, api)

    @api.post("/items/{sku}")
    async def pay():
        await bank.bump()
        if errors:
            raise errors.pop()

    async with bank.serving() as client:
        assert (await client.post("/items/a", headers=once())).status_code == 200
        assert problem(await client.post("/items/a", headers=once())) == (409, "no")
        assert await bank.values("a") == [0]


@both_kinds
async def test_only_an_explicit_save_keeps_the_changes_of_a_view_or_its_exception_handler(kind):
    async def count_failure(request, error):
        await bank.bump(count=10)
        return apps.hide()

    api = hiding_api(count_failure)
    bank = Bank(kind, api)

    @api.post("/items/{sku}")
    async def pay():
        await bank.bump(), await synod.current_run().save(), await bank.bump()
        raise Closed

    async with bank.serving() as client:
        assert [(await client.post("/items/a", headers=once())).text for _ in range(2)] == [HIDDEN] * 2
        assert await bank.values("a") == [1]


@both_kinds
async def test_a_dependency_cannot_turn_a_failure_into_a_redirect_that_saves(kind):
    api = FastAPI()
    bank = Bank(kind, api)

    async def to_error_page():
        try:
            yield
        except Closed:
            raise HTTPException(303) from None

    @api.post("/items/{sku}", dependencies=[Depends(to_error_page)])
    async def pay():
        await bank.bump()
        raise Closed

    async with bank.serving() as client:
        assert ((await client.post("/items/a")).status_code, await bank.values("a")) == (303, [0])


@both_kinds
async def test_a_result_that_flask_cannot_send_saves_nothing(kind):
    api = flask.Flask(__name__)
    api.register_error_handler(500, lambda _: HIDDEN)
    api.post("/items/<sku>")(lambda sku: {bank.bump_blocking()})
    async with (bank := Bank(kind, api)).serving() as client:
        assert ((await client.post("/items/a")).text, await bank.values("a")) == (HIDDEN, [0])


@both_kinds
async def test_a_view_that_middleware_cancels_saves_nothing(kind):
    api, limits = FastAPI(), []

    @api.post("/items/{sku}")
    async def pay():
        await bank.bump(), limits[0].reschedule(0)
        await asyncio.Event().wait()

    def with_timeout(app):
        async def middleware(scope, receive, send):
            try:
                async with asyncio.timeout(None) as limit:
                    limits.append(limit)
                    await app(scope, receive, send)
            except TimeoutError:
                await apps.hide()(scope, receive, send)

        return middleware

    api.add_middleware(with_timeout)
    async with (bank := Bank(kind, api)).serving() as client:
        assert ((await client.post("/items/a")).text, await bank.values("a")) == (HIDDEN, [0])


@all_kinds
async def test_a_view_that_middleware_overtakes_saves_nothing(kind, caplog):
    """After a timeout around `call_next`, the view is not canceled. It has done only half of its work."""
    api, halfway, answered = FastAPI(), asyncio.Event(), asyncio.Event()

    @api.post("/items/{sku}")
    async def pay():
        await bank.bump(), halfway.set()
        await answered.wait()

    @api.middleware("http")
    async def with_timeout(request, call_next):
        waiting = asyncio.create_task(call_next(request))
        await halfway.wait()
        waiting.cancel()
        return PlainTextResponse("too slow", background=BackgroundTask(finish))

    async def finish():
        answered.set()

    async with (bank := Bank(kind, api)).serving() as client:
        assert ((await client.post("/items/a")).text, await bank.values("a")) == ("too slow", [0])
    assert answered.is_set(), "the task of the middleware's own response must run"
    assert "answered by middleware while its view was running" in caplog.text


@pytest.mark.parametrize("is_stream", [False, True])
@atomic_kinds
async def test_a_large_rejection_is_final_too(kind, is_stream):
    api, statuses = FastAPI(), [200, 402]

    @api.post("/items/{sku}")
    async def pay():
        await bank.bump()
        return (StreamingResponse if is_stream else PlainTextResponse)("x" * 5000, statuses.pop())

    async with (bank := Bank(kind, api)).serving() as client:
        assert (await client.post("/items/a", headers=once())).status_code == 402
        assert problem(await client.post("/items/a", headers=once())) == (402, "no")
        assert await bank.values("a") == [0]


@pytest.mark.parametrize(("changes_first", "saved"), [(False, 1), (True, 0)])
@both_kinds
async def test_middleware_can_repeat_a_view_that_has_changed_nothing(kind, changes_first, saved):
    api, errors = FastAPI(), [Closed()]

    @api.post("/items/{sku}")
    async def pay():
        if changes_first or not errors:
            await bank.bump()
        if errors:
            raise errors.pop()

    def repeating(app):
        async def middleware(scope, receive, send):
            try:
                await app(dict(scope), receive, send)
            except Closed:
                await app(scope, receive, send)

        return middleware

    api.add_middleware(repeating)
    async with (bank := Bank(kind, api)).serving() as client:
        assert ((await client.post("/items/a")).status_code, await bank.values("a")) == (200, [saved])


@both_kinds
async def test_an_error_of_another_application_that_the_view_calls_is_only_a_response(kind):
    api, asgi, wsgi = FastAPI(), FastAPI(), flask.Flask(__name__)
    wsgi.post("/charge")(lambda: flask.abort(403))

    @asgi.post("/charge")
    async def decline():
        raise HTTPException(403)

    @api.post("/items/{sku}")
    async def pay():
        async with httpx2.AsyncClient(transport=httpx2.ASGITransport(asgi)) as provider:
            declined = await provider.post("http://provider/charge")
        return await bank.bump(), declined.status_code, wsgi.test_client().post("/charge").status_code

    bank = Bank(kind, api)

    @bank.function
    async def charge(sku: str):
        return [await bank.bump(sku), wsgi.test_client().post("/charge").status_code]

    async with bank.serving() as client:
        assert ((await client.post("/items/a")).json(), await charge("b")) == ([1, 403, 403], [1, 403])
        assert await bank.values("ab") == [1, 1]


@pytest.mark.parametrize("way", ["route", "asgi", "dispatch"])
@both_kinds
async def test_a_background_task_that_raises_discards_nothing(kind, way):
    """The middleware passes the response on only after the task has raised."""

    def holding(app):
        async def middleware(scope, receive, send):
            messages = []
            with contextlib.suppress(ZeroDivisionError):
                await app(scope, receive, lambda message: asyncio.sleep(0, messages.append(message)))
            for message in messages:
                await send(message)

        return middleware

    api = FastAPI(**apps.STARLETTE_OPTIONS["dispatch"] if way == "dispatch" else {})
    if way == "asgi":
        api.add_middleware(holding)

    @api.post("/items/{sku}")
    async def pay(tasks: BackgroundTasks):
        tasks.add_task(lambda: 1 / 0)
        return await bank.bump()

    async with (bank := Bank(kind, api)).serving() as client:
        assert ((await client.post("/items/a")).text, await bank.values("a")) == ("1", [1])


@pytest.mark.parametrize("has_begun", [False, True])
@both_kinds
async def test_a_stream_that_raises_behind_middleware_is_neither_saved_nor_complete(kind, has_begun):
    api, sent, is_sent = FastAPI(**apps.STARLETTE_OPTIONS["dispatch"]), [], asyncio.Event()

    @api.post("/items/{sku}")
    async def pay():
        async def parts():
            if has_begun:
                yield "first"
                await is_sent.wait()
            if kind.has_tables:  # a stream that has begun cannot change records
                bank.credit.send("a")
            else:
                await bank.bump()
            raise Closed

        await bank.bump()
        return StreamingResponse(parts())

    async def outer(scope, receive, send):
        async def note(message):
            sent.append(message), is_sent.set()

        with contextlib.suppress(Closed):
            await bank.service(scope, receive, note)
        await apps.hide()(scope, receive, send)

    async with serving((bank := Bank(kind, api)).service, outer) as client:
        await client.post("/items/a")
        assert [message.get("more_body") for message in sent] == [None, True] * has_begun
        assert await bank.values("a") == [int(has_begun)]


@pytest.mark.skipif(not all(map(importlib.util.find_spec, ["ninja", "rest_framework"])), reason="make test-latest")
@both_kinds
async def test_django_rest_framework_and_ninja(kind, urls):  # noqa: F811
    settings.REST_FRAMEWORK = {"UNAUTHENTICATED_USER": None, "DEFAULT_AUTHENTICATION_CLASSES": []}
    settings.MIDDLEWARE = [f"{apps.__name__}.HidingResponses"]
    from ninja import NinjaAPI
    from ninja.errors import HttpError
    from rest_framework.decorators import api_view
    from rest_framework.exceptions import APIException
    from rest_framework.settings import api_settings

    api_settings.reload()  # it keeps the settings of an earlier test

    def pay(request, sku: str):
        bank.bump_blocking(sku)
        raise error

    api = NinjaAPI(urls_namespace=f"raised-{kind.__name__}")
    api.post("/items/{sku}/ninja")(pay)
    urls.urlpatterns = [path("items/<sku>/rest", api_view(["POST"])(pay)), path("", api.urls)]
    async with (bank := Bank(kind, ASGIHandler())).serving() as client:
        for sku, status in [("a", 402), ("b", 303)]:
            errors = {"ninja": HttpError(status, "no"), "rest": type("Error", (APIException,), {"status_code": status})}
            for route, error in errors.items():
                response = await client.post(f"/items/{sku}/{route}")
                assert response.status_code == (200 if status == 402 else 303), error
        assert await bank.values("ab") == [0, 2]


class Item(BaseModel):
    n: int = 0


@pytest.mark.parametrize("way", ["state_of", "without_hold", "states", "view", "watch", "shared", "joined", "none"])
async def test_a_rejection_is_final_after_any_read_of_state(way):
    """A payment that was declined does not succeed on its retry. A rejection that has read nothing is not stored."""
    api, statuses = FastAPI(), [200, 402]
    service = shop(api, atomic=True)
    view = service.view("/items/{sku}", Item)

    async def balance(sku: str):
        return synod.state().get("n")

    shared = service.writes(key="/items/{sku}", busy="share", name="shared")(balance)
    joined = service.writes(key="/items/{sku}")(balance)
    reads = {
        "state_of": lambda: service.state_of("/items/a"),
        "without_hold": lambda: service.state_of("/items/b", hold=False),
        "states": lambda: anext(service.states(), None),
        "view": view.count,
        "watch": lambda: anext(service.watch("/items/b")),
        "shared": lambda: shared("b"),
        "joined": lambda: joined("b"),
        "none": lambda: asyncio.sleep(0),
    }

    @api.post("/items/{sku}")
    async def pay():
        await reads[way]()
        return PlainTextResponse("", statuses.pop())

    async with serving(service) as client:
        got = [(await client.post("/items/a", headers=once())).status_code for _ in range(2)]
        assert got == [402, 200 if way == "none" else 402]


@pytest.mark.parametrize("way", ["get", "find", "first", "count", "page", "function", "none"])
async def test_a_rejection_is_final_after_any_read_of_a_table(way):
    api, statuses = FastAPI(), [200, 402]
    shop = WithTables(api)

    @shop.function
    async def balance():
        return await shop.read()

    reads = {"get": shop.read, "function": balance, "none": lambda: asyncio.sleep(0)}

    @api.post("/items/{sku}")
    async def pay():
        await (reads.get(way) or getattr(shop.items, way))()
        return PlainTextResponse("", statuses.pop())

    async with serving(shop.service) as client:
        got = [(await client.post("/items/a", headers=once())).status_code for _ in range(2)]
        assert got == [402, 200 if way == "none" else 402]
