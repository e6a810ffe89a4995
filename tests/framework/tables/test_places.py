"""Tables in lifespans, jobs, WebSockets, background work and tasks."""

# ruff: noqa: F401 -- pytest collects the imported fixtures

import asyncio
import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Annotated

import fastapi
import pytest
from fastapi.responses import StreamingResponse
from fastapi.testclient import TestClient

import synod
from _waiting import wait_for
from framework.state.state_stores import few_shards


@dataclass
class Counter:
    name: str
    value: int = 0


class Site:
    def __init__(self, lifespan=None, **options):
        self.api = fastapi.FastAPI(lifespan=lifespan and contextlib.asynccontextmanager(lifespan))
        self.app = app = synod.Service("site", self.api, **options)
        self.table = table = app.table("/counters/{name}", Counter)
        self.counters = counters = table.blocking

        @app.transaction
        async def count(name: str):
            (await table.get(name) or await table.add(Counter(name))).value += 1

        @app.transaction
        def count_blocking(name: str):
            (counters.get(name) or counters.add(Counter(name))).value += 1

        self.count, self.count_blocking = count, count_blocking

    def values(self):
        return {counter.name: counter.value for counter in self.counters.find()}


@pytest.mark.parametrize("cell", ["configured", "local"])
def test_a_lifespan_seeds_data(cell, request, monkeypatch):
    if cell == "local":
        monkeypatch.setenv("SYNOD_CELL", "local")
    else:
        request.getfixturevalue("synod_cell")

    async def lifespan(_):
        if not await site.table.count():
            await site.count("seed")
            await asyncio.to_thread(site.count_blocking, "seed")
        yield
        await site.count("seed")
        at_end.append((await site.table.get("seed")).value)

    site, at_end = Site(lifespan), []
    with TestClient(site.app):
        assert site.values() == {"seed": 2}
    assert at_end == [3]


@pytest.mark.parametrize("place", ["lifespan", "another process"])
def test_jobs_call_transactions(synod_cell, place):
    async def lifespan(_):
        async with synod.Jobs("site", *jobs):
            yield

    site = Site(lifespan)

    @site.app.task
    def report():
        site.count_blocking("task")

    @synod.once(revision="1")
    async def seed():
        await site.count("once")

    @synod.once(revision="1")
    @site.app.transaction
    def seed_blocking():
        site.count_blocking("once")
        report.send()

    @synod.every(3600)
    @site.app.transaction
    async def hourly():
        await site.count("hourly")

    @synod.cron("0 * * * *")
    def hourly_blocking():
        site.count_blocking("hourly" if site.counters.get("once") else "too early")

    jobs, expected = (seed, seed_blocking, hourly, hourly_blocking), {"once": 2, "hourly": 2}
    with TestClient(site.app) if place == "lifespan" else synod.Jobs("site", *jobs):
        assert site.values()["once"] == 2
        synod_cell.clock.advance(hours=1)
        expected |= {"task": 1} if place == "lifespan" else {}
        wait_for(lambda: site.values() == expected, "the jobs")


def test_code_outside_the_request_calls_transactions(synod_cell):
    site = Site()

    @site.api.websocket("/socket")
    async def socket(connection: fastapi.WebSocket):
        await connection.accept()
        await site.count("socket")
        await asyncio.to_thread(site.count_blocking, "socket")
        await connection.send_json((await site.table.get("socket")).value)

    @site.api.api_route("/later", methods=["GET", "POST"])
    def later(tasks: fastapi.BackgroundTasks):
        tasks.add_task(site.count, "background")
        tasks.add_task(site.count_blocking, "background")

    @site.api.api_route("/stream", methods=["GET", "POST"])
    async def stream():
        async def parts():
            for _ in range(2):
                await site.count("stream")
                yield str((await site.table.get("stream")).value)

        return StreamingResponse(parts())

    @site.api.post("/pool")
    def pool(status: int):
        with ThreadPoolExecutor(3) as threads:
            list(threads.map(site.count_blocking, ["pool"] * 3))
        return fastapi.Response(status_code=status)

    synod_cell.restart_transactions()
    with TestClient(site.app) as client:
        with client.websocket_connect("/socket") as connection:
            assert connection.receive_json() == 2
        assert [client.request(method, "/later").status_code for method in ("GET", "POST")] == [200, 200]
        assert [client.request(method, "/stream").text for method in ("GET", "POST")] == ["12", "34"]
        assert [client.post(f"/pool?status={status}").status_code for status in (200, 400)] == [200, 400]
        assert site.values() == {"socket": 2, "background": 4, "stream": 4, "pool": 3}


def test_a_transaction_function_is_a_method_a_dependency_or_a_route(synod_cell):
    site = Site()

    class Visits:
        name = "method"

        @site.app.transaction
        async def note(self):
            await site.count(self.name)

    @site.app.transaction
    async def noted(name: str) -> str:
        await Visits().note()
        return name

    @site.app.transaction
    def noted_blocking(name: str) -> str:
        site.count_blocking("dependency")
        return name

    @site.api.api_route("/{name}", methods=["GET", "POST"])
    @site.app.transaction
    def route(one: Annotated[str, fastapi.Depends(noted)], two: Annotated[str, fastapi.Depends(noted_blocking)]):
        site.count_blocking(one + two)

    with TestClient(site.app) as client:
        assert [client.request(method, "/a").status_code for method in ("GET", "POST")] == [200, 200]
        assert site.values() == {"method": 2, "dependency": 2, "aa": 2}


def test_tasks_run_once_and_call_everything(synod_cell):
    site, runs = Site(state=True, atomic=True), []
    app = site.app

    @app.writes(key="/keys/{name}")
    async def keyed(name: str):
        synod.state()["calls"] = synod.state().get("calls", 0) + 1

    @app.task
    async def first(counter: Counter):
        runs.append("first")
        await site.count(counter.name)
        await keyed("a")
        second.send_after(60)
        site.count.send("sent")

    @app.task
    def second():
        runs.append("second")
        site.count_blocking("second" if site.counters.get("first") else "too early")
        failing.send()

    @app.task(attempts=1)
    def failing():
        runs.append("failing")
        site.count_blocking("failing")
        second.send()
        raise KeyError

    site.api.post("/")(lambda: first.send(Counter("first")))
    synod_cell.restart_transactions()
    with TestClient(app) as client:
        client.post("/")
        with contextlib.suppress(synod.service.CallFailed):
            asyncio.run(app.run_calls(within_s=60))
        asyncio.run(app.run_calls(within_s=60))
        assert runs == ["first", "second", "failing"]
        assert site.values() == {"first": 1, "sent": 1, "second": 1, "failing": 1}
        assert asyncio.run(app.state_of("/keys/a")) == {"calls": 1}
