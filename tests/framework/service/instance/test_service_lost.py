"""An instance that dies without a supervisor: the others notice it before its session is over."""

import asyncio
import contextlib
import sys

import httpx2
import pytest
from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route

import synod
from client.client_systems import wait_until
from synod.framework.http.peers._connection import Broken
from synod.service import KeyedFunction

APP = """
import asyncio, os, sys
import synod
from synod.framework.service.instance import _instance

_instance.SESSION_MS = 60_000     # so that its end plays no part

async def main():
    service = synod.Service(sys.argv[2], cell=sys.argv[1], key="/items/{sku}", fenced=True)
    async with service:
        print(service._instance.name, flush=True)
        await asyncio.Event().wait()

asyncio.run(main())
"""


async def test_a_call_whose_answer_breaks_off_has_an_unknown_outcome():
    """The owner of its key died between two parts of the answer."""

    class Caller:
        name, catalog = "orders", None

        async def call(self, _new_write, _send) -> None:
            raise Broken("the connection was lost", is_begun=True)

    async def pay(order: str) -> None: ...

    with pytest.raises(synod.OutcomeUnknown, match="its result was lost"):
        await KeyedFunction(Caller(), pay, synod.Keyed(key="/orders/{order}"))("17")


async def test_an_instance_that_waits_for_the_shards_of_a_lost_one_stays_ready(local_hosts, cell, unique):
    """Otherwise a load balancer would take all others away when one is lost."""
    async with synod.Service(unique, key="/items/{sku}", cell=local_hosts) as service:
        ownership = service._instance.ownership
        assert ownership.is_ready
        path = f"/shards/{unique}/owners/000"
        (holder,) = await cell.children(path)
        lock = cell.lock(path)
        taking = asyncio.create_task(lock.acquire())
        async for change in cell.watch(path, children=True):
            if len(change.children) == 2:
                break
        await cell.delete(f"{path}/{holder}")
        await taking
        await wait_until(lambda: not ownership.shards[0].queue.is_open, "the loss of the shard")
        assert ownership.is_ready
        await lock.release()


async def item(request):
    return JSONResponse({"token": synod.current_run().token})


async def test_the_keys_of_a_killed_instance_are_served_while_its_session_lasts(local_hosts, cell, unique):
    """The service is fenced, so the store would refuse the instance if it lived."""
    app = Starlette(routes=[Route("/items/{sku}", item, methods=["POST"])])
    keys = {"/items/{sku}": synod.Keyed(wait_s=50.0)}
    async with contextlib.AsyncExitStack() as stack:
        for _ in range(2):
            service = synod.Service(unique, app, keys=keys, cell=local_hosts, fenced=True)
            await stack.enter_async_context(service)
        dies = await asyncio.create_subprocess_exec(
            sys.executable, "-c", APP, local_hosts, unique, stdout=asyncio.subprocess.PIPE
        )
        try:
            name = (await dies.stdout.readline()).decode().strip()
            directory = service._instance.ownership.directory
            await wait_until(lambda: len(directory.table.shards_of(name)) >= 10, "its third of the keys")
        finally:
            dies.kill()
            await dies.wait()
        outside = httpx2.ASGITransport(service)
        async with httpx2.AsyncClient(transport=outside, base_url="http://outside", timeout=60.0) as http:
            answers = await asyncio.gather(*(http.post(f"/items/{sku}") for sku in range(100)))
        assert {answer.status_code for answer in answers} == {200}
        assert name in await cell.children(f"/shards/{unique}/instances")


@pytest.mark.slow
async def test_a_write_that_outlives_the_instance_that_forwarded_it_has_an_unknown_outcome(local_hosts, unique):
    """That instance can no longer retry the write, so the client must."""
    is_running, may_end = asyncio.Event(), asyncio.Event()

    async def slow(_request):
        is_running.set()
        await may_end.wait()
        return JSONResponse({})

    def service() -> synod.Service:
        app = Starlette(routes=[Route("/items/{sku}", slow, methods=["POST"])])
        return synod.Service(unique, app, key="/items/{sku}", cell=local_hosts, fenced=True)

    async with service() as owner, contextlib.AsyncExitStack() as stack:
        forwarder = await stack.enter_async_context(service())
        ownership = forwarder._instance.ownership
        await wait_until(lambda: any(shard.is_wanted for shard in ownership.shards), "the new plan")
        paths = (f"/items/{number}" for number in range(1_000))
        path = next(path for path in paths if ownership.directory.owner_of(path).name == owner._instance.name)
        async with httpx2.AsyncClient(transport=httpx2.ASGITransport(forwarder), base_url="http://shop") as client:
            write = asyncio.create_task(client.post(path, headers={"Idempotency-Key": "1"}))
            await is_running.wait()
            await stack.aclose()
            try:
                response = await write
            finally:
                may_end.set()
    assert response.status_code == 502
    assert "this instance has shut down" in response.json()["detail"]
