"""What admission does to a single request: its body stays whole, its capacity comes back, and its steps are measured."""

import asyncio
import contextlib
import copy
import pickle
import socket
import sys
import time

import flask
import httpx2
import pytest
from fastapi import APIRouter, Depends, FastAPI
from fastapi.testclient import TestClient

import synod
from _waiting import cancel_after, wait_for, wait_until
from synod.framework.http.asgi import Problem
from synod.framework.service.adapters import adapt
from synod.framework.service.admission import STEP_TIMER_IN_SCOPE, Admission, ThreadPools, _admission, _dropped_writes
from synod.framework.service.admission._read_ahead import BodyBudget, ReadAhead
from synod.framework.service.admission._step_times import StepTimer
from synod.framework.service.hosting import WsgiAdapter
from synod.framework.service.routes._asgi_routes import routes_of
from synod.runtime.callers import CALLER_IN_SCOPE, Caller


def admission_of(app=None):
    return Admission("shop", app, ThreadPools(), pool_of=lambda _: "", has_backlog=lambda: False, concurrency=1)


def enter(admission, is_uploading=False):
    return admission.enter(
        "GET /",
        {"method": "GET", "headers": [], CALLER_IN_SCOPE: Caller(asyncio.BaseTransport(), lambda: is_uploading)},
        lambda _: None,
    )


async def request(admission):
    with contextlib.closing(enter(admission)) as ticket:
        if not ticket.is_running:
            await admission.wait(ticket, None)


@pytest.mark.parametrize("order", ["cancel first", "start first"])
@pytest.mark.parametrize("steps", range(3))
async def test_a_canceled_request_gives_its_capacity_back(order, steps):
    admission = admission_of()
    holder, task = enter(admission), asyncio.create_task(request(admission))
    await wait_until(lambda: admission.waiting)
    if order == "cancel first":
        task.cancel()
    holder.close()
    await cancel_after(task, steps)
    assert [enter(admission).is_running, enter(admission).is_running] == [True, False]


async def test_a_stream_counts_only_until_its_response_starts():
    admission = admission_of()
    enter(admission).send({"type": "http.response.start", "status": 200})
    assert enter(admission).is_running


async def test_a_stalled_upload_stops_counting():
    admission = admission_of()
    upload = enter(admission, is_uploading=True)
    await wait_until(lambda: not upload.is_running)
    assert enter(admission).is_running


def test_middleware_can_copy_and_pickle_a_scope():
    scope = {
        CALLER_IN_SCOPE: Caller(asyncio.BaseTransport(), lambda: False),
        STEP_TIMER_IN_SCOPE: StepTimer(lambda *_: None),
    }
    assert (copy.deepcopy(scope), pickle.loads(pickle.dumps(scope))) == (scope, dict.fromkeys(scope))


async def test_a_wsgi_request_waits_no_longer_than_for_a_thread(monkeypatch):
    monkeypatch.setattr(_admission, "THREAD_WAIT_S", 0.01)
    admission = admission_of(WsgiAdapter(flask.Flask("shop"), threads=2, max_body_bytes=None))
    enter(admission)
    with pytest.raises(Problem, match="`concurrency`, and was not applied") as raised:
        await request(admission)
    assert (raised.value.status, admission.waiting) == (503, 0)


async def test_waiting_bodies_share_a_bounded_memory_and_arrive_whole():
    budget, parts = BodyBudget(250), [bytes([n]) * 100 for n in range(5)]
    queues = [asyncio.Queue() for _ in range(2)]
    for queue in queues:
        for part in parts:
            queue.put_nowait({"type": "http.request", "body": part, "more_body": part != parts[-1]})
    bodies = [ReadAhead(queue.get, budget) for queue in queues]
    await wait_until(lambda: budget.free_bytes < 0)
    assert [queue.qsize() for queue in queues] == [2, 5]
    for body in bodies:
        body.stop(has_caller_left=False)
        assert [(await body.receive())["body"] for _ in parts] == parts
    assert budget.free_bytes == 250


async def test_a_body_that_arrives_after_the_start_is_received_once():
    queue, budget = asyncio.Queue(), BodyBudget(10)
    queue.put_nowait({"type": "http.request", "body": b"a", "more_body": True})
    body = ReadAhead(queue.get, budget)
    await wait_until(queue.empty)
    body.stop(has_caller_left=False)
    queue.put_nowait({"type": "http.request", "body": b"b"})
    queue.put_nowait({"type": "http.disconnect"})
    assert [(await body.receive()).get("body") for _ in range(3)] == [b"a", b"b", None]
    assert budget.free_bytes == 10


async def test_an_unawaited_write_gets_time_before_it_hears_of_the_disconnect():
    queue, loop = asyncio.Queue(), asyncio.get_running_loop()
    queue.put_nowait({"type": "http.request", "body": b"event"})
    body = ReadAhead(queue.get, BodyBudget())
    await wait_until(queue.empty)
    queue.put_nowait({"type": "http.disconnect"})
    started_at = loop.time()
    body.stop(has_caller_left=True)
    assert [(await body.receive())["type"] for _ in range(2)] == ["http.request", "http.disconnect"]
    assert loop.time() - started_at > 0.9


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells")
def test_the_kernel_tells_how_long_a_caller_has_waited_before_the_loop_has_read_anything():
    with socket.create_server(("127.0.0.1", 0)) as listening:
        with socket.create_connection(listening.getsockname(), timeout=0.3) as client:
            client.sendall(b"POST")
            with pytest.raises(TimeoutError):
                client.recv(1)
        with listening.accept()[0] as accepted:
            caller = Caller(asyncio.BaseTransport({"socket": accepted}), lambda: False)
            wait_for(lambda: caller.ask_kernel() or caller.has_left)
    assert caller.waited_s(time.monotonic()) > 0.2


