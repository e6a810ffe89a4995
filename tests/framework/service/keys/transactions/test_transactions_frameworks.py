"""Transactions work in each web framework and from each kind of caller, and a restart leaks nothing."""

# ruff: noqa: F401, F811 -- imported fixtures

import asyncio
import contextlib
import gc
import itertools
import logging
import sqlite3
import threading
from collections import Counter
from contextvars import Context
from functools import partial
from types import SimpleNamespace

import flask
import pytest
from django.core import signals
from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.wsgi import WSGIHandler
from django.db import connections
from django.http import HttpResponse
from django.urls import path
from fastapi import FastAPI

import synod
from client.client_systems import PATIENCE_S, shared, unique_root, wait_until
from framework.service.keys.transactions import transactions_apps as apps
from framework.service.keys.transactions.transactions_apps import urls
from framework.service.keys.transactions.transactions_world import bump, running
from framework.state.state_world import once, problem, serving, shop
from releases.processes import Site
from synod.base import hook
from synod.framework.state import Conflict
from synod.framework.state.commit import StoredEntry
from synod.service import CallFailed

pytestmark = pytest.mark.usefixtures("synod_cell")

FRAMEWORKS = ["fastapi", "fastapi_with_middleware", "starlette", "litestar", "flask", "django_asgi", "django_wsgi"]


class Items:
    """An atomic service around an application."""

    def __init__(self, api, wait_s=PATIENCE_S, **options):
        self.service = shop(api, atomic=True, **options)

        @self.service.writes(key="/items/{sku}", wait_s=wait_s)
        async def add(sku: str):
            return bump()

        @self.service.writes(key="/items/{sku}")
        async def do(sku: str):
            await self.plan()

        self.add, self.do = add, do

    async def values(self, keys):
        return [(await self.service.state_of(f"/items/{key}")).get("n", 0) for key in keys]

    async def transfer(self):
        bump()
        return str(await self.add("a"))

    @contextlib.asynccontextmanager
    async def contended(self):
        """Keep the key `a` busy until a transaction restarts."""
        held, restarted = asyncio.Event(), asyncio.Event()
        self.plan = lambda: held.set() or restarted.wait()
        holder = asyncio.create_task(self.do("a"))
        await held.wait()
        with pytest.MonkeyPatch.context() as patch:
            sink = SimpleNamespace(measure=lambda name, *_: name == "transaction.restarts" and restarted.set())
            patch.setattr(hook, "sink", sink)
            try:
                yield
            finally:
                restarted.set()
                await holder


@pytest.fixture(params=FRAMEWORKS)
def views(request, urls):
    views, name = apps.Shop(), request.param
    views.has_tasks = not name.startswith("django")
    if views.has_tasks:
        views.api = getattr(apps, f"in_{name}")(views)
    else:
        urls.urlpatterns = apps.django_urls(views, is_wsgi=name == "django_wsgi")
        views.api = WSGIHandler() if name == "django_wsgi" else ASGIHandler()
    sessions = []
    start, finish = lambda **_: sessions.append(views.connect()), lambda **_: sessions.pop().close()
    signals.request_started.connect(start), signals.request_finished.connect(finish)
    yield views
    signals.request_started.disconnect(start), signals.request_finished.disconnect(finish)
    views.engine.dispose()


def post(client, route):
    return client.post(f"/items/b/{route}", files={"file": apps.UPLOAD})


