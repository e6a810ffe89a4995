"""The effects of a pipelined write wait until the state that it has seen is durable."""

import asyncio
import contextlib
import sqlite3
import threading

import httpx2
import pytest
from fastapi import BackgroundTasks, Depends, HTTPException
from fastapi.responses import StreamingResponse

import synod
from _waiting import wait_until
from framework.service.keys.state.pipeline_world import Shop, outcomes
from framework.state.state_stores import few_shards  # noqa: F401 -- a fixture
from framework.state.state_world import once, serving, shop, shop_api

NO = (503, "no")
pytestmark = pytest.mark.usefixtures("synod_cell")


@pytest.fixture
def world(monkeypatch):
    return Shop(monkeypatch)


def in_database():
    with contextlib.closing(sqlite3.connect(":memory:")) as database, synod.fenced(database):
        pass


async def check_effect(world, *, status=200, effects=(1,)):
    """`/go` follows an unsaved write, which first fails and then succeeds."""
    async with world.running():
        for error, expected in [(synod.NotApplied("no"), [NO, NO]), (None, [200, status])]:
            await world.hold(world.post(), world.post("/go"))
            assert (await world.stock(), world.log) == (0, [])
            assert outcomes(await world.release(error)) == expected
        assert world.log == list(effects)


@pytest.mark.parametrize(
    "way", ["confirm", "thread", "save", "function", "fenced", "transport", "state_of", "states", "watch"]
)
async def test_an_effect_waits(world, way):
    @world.app.writes(key="/items/{sku}")
    async def other(sku: str):
        pass

    async def transport():
        async with httpx2.AsyncClient(transport=synod.service.Transport(world.app.cell)) as client:
            await client.get("http://shop/health")

    @world.api.post("/items/{sku}/go")
    async def go():
        run = synod.current_run()
        ways = {
            "confirm": run.confirm,
            "thread": lambda: asyncio.to_thread(asyncio.run, run.confirm()),
            "save": run.save,
            "function": lambda: other("b"),
            "fenced": lambda: asyncio.to_thread(in_database),
            "transport": transport,
            "state_of": lambda: world.app.state_of(run.key),
            "states": lambda: anext(world.app.states(), None),
            "watch": lambda: anext(world.app.watch(run.key)),
        }
        with contextlib.suppress(synod.NotApplied):  # the request fails nevertheless
            await ways[way]()
            world.log.append(synod.state()["stock"])

    await check_effect(world)


async def test_a_background_task_waits(world):
    @world.api.post("/items/{sku}/go")
    async def go(tasks: BackgroundTasks):
        tasks.add_task(world.log.append, 1)

    await check_effect(world)


async def test_a_stream_waits(world):
    world.api.post("/items/{sku}/go")(lambda: StreamingResponse(iter([b"a", b"b"])))
    await check_effect(world, effects=())


async def test_an_exception_without_a_response_waits(monkeypatch):
    api = shop_api()

    async def app(scope, receive, send):
        if scope.get("path", "").endswith("/go"):
            raise ValueError
        await api(scope, receive, send)

    await check_effect(Shop(monkeypatch, app), status=500, effects=())


async def test_a_task_of_litestar_waits(monkeypatch):
    from litestar import Litestar, Response, post
    from litestar.background_tasks import BackgroundTask

    @post(["/items/{sku:str}", "/items/{sku:str}/go"], status_code=200)
    async def write() -> Response:
        task = BackgroundTask(world.log.append, 1) if synod.state() else None
        synod.state()["stock"] = 1
        return Response("ok", background=task)

    world = Shop(monkeypatch, Litestar([write], logging_config=None))
    await check_effect(world)


async def test_flask_shares_commits_and_its_close_callback_waits(monkeypatch):
    from flask import Flask, jsonify, request

    api = Flask(__name__)

    @api.post("/items/<sku>")
    def write(sku):
        synod.state()["stock"] = synod.state().get("stock", 0) + 1
        response = jsonify(synod.state())
        if request.args:
            response.call_on_close(lambda: world.log.append(len(world.sizes)))
        return response

    world = Shop(monkeypatch, api)
    async with world.running():
        await world.hold(world.post(key=1), world.post(key=2), world.post("?close=1"))
        assert [await world.stock() for _ in range(20)] == [0] * 20
        assert [response.json()["stock"] for response in await world.release()] == [1, 2, 3]
        assert (world.sizes, world.log) == ([1, 2], [2])