@pytest.mark.parametrize("has_middleware", [False, True])
async def test_a_step_of_a_route_is_measured_once_in_any_task(has_middleware):
    api, steps = FastAPI(), []
    adapt("keys")

    @api.get("/")
    async def now():
        await asyncio.sleep(0)
        return time.monotonic()

    if has_middleware:
        api.middleware("http")(lambda request, call_next: call_next(request))

    async def measured(scope, receive, send):
        timer = scope[STEP_TIMER_IN_SCOPE] = StepTimer(lambda *step: steps.append(step))
        await timer.measured(api(scope, receive, send))

    async with httpx2.AsyncClient(transport=httpx2.ASGITransport(measured)) as http:
        at = (await http.get("http://shop/")).json()
    assert sum(began <= at <= ended for began, ended in steps) == 1


async def test_measured_work_can_handle_its_cancellation():
    async def work():
        async with asyncio.timeout(0):
            await asyncio.Event().wait()

    with pytest.raises(TimeoutError):
        await StepTimer(lambda *_: None).measured(work())


def test_a_route_needs_a_thread_for_a_def_handler_or_dependency():
    async def waits(): ...

    def blocks(): ...

    api = FastAPI(openapi_url=None)
    api.get("/async")(waits)
    api.get("/def")(blocks)
    api.get("/dependency", dependencies=[Depends(blocks)])(waits)
    assert [route.pool for route in routes_of(api)] == ["", "anyio", "anyio"]


@pytest.mark.parametrize("value", [0, -1, 2.5, True, "4", {"GET /": 0}, {"GET /": "4"}, {("GET", "/"): 4}])
def test_an_invalid_concurrency_is_refused(value):
    with pytest.raises(synod.UserError, match="concurrency must be a positive integer"):
        synod.Service("shop", FastAPI(), concurrency=value)


def limited(name):
    @contextlib.asynccontextmanager
    async def lifespan(api):
        api.get("/late")(lambda: "")
        yield

    async def legacy(scope, receive, send): ...

    api, router = FastAPI(lifespan=lifespan), APIRouter(prefix="/items")
    router.get("/{sku}")(lambda sku: sku)
    router.post("/{sku}")(lambda sku: sku)
    api.include_router(router)
    api.mount("/legacy", legacy)
    return synod.Service("shop", api, key="/items/{sku}", concurrency={name: 4})


@pytest.mark.parametrize("name", ["GET /items/{id}", "GET /items/5", "/items/{sku}", "get /items/{sku}", "GET /{sku}"])
async def test_a_limit_for_an_unknown_route_prevents_the_start(synod_cell, name):
    with pytest.raises(synod.UserError, match=r"matches no route.*'GET /items/\{sku\}'"):
        async with limited(name):
            pass


def test_a_limit_for_a_route_with_a_key_is_refused():
    with pytest.raises(synod.UserError, match="waits for its key"):
        limited("POST /items/{sku}").route_keys()


@pytest.mark.parametrize("name", ["GET /items/{sku}", "GET /late", "GET /legacy/*", "* other", "GET /legacy/report"])
def test_a_limit_takes_any_name_of_a_finding_and_warns_where_routes_are_unknown(synod_cell, caplog, name):
    with TestClient(limited(name)):
        assert ("the entry limits nothing" in caplog.text) == (name == "GET /legacy/report")


async def test_dropped_writes_are_all_logged_in_few_lines(monkeypatch, caplog):
    monkeypatch.setattr(_dropped_writes, "LOG_EVERY_S", 0.01)
    dropped = _dropped_writes.DroppedWrites("shop")
    for route in ["POST /a"] * 5 + ["POST /b"]:
        dropped.note(route)
    await wait_until(lambda: "5 in total" in caplog.text)
    lines = [message.partition(" did not run")[0] for message in caplog.messages]
    assert lines == ["shop: 1 write to POST /a", "shop: 1 write to POST /b", "shop: 4 writes to POST /a"]


def test_the_last_dropped_writes_are_logged_when_the_instance_ends(caplog):
    async def serve():
        dropped = _dropped_writes.DroppedWrites("shop")
        for _ in range(3):
            dropped.note("POST /a")

    asyncio.run(serve())
    assert "3 in total" in caplog.text


async def test_concurrency_warns_under_another_server(caplog):
    api = FastAPI()
    api.post("/items/{sku}")(lambda sku: sku)
    service = synod.Service("shop", api, key="/items/{sku}", concurrency=4)
    async with service, httpx2.AsyncClient(transport=httpx2.ASGITransport(service)) as http:
        for _ in range(2):
            await http.get("http://shop/")
    assert sum("concurrency=4 limits nothing here" in message for message in caplog.messages) == 1