@pytest.mark.parametrize("cause", ["contention", "task_group", "conflict", "fixture"])
async def test_a_restart_applies_once_and_leaks_nothing(views, cause, synod_cell, caplog, monkeypatch):
    items, save = Items(views.api), StoredEntry.save

    async def conflict_once(entry, *args, **kwargs):
        if len(views.open_at_start) == 1:
            await asyncio.create_task(items.values("a"), context=Context())  # a commit's round trip
            raise Conflict("the key has moved")
        await save(entry, *args, **kwargs)

    async def in_task_group():
        async with asyncio.TaskGroup() as group:
            task = group.create_task(items.transfer())
        return task.result()

    views.work = in_task_group if cause == "task_group" else items.transfer
    if cause == "conflict":
        monkeypatch.setattr(StoredEntry, "save", conflict_once)
    elif cause == "fixture":
        synod_cell.restart_transactions()
    async with serving(items.service) as client:
        for count, route in enumerate(["async", "def", "async?stream=1", "def?stream=1"], 1):
            views.open_at_start.clear()
            async with contextlib.nullcontext() if cause in ("conflict", "fixture") else items.contended():
                response = await post(client, route)
            assert (response.status_code, response.text) == (200, f"{count}!"), route
            first, second = views.open_at_start
            assert (second, views.open, views.tasks_run) == (first, 0, count * views.has_tasks), route
            assert await items.values("ab") == [count, count]
    assert [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR] == []


async def test_an_http_exception_of_a_function_and_a_limit_reach_the_client(views):
    items = Items(views.api)

    async def refuse():
        raise views.not_found

    async def rejected():
        await items.transfer(), await items.do("c")

    async def too_many_keys():
        await items.transfer()
        for number in range(32):
            await items.add(f"c{number}")

    async def send():
        for _ in range(60):
            items.add.send("d")

    async def too_many_calls():
        await items.do("c"), await items.do("c")
        return await items.transfer()

    async with serving(items.service) as client:
        for route in ("async", "def"):
            views.work, items.plan = rejected, refuse
            assert (await post(client, route)).status_code == 404
            for work, limit in [(too_many_keys, "32 keys"), (too_many_calls, "100 calls")]:
                views.work, items.plan = work, send
                response = await post(client, route)
                assert limit in response.text
                assert (problem(response), views.open) == ((500, "no"), 0)
        assert await items.values("abd") == [0, 0, 0]


async def test_a_wsgi_stream_is_closed_before_its_attempt_ends(synod_cell):
    api, seen = flask.Flask(__name__), []
    items = Items(api)

    @api.post("/items/<sku>")
    def view(sku):
        try:
            yield str(bump())
        finally:
            asyncio.run_coroutine_threadsafe(asyncio.sleep(0), loop).result()  # lets the request end, if it would
            seen.append(synod.state()["n"])

    loop = asyncio.get_running_loop()
    synod_cell.restart_transactions()
    async with serving(items.service) as client:
        assert ((await client.post("/items/b")).text, seen) == ("1", [1, 1])


@pytest.mark.parametrize("handler", [ASGIHandler, WSGIHandler])
async def test_a_restart_in_the_view_rolls_atomic_requests_back(handler, urls, tmp_path, monkeypatch):
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": tmp_path / "orders", "ATOMIC_REQUESTS": True}
    monkeypatch.setitem(
        connections.settings, "orders", connections.configure_settings({"default": database})["default"]
    )
    used = []

    def view(request, sku):
        used.append(connections["orders"])
        with used[-1].cursor() as cursor:
            cursor.execute("INSERT INTO orders VALUES (%s)", [len(used)])
        return HttpResponse(asyncio.run(items.transfer()))

    urls.urlpatterns = [path("items/<sku>", view)]
    items = Items(handler())
    with contextlib.closing(sqlite3.connect(database["NAME"])) as orders:
        orders.execute("CREATE TABLE orders (attempt)")
        async with serving(items.service) as client, items.contended():
            assert (await client.post("/items/b")).text == "1"
        assert orders.execute("SELECT * FROM orders").fetchall() == [(2,)]
    assert [wrapper.connection for wrapper in used] == [None, None]


