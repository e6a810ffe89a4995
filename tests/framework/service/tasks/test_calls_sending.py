"""Where code can send a call, what it can send, and how a call is delivered."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

import asyncio
import contextlib
import math
import sqlite3
from datetime import date, timedelta
from decimal import Decimal
from uuid import UUID

import flask
import litestar
import pytest
from django.core.handlers.asgi import ASGIHandler
from django.http import HttpResponse
from django.urls import path
from fastapi import BackgroundTasks, FastAPI
from starlette.applications import Starlette
from starlette.responses import Response, StreamingResponse
from starlette.routing import Route
from starlette.testclient import TestClient

import synod
from framework.django_urls import urls
from framework.service.tasks.calls_world import LATER_S, World
from framework.service_kinds import WithTables, both_kinds
from framework.state.state_stores import few_shards
from framework.state.state_world import once, problem
from synod.formats.state import CallFields, StoredCall
from synod.framework.service.tasks import _call_queue, _run_calls
from synod.service import CallFailed

pytestmark = pytest.mark.usefixtures("synod_cell")


@pytest.mark.parametrize("framework", ["starlette", "litestar", "django", "flask"])
@both_kinds
async def test_each_framework_sends_only_with_a_successful_response(kind, framework, urls):
    def send(k):
        world.count.send(k)
        return int(k)

    @litestar.post("/k/{k:str}", sync_to_thread=True)
    def view(request: litestar.Request) -> litestar.Response:
        return litestar.Response("", status_code=send(request.path_params["k"]))

    route = Route("/k/{k}", lambda request: Response("", send(request.path_params["k"])), methods=["POST"])
    urls.urlpatterns = [path("k/<k>", lambda request, k: HttpResponse(status=send(k)))]
    wsgi = flask.Flask("calls")
    wsgi.post("/k/<k>")(lambda k: ("", send(k)))
    apps = {
        "starlette": Starlette(routes=[route]),
        "litestar": litestar.Litestar([view], logging_config=None),
        "django": ASGIHandler(),
        "flask": wsgi,
    }
    world = World(apps[framework], kind)
    async with world.running() as client:
        for status in (200, 200, 307, 307, 409):
            assert (await client.post(f"/k/{status}", headers=once())).status_code == status
        await world.app.run_calls()
        assert sorted(world.runs) == ["200", "307"]


@both_kinds
async def test_a_send_that_cannot_be_saved_raises(kind):
    world, errors, tasks, has_ended = World(kind=kind), [], [], asyncio.Event()

    def send():
        with pytest.raises(synod.UserError, match="was not sent") as raised:
            world.count.send("never")
        errors.append(raised.value)
        return ""

    async def outlive():
        await has_ended.wait()
        send()

    world.api.get("/k/{k}")(send)

    @world.api.post("/k/{k}/late")
    async def late(background: BackgroundTasks):
        background.add_task(send)
        tasks.append(asyncio.create_task(outlive()))

    @world.api.post("/k/{k}/error")
    def error():
        if kind.has_tables:  # the first part belongs to the transaction, whose calls are discarded with the 400
            return StreamingResponse((world.count.send("never") or "" for _ in "a"), 400)
        return StreamingResponse((send() for _ in "a"), 400)

    other = synod.Service("other", state=True, atomic=False)

    @other.writes(key="/k/{k}")
    async def foreign(k):
        send()

    async with world.running() as client, other:
        send()
        await foreign("a")
        await client.get("/k/a")
        await client.post("/k/a/late")
        await client.post("/k/a/error")
        has_ended.set()
        await tasks[0]
        assert (len(errors), await world.pending(), world.runs) == (5 if kind.has_tables else 6, [], [])


@both_kinds
async def test_a_stream_that_breaks_off_reports_its_unsaved_calls(kind, caplog):
    world = World(kind=kind)

    async def parts():
        yield "first"
        world.count.send("never")
        raise ValueError

    world.api.post("/k/{k}/stream")(lambda: StreamingResponse(parts()))
    async with world.running() as client:
        await client.post("/k/a/stream")
        assert (await world.pending(), world.runs) == ([], [])
    assert "1 calls that it had sent were not saved" in caplog.text


async def test_invalid_calls_are_refused_and_a_write_over_the_limits_saves_nothing():
    world = World()

    @world.app.writes(key="/k/{k}", busy="replace")
    async def replacing(k): ...

    @world.app.writes(key="/n/{n:int}")
    async def numbered(n): ...

    async def send_invalid():
        for delay in (math.nan, math.inf, 4e8, "5", None, True, timedelta.max, date.max):
            with pytest.raises(synod.UserError, match="delay in seconds"):
                world.count.send_after(delay, "b")
        for arguments in (("b", object()), ("b", math.nan), ("b" * 5000,)):
            with pytest.raises(synod.UserError, match="arguments"):
                world.count.send(*arguments)
        for function in (replacing, numbered):
            with pytest.raises(synod.UserError, match=r"was not (sent|called)"):
                function.send("b")

    world.hooks["invalid"] = send_invalid
    async with world.running() as client:
        await world.count("invalid")
        for query in ("times=101&size=1", "times=2&size=33000"):
            assert (await client.post(f"/k/a?to=b&{query}")).status_code == 500
        assert (await world.pending(), await world.app.state_of("/k/a")) == ([], {})
        await client.post("/k/a?to=b&times=100&delay=-1")
        await world.wait_for("b", 100)


async def test_a_transaction_of_tables_is_limited_by_the_size_of_its_commit_instead():
    world = World(kind=WithTables)

    @world.api.post("/invalid")
    async def send_invalid():
        for delay in (math.nan, math.inf, 4e8, "5", None, True, timedelta.max, date.max):
            with pytest.raises(synod.UserError, match="delay in seconds"):
                world.count.send_after(delay, "b")
        for arguments in (("b", object()), ("b", math.nan), ("b", "x" * 66_000)):
            with pytest.raises(synod.UserError, match="arguments"):
                world.count.send(*arguments)

    async with world.running() as client:
        assert (await client.post("/invalid")).status_code == 200
        assert problem(await client.post("/k/a?to=b&times=30&size=33000")) == (500, "no")
        assert (await world.pending(), await world.items.stored("a")) == ([], {})
        for query in ("times=101&size=1", "times=2&size=33000"):
            assert (await client.post(f"/k/a?to=b&{query}")).status_code == 200
        assert len(await world.pending()) == 103


@both_kinds
@pytest.mark.parametrize(("padding", "most"), [(0, 100), (33_000, 1)])
async def test_a_stream_that_has_begun_can_send_within_the_limits_of_one_write(kind, padding, most):
    world = World(kind=kind)

    async def parts():
        yield "first"
        for _ in range(most):
            world.count.send_after(LATER_S, "b", "x" * padding)
        with pytest.raises(synod.UserError, match="can send 100 tasks with 65,536 bytes"):
            world.count.send_after(LATER_S, "b", "x" * padding)
        yield str(len(await world.pending()))

    world.api.post("/k/{k}/stream")(lambda: StreamingResponse(parts()))
    async with world.running() as client:
        assert ((await client.post("/k/a/stream")).text, len(await world.pending())) == ("first0", most)


async def test_a_sent_call_gets_the_same_arguments_and_key_as_an_awaited_one():
    world, seen = World(), []

    @world.app.writes(key="/orders/{order:uuid}/{name}")
    async def pay(order: UUID, name: str, amount: Decimal, *, seconds: date):
        seen.append((synod.current_run().key, order, name, amount, seconds))

    async def both():
        for name in ("a/b", "中 %?#", ".."):
            await pay(UUID(int=171), name, Decimal("1.10"), seconds=date.min)
            pay.send_after(0, UUID(int=171), name, Decimal("1.10"), seconds=date.min)

    world.hooks["a"] = both
    async with world.running():
        await world.count("a")
        await world.app.run_calls()
    assert sorted(seen[:3]) == sorted(seen[3:])


@both_kinds
async def test_a_retry_sends_nothing_again(kind):
    world = World(kind=kind)

    @world.items.function
    async def only_send(k):
        world.count.send("function")

    @world.api.post("/k/{k}/function", status_code=503)
    async def function():
        await only_send("b")

    @world.api.post("/new")
    @synod.creates()
    def create():
        world.count.send("creation")

    @world.api.post("/k/{k}/early", status_code=409)
    async def early():
        world.count.send("early")
        await synod.current_run().save()
        world.count.send("never")

    @world.api.post("/k/{k}/stream")
    def stream():
        if not kind.has_tables:
            synod.renew_state()
        return StreamingResponse(world.count.send(k) or k for k in ("first", "last"))

    async with world.running() as client:
        for target in ("/k/a/function", "/new", "/k/a/early", "/k/a/stream") * 2:
            await client.post(target, headers=once(target))
        await world.app.run_calls()
    separate = [] if kind.is_atomic else ["function"]  # a function that has joined is rolled back with the 503
    assert sorted(world.runs) == ["creation", "early", "first", *separate, "last"]


async def test_attempts_do_not_repeat_an_awaited_function_or_a_fenced_block():
    world = World()

    async def fail_three_times():
        await world.count("awaited")
        for _ in range(2):
            with synod.fenced(database) as write:
                if not write.is_repeat:
                    database.execute("INSERT INTO t VALUES (1)")
        assert world.runs.count("b") > 3

    world.hooks["b"] = fail_three_times
    with contextlib.closing(sqlite3.connect(":memory:")) as database:
        database.execute("CREATE TABLE t (n)")
        async with world.running() as client:
            await client.post("/k/a?to=b")
            with pytest.raises(CallFailed, match="AssertionError"):
                await world.app.run_calls(LATER_S)
            await world.app.run_calls()
            assert (await world.applied("b"), await world.applied("awaited")) == (1, 1)
        assert database.execute("SELECT count(*) FROM t").fetchall() == [(2,)]


async def test_failing_unknown_and_damaged_calls_stay_and_harm_no_others():
    world = World()
    world.hooks["partial"] = lambda: synod.current_run().save()
    async with world.running() as client:
        await client.post("/k/a?to=b&times=3")
        values = (b"[", CallFields("renamed/b", {}).encoded())
        for call, value in zip(await world.pending(), values, strict=False):
            await world.app.cell.set(world.store.layout.call_path(call.name), value)
        await client.post("/k/a?to=partial")
        world.outbox.stop()
        with pytest.raises(synod.SynodError):
            await world.app.run_calls(LATER_S)
        assert (await world.applied("b"), await world.applied("partial")) == (1, 0)
        partial, renamed, damaged = sorted(str(call.fields()) for call in await world.pending())
        assert "cannot use Run.save" in partial
        assert "does not have this function" in renamed
        assert damaged == "None"


async def test_a_failing_backlog_does_not_flood_the_log(caplog):
    world = World()
    world.hooks["b"] = lambda: 1 / 0
    async with world.running() as client:
        await client.post("/k/a?to=b&times=5")
        with pytest.raises(CallFailed):
            await world.app.run_calls(LATER_S)
    assert (caplog.text.count("raised an exception"), caplog.text.count("will be retried")) == (1, 1)


async def test_a_stuck_backlog_delays_no_other_key_or_function(monkeypatch):
    monkeypatch.setattr(_call_queue, "VALUE_BYTES_MAX", 500)
    world, gate, started = World(), asyncio.Event(), []

    @world.app.writes(key="/mail/{k}", busy="refuse", concurrency=32)
    async def mail(k):
        started.append(k)
        await gate.wait()
        world.count.send("mailed")
        return object()  # a result is discarded

    async def fan_out():
        for k in range(50):
            mail.send(k % 40)
            world.count.send("hot")

    world.hooks.update(a=fan_out, hot=gate.wait)
    async with world.running() as client:
        await world.count("a")
        await client.post("/k/a?to=b&delay=0.05")
        await world.wait_for("b")
        assert 0 < len(started) <= 32
        gate.set()
        await world.wait_for("hot", 50)
        await world.wait_for("mailed", 50)


async def test_no_call_runs_before_the_lifespan():
    @contextlib.asynccontextmanager
    async def lifespan(_):
        world.runs.append("lifespan")
        yield

    world, events, replies = World(FastAPI(lifespan=lifespan)), asyncio.Queue(), asyncio.Queue()
    async with world.running() as client:
        await client.post("/k/a?to=b&delay=0")
        await world.count("b")  # a delivery would be ahead of it in the key's queue
        server = asyncio.create_task(world.app({"type": "lifespan", "state": {}}, events.get, replies.put))
        events.put_nowait({"type": "lifespan.startup"})
        await world.wait_for("b", 2)
        events.put_nowait({"type": "lifespan.shutdown"})
        await server
    assert world.runs == ["b", "lifespan", "b"]


async def test_a_client_sends_through_a_function_and_outsiders_cannot_deliver():
    world, script = World(), World()

    async def send():
        world.count.send("b")

    world.hooks["a"] = send
    async with world.running() as client, script.app.connect():
        await script.count("a")
        await script.wait_for("b")
        assert (await client.post("/.synod/functions/.sent/count/b")).status_code == 404
        with pytest.raises(synod.UserError, match="its own process"):
            await script.app.run_calls()
    assert script.runs == []


def test_run_calls_adds_up_delays_in_a_synchronous_test(monkeypatch):
    world = World()

    async def tick():
        world.count.send_after(60, "tick")

    world.hooks["tick"] = tick
    with TestClient(world.app) as client:
        client.post("/k/a?to=tick&delay=60")
        client.post("/k/a?to=b&delay=150")
        assert asyncio.run(world.app.run_calls()) == 0
        assert asyncio.run(world.app.run_calls(within_s=300)) == 6
        assert world.runs == ["tick", "tick", "b", "tick", "tick", "tick"]
        monkeypatch.setattr(_run_calls, "CHAIN_MAX", 3)
        with pytest.raises(synod.UserError, match="a chain of 3 calls"):
            asyncio.run(world.app.run_calls(within_s=1e9))


def test_the_backoff_doubles_to_ten_minutes():
    call = StoredCall(StoredCall.name_of(0, "a" * 32), b'{"to":"f/k","arguments":{}}')
    delays = [(call := call.postponed("error", 0)).due_ms // 1000 for _ in range(12)]
    assert delays == [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 600, 600]
    assert call.value == b'{"to":"f/k","arguments":{},"failures":12,"error":"error"}'
