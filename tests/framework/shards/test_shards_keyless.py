"""A request on tables has no key. It has a time limit nevertheless, a shutdown waits for it, and its retries run in order."""

import asyncio
import contextlib
from dataclasses import dataclass

import httpx
import pytest
from fastapi import FastAPI

import synod
from _waiting import wait_until
from synod.framework.service import _dispatcher
from synod.framework.service.routes import Creates
from synod.framework.shards import _keyless

pytestmark = pytest.mark.usefixtures("synod_cell")

SAME = {"Idempotency-Key": "order-1"}


@dataclass
class Order:
    id: int


class Shop:
    """Its only route adds an order once `gate` is set."""

    def __init__(self, **options):
        api, self.gate, self.keys = FastAPI(), asyncio.Event(), []
        self.app = synod.Service("shop", api, **options)
        orders = self.app.table("/orders/{id}", Order)

        @api.post("/orders")
        async def order():
            self.keys.append(synod.current_run().key)
            number = len(self.keys)
            await self.gate.wait()
            return (await orders.add(Order(number))).id

        @api.post("/carts")
        async def cart():
            async with httpx.AsyncClient(transport=synod.Transport(self.app.cell)) as http:
                return (await http.post("http://shop/orders")).status_code

    @contextlib.asynccontextmanager
    async def served(self):
        async with self.app, httpx.AsyncClient(transport=httpx.ASGITransport(self.app), base_url="http://shop") as http:
            yield http

    def waiting(self):
        return sum(busy.waiting for busy in self.app._instance.ownership.keyless.busy_keys())


def limit(monkeypatch, **limits):
    monkeypatch.setattr(_dispatcher, "KEYLESS_WRITE", Creates(synod.Keyed(read_only=True, **limits)))


async def test_requests_run_concurrently_without_a_key():
    shop = Shop()
    async with shop.served() as http:
        requests = asyncio.gather(http.post("/orders"), http.post("/orders"))
        await wait_until(lambda: len(shop.keys) == 2)
        shop.gate.set()
        assert sorted(response.json() for response in await requests) == [1, 2]
    assert shop.keys == ["", ""]


async def test_a_request_may_call_its_own_service():
    shop = Shop()
    shop.gate.set()
    async with shop.served() as http:
        assert (await http.post("/carts")).json() == 200


async def test_a_request_has_a_time_limit(monkeypatch):
    limit(monkeypatch, run_s=0.01)
    async with Shop().served() as http:
        response = await http.post("/orders")
    assert response.status_code == 504
    assert "the request POST /orders was cancelled: it took more than 0.01 s" in response.text


async def test_a_shutdown_waits_for_a_request_and_then_cancels_it():
    shop = Shop(drain_s=0.01)
    async with shop.served() as http:
        request = asyncio.create_task(http.post("/orders"))
        await wait_until(lambda: shop.keys)
        ownership = shop.app._instance.ownership
        await shop.app.close()
        assert not ownership.has_runs
        assert "its instance is shutting down" in (await request).text


async def test_a_shutdown_lets_a_request_commit():
    shop = Shop()
    async with shop.served() as http:
        request = asyncio.create_task(http.post("/orders"))
        await wait_until(lambda: shop.keys)
        keyless = shop.app._instance.ownership.keyless
        closing = asyncio.create_task(shop.app.close())
        await wait_until(lambda: keyless._idle_waiters or closing.done())
        shop.gate.set()
        assert (await request).json() == 1
        await closing


async def test_retries_wait_for_the_first_attempt_and_get_its_response(monkeypatch):
    limit(monkeypatch, wait_s=60.0)
    shop = Shop()
    async with shop.served() as http:
        attempts = [asyncio.create_task(http.post("/orders", headers=SAME)) for _ in range(4)]
        await wait_until(lambda: shop.waiting() == 3 or len(shop.keys) > 1)
        attempts.pop(1).cancel()
        shop.gate.set()
        assert [(await attempt).json() for attempt in attempts] == [1, 1, 1]
        await wait_until(lambda: not shop.app.has_runs)
    assert len(shop.keys) == 1


async def test_a_retry_that_waits_too_long_may_have_been_applied(monkeypatch):
    limit(monkeypatch, wait_s=0.01)
    shop = Shop()
    async with shop.served() as http:
        first = asyncio.create_task(http.post("/orders", headers=SAME))
        await wait_until(lambda: shop.keys)
        retry = await http.post("/orders", headers=SAME)
        assert (retry.status_code, retry.json()["applied"], shop.waiting()) == (423, "perhaps", 0)
        shop.gate.set()
        assert (await first).json() == 1


async def test_the_retries_that_wait_take_limited_memory(monkeypatch):
    limit(monkeypatch, wait_s=60.0)
    monkeypatch.setattr(_keyless, "WAITING_MIN", 1)
    monkeypatch.setattr(_keyless, "WAITING_BYTES_MAX", 250_000)
    shop = Shop()
    async with shop.served() as http:
        attempts = [asyncio.create_task(http.post("/orders", headers=SAME, content=b"x" * 100_000)) for _ in range(6)]
        await wait_until(lambda: shop.waiting() + sum(attempt.done() for attempt in attempts) == 5 and shop.keys)
        shop.gate.set()
        responses = await asyncio.gather(*attempts)
    assert sorted(response.status_code for response in responses) == [200, 200, 200, 200, 423, 423]
    assert {response.json()["applied"] for response in responses if response.status_code == 423} == {"perhaps"}


@contextlib.asynccontextmanager
async def wiki(*, has_tables=True, atomic=None):
    """Serve pages whose keys are their paths. The key of `/` is empty, like that of a request that has none."""
    api = FastAPI()
    app = synod.Service("wiki", api, state=True, atomic=atomic)
    if has_tables:
        app.table("/orders/{id}", Order)

    async def status_of(method, path):
        async with httpx.AsyncClient(transport=synod.Transport(app.cell)) as http:
            return (await http.request(method, f"http://wiki{path}")).status_code

    @api.put("/{page:path}")
    @synod.writes()
    async def edit(then: str = ""):
        state = synod.state()
        state["edits"] = state.get("edits", 0) + 1
        return await status_of(*then.split()) if then else state["edits"]

    @api.post("/reports")
    async def report(then: str = ""):
        return await status_of(*then.split()) if then else await app.state_of("/")

    async with app, httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://wiki") as http:
        yield http


@pytest.mark.parametrize(("has_tables", "atomic"), [(False, True), (True, True), (True, None)])
async def test_the_empty_key_of_the_root_path_is_a_key(has_tables, atomic):
    async with wiki(has_tables=has_tables, atomic=atomic) as http:
        assert [(await http.put("/")).json() for _ in range(2)] == [1, 2]
        assert (await http.post("/reports")).json() == {"edits": 2}


@pytest.mark.parametrize(
    ("first", "then", "status"),
    [
        ("PUT /", "PUT /", 409),
        ("PUT /", "POST /reports", 200),
        ("POST /reports", "PUT /", 200),
        ("POST /reports", "POST /reports", 200),
    ],
)
async def test_only_the_holder_of_the_root_path_would_wait_for_itself(first, then, status):
    async with wiki() as http:
        assert (await http.request(*first.split(), params={"then": then})).json() == status
