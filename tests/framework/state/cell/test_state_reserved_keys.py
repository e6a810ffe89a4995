"""A visitor cannot escape the quota of stored responses with a key that looks generated."""

import asyncio
import contextlib

import httpx2
import pytest
from fastapi import FastAPI, Request

import synod
from framework.service_kinds import both_kinds
from framework.state.cell.test_state_limits import LAYOUT, counting_shop, stored_below
from framework.state.state_world import once, problem, serving
from synod.framework.state.cell import Quotas

pytestmark = pytest.mark.usefixtures("synod_cell")


@pytest.mark.parametrize("is_gateway", [False, True], ids=["public port", "gateway"])
@both_kinds
async def test_a_visitors_reserved_key_counts_toward_the_quota_and_stays_idempotent(kind, is_gateway):
    """A gateway passes the visitor's headers on to the internal port."""
    async with contextlib.AsyncExitStack() as stack:
        client = await stack.enter_async_context(serving(service := counting_shop(kind, fenced=True).service))
        if is_gateway:
            gateway = httpx2.AsyncClient(transport=synod.Transport(service.cell), base_url="http://shop")
            client = await stack.enter_async_context(gateway)
        await Quotas(service.cell).change(LAYOUT.answers, entries_max=1, size_max=10_000)
        for key in ("synod-retry-1", "synod-retry-1", '"synod-retry-1"'):
            assert (await client.post("/items/a", headers=once(key))).json() == {"n": 1}
        for values in (
            [b"synod-retry-auto-2"],
            [b"synod-retry-synod-retry-2"],
            [b'\xa0""synod-retry-2"'],
            [b"SYNOD-RETRY-2"],
            [b"synod-retry-2", b"other"],
            [b'""', b"synod-retry-2"],
        ):
            response = await client.post("/items/a", headers=[(b"IDEMPOTENCY-key", value) for value in values])
            assert problem(response) == (507, "no"), values
        assert await stored_below(service.cell, LAYOUT.retries) == 0


@both_kinds
async def test_a_reserved_key_in_a_trailer_is_not_used(kind):
    """uvicorn appends trailers to the headers of a request that has already started."""
    headers, sent = [(b"idempotency-key", b"")], []

    async def receive():
        if len(headers) > 1:
            await asyncio.Event().wait()
        headers.append((b"idempotency-key", b"synod-retry-1"))
        return {"type": "http.request", "body": b"a"}

    async def send(message):
        sent.append(message)

    async with serving(service := counting_shop(kind).service):
        scope = {"type": "http", "method": "POST", "path": "/items/a", "query_string": b"", "headers": headers}
        await service(scope, receive, send)
        assert sent[0]["status"] == 200
        assert await stored_below(service.cell, LAYOUT.retries) == 0


async def test_a_handler_can_pass_on_its_own_generated_key_but_no_other():
    front, back = FastAPI(), FastAPI()

    @back.post("/items/{sku}")
    async def show(request: Request):
        return request.headers["idempotency-key"]

    @front.post("/items/{sku}")
    async def relay():
        own = synod.current_run().idempotency_key
        keys = own, f"{own}-pay", "synod-retry-1", "my-synod-retry-1"
        return [own, *[(await caller.post("http://back/items/a", headers=once(key))).json() for key in keys]]

    async with (
        synod.Service("front", front, key="/items/{sku}", state=True, fenced=True) as service,
        synod.Service("back", back, key="/items/{sku}"),
        httpx2.AsyncClient(transport=synod.Transport(service.cell)) as caller,
    ):
        own, *seen = (await caller.post("http://front/items/a")).json()
        assert own.startswith("synod-retry-")
        assert seen == [own, f"{own}-pay", "synod-visit-1", "my-synod-retry-1"]
        assert (await caller.post("http://front/items/a", headers=once("synod"))).json()[3] == "synod-visit-1"