async def test_a_deadlock_over_threads_ends_with_a_restart():
    """The only thread waits for a key, whose holder waits for a thread."""
    api, has_thread, is_key_held = flask.Flask(__name__), threading.Event(), threading.Event()
    items = Items(api, wsgi_threads=1)

    @api.post("/items/<sku>/<to>")
    def view(sku, to):
        has_thread.set(), is_key_held.wait(PATIENCE_S)
        return [bump(), asyncio.run(items.add(to))]

    @items.service.writes(key="/items/{sku}", busy="refuse")
    async def probe(sku: str):
        return False

    async def is_held():
        with contextlib.suppress(synod.NotApplied):
            return await probe("b")
        return True

    async with serving(items.service) as client:
        first = asyncio.create_task(client.post("/items/a/b"))
        await asyncio.to_thread(has_thread.wait, PATIENCE_S)
        second = asyncio.create_task(client.post("/items/b/c"))
        await wait_until(is_held, "the second transfer")
        is_key_held.set()
        assert ((await first).json(), (await second).json()) == ([1, 2], [1, 1])
        assert await items.values("abc") == [1, 2, 1]


@pytest.mark.parametrize("caller", ["script", "job"])
async def test_a_call_from_outside_a_request_is_a_transaction(caller, synod_cell):
    items, script, attempts = Items(None), Items(None), []

    async def plan():
        attempts.append(await items.transfer())
        if len(attempts) > 2:
            raise KeyError

    async def call_twice():
        await script.do("b")
        with pytest.raises(CallFailed):
            await script.do("b")

    items.plan = plan
    synod_cell.restart_transactions()
    async with items.service, script.service.connect():
        if caller == "job":
            async with synod.Jobs("shop", synod.once(revision="1", name="transfer")(call_twice)):
                pass
        else:
            await call_twice()
        assert (attempts, await items.values("ab")) == (["1", "1", "2"], [1, 1])


async def test_a_retry_does_not_repeat_a_joined_functions_call_to_another_service():
    api, other, statuses = flask.Flask(__name__), Items(None, name="other"), [200, 503]
    items = Items(api)
    items.plan = partial(other.add, "a")

    @api.post("/items/<sku>")
    def view(sku):
        return [asyncio.run(items.do("c"))], statuses.pop()

    async with other.service, serving(items.service) as client:
        assert [(await client.post("/items/b", headers=once())).status_code for _ in range(2)] == [503, 200]
        assert await other.values("a") == [1]


async def transfer(to, node):
    return bump(), await node.add(to)


@pytest.mark.parametrize("restarts", [False, True])
async def test_transactions_leave_no_reference_cycles(restarts, synod_cell):
    if restarts:
        synod_cell.restart_transactions()
    async with running() as world:
        own, others = world.key_at(0, "a"), [world.key_at(0, "b"), world.key_at(1, "b")]
        earlier = gc.get_objects()  # keeps what other tests have left from becoming garbage
        gc.set_debug(gc.DEBUG_SAVEALL)
        try:
            for number, other in enumerate(others * 5):
                (await world.post(own, partial(transfer, other), once=str(number))).raise_for_status()
            gc.collect()
            kinds = Counter(kind for kind in map(type, gc.garbage) if kind.__module__.startswith("synod.framework"))
            assert max(kinds.values(), default=0) < 5, "only the start of an instance or link may leave a cycle"
        finally:
            gc.set_debug(0)
            gc.garbage.clear()
            earlier.clear()


@pytest.mark.slow
@pytest.mark.requires("zookeeper")
async def test_opposing_transfers_and_a_rollback_on_zookeeper(tmp_path):
    async def fails(node):
        await transfer(b, node)
        raise KeyError

    with shared("zookeeper", tmp_path) as hosts:
        async with running(cell=hosts + unique_root()) as world:
            a, b = world.key_at(0, "a"), world.key_at(1, "b")
            posts = [world.post(own, partial(transfer, other)) for own, other in [(a, b), (b, a)] * 5]
            responses = await asyncio.gather(world.post(a, fails), *posts)
            assert [response.status_code for response in responses] == [500] + [200] * 10
            assert await world.values([a, b]) == [10, 10]