async def test_a_blocking_fenced_block_on_the_event_loop_fails_without_load():
    api = shop_api()

    @api.post("/items/{sku}/go")
    async def go():
        await synod.current_run().confirm()
        in_database()

    async with serving(shop(api, pipelined=True)) as client:
        with pytest.raises(synod.UserError, match="Use a `def` handler"):
            await client.post("/items/a/go")


async def test_teardown_holds_the_key_but_does_not_delay_the_response(world):
    """A dependency that yields a database connection ends after the save."""

    async def dependency():
        with contextlib.closing(sqlite3.connect(":memory:")) as connection:
            yield connection
        await wait_until(lambda: synod.current_run().turn.is_answered)
        world.log.append("teardown")

    @world.api.post("/items/{sku}/go", dependencies=[Depends(dependency)])
    async def go():
        world.log.append("handler")
        synod.state()["stock"] = len(world.log)

    async with world.running():
        await asyncio.gather(world.post("/go"), world.post("/go"))
        assert world.log == ["handler", "teardown"] * 2


async def test_a_thread_holds_the_key(world):
    may_end = threading.Event()

    @world.api.post("/items/{sku}/go")
    async def go():
        synod.state()["stock"] = 1
        asyncio.get_running_loop().run_in_executor(None, may_end.wait)

    async with world.running():
        await world.hold(world.post("/go"))
        world.start(world.post())
        seen = await world.stock(), await world.stock(), world.added
        may_end.set()
        assert (seen, outcomes(await world.release())) == ((0, 0, 1), [200, 200])


async def test_a_stray_task_cannot_write_or_confirm(world):
    world.api.post("/items/{sku}/go")(lambda: world.log.append(synod.current_run()))
    async with world.running():
        await world.hold(world.post(), world.post("/go"), world.post())
        [run] = world.log
        with pytest.raises(synod.LockLost):
            run.check_may_write()
        with pytest.raises(synod.UserError):
            await run.save()
        await world.release(synod.NotApplied("no"))
        with pytest.raises(synod.NotApplied):
            await run.confirm()


def with_debit(world):
    @world.app.writes(key="/items/{sku}")
    async def debit(sku: str, cents: int):
        world.log.append(cents)
        synod.state()["stock"] = synod.state().get("stock", 0) - cents

    return debit


async def test_a_rejection_after_a_call_is_stored(world):
    debit = with_debit(world)

    @world.api.post("/items/{sku}/go")
    async def go():
        await debit("b", 5)
        world.log.append("rejected")
        raise HTTPException(409)

    async with world.running():
        await world.hold(world.post(), world.post("/go", key=1))
        world.start(world.post("/go", key=1))
        assert (outcomes(await world.release()), world.log) == ([200, 409, 409], [5, "rejected"])


async def test_a_retry_sees_the_unsaved_refund_of_an_earlier_attempt(world):
    debit = with_debit(world)

    @world.api.post("/pay")
    async def pay():
        await debit("a", 5)
        if world.log == [5]:
            await world.hold(debit("a", -5))
            raise HTTPException(500)

    async with world.running():
        await world.client.post("/pay", headers=once())
        await world.hold(world.client.post("/pay", headers=once()))
        assert outcomes((await world.release())[1:]) == [409]


@pytest.mark.parametrize("atomic", [False, True])
@pytest.mark.parametrize("way", ["function", "fenced"])
async def test_a_late_task_has_no_effect_after_a_failed_commit(monkeypatch, way, atomic):
    world, tasks, responded = Shop(monkeypatch, atomic=atomic), [], asyncio.Event()
    debit = with_debit(world)

    def write():
        with contextlib.closing(sqlite3.connect(":memory:")) as database, synod.fenced(database, key="b", token=1):
            world.log.append(5)

    async def later():
        await responded.wait()
        with contextlib.suppress(synod.NotApplied):
            await (debit("b", 5) if way == "function" else asyncio.to_thread(write))

    @world.api.post("/items/{sku}/go")
    async def go():
        tasks.append(asyncio.create_task(later()))

    async with world.running():
        for error, effects in [(synod.NotApplied("no"), []), (None, [5])]:
            responded.clear()
            await world.hold(world.post(), world.post("/go"))
            await world.release(error)
            responded.set()
            await tasks.pop()
            assert world.log == effects
