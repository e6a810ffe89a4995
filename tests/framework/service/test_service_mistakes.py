"""What goes wrong around a `synod.Service` has a clear answer or a line in the log."""

import asyncio
import contextlib
import sqlite3

import httpx2
import pytest
from fastapi import FastAPI, Request

import synod
from _cells import free_ports
from client.client_systems import wait_until
from framework.service.service_world import local_cell
from synod.framework.shards import _cancellation


def shop() -> FastAPI:
    app = FastAPI()

    @app.post("/items/{sku}")
    async def item(sku: str) -> str:
        return synod.current_run().key

    @app.get("/items/{sku}")
    async def read(sku: str) -> str:
        return sku

    return app


def outside(service: synod.Service) -> httpx2.AsyncClient:
    transport = httpx2.ASGITransport(service, raise_app_exceptions=False)
    return httpx2.AsyncClient(transport=transport, base_url="http://outside", timeout=60.0)


async def test_a_key_that_is_too_long_is_refused(local_hosts, unique):
    async with synod.Service(unique, shop(), key="/items/{sku}", cell=local_hosts) as service, outside(service) as http:
        answer = await http.post(f"/items/{'x' * 1100}")
        assert (answer.status_code, answer.headers["synod-applied"]) == (414, "no")
        answer = await http.post("/items/1", headers={"idempotency-key": "x" * 1100})
        assert (answer.status_code, answer.headers["synod-applied"]) == (400, "no")


async def test_a_handler_that_raises_after_half_a_write_has_written_nothing(local_hosts, unique, tmp_path):
    """Inside `synod.fenced`. The key is free for the next request, which the half write does not disturb."""
    app = FastAPI()
    database = tmp_path / "items.db"
    with contextlib.closing(sqlite3.connect(database, isolation_level=None)) as connection:
        connection.execute("CREATE TABLE items (sku TEXT)")

    @app.post("/items/{sku}")
    def add(sku: str, fails: bool = False) -> int:
        with contextlib.closing(sqlite3.connect(database, isolation_level=None)) as connection:
            with synod.fenced(connection):
                connection.execute("INSERT INTO items VALUES (?)", (sku,))
                if fails:
                    raise ValueError("half a write")
            return connection.execute("SELECT count(*) FROM items").fetchone()[0]

    async with synod.Service(unique, app, key="/items/{sku}", cell=local_hosts) as service, outside(service) as http:
        failed = await http.post("/items/1?fails=true")
        assert (failed.status_code, "synod-applied" in failed.headers) == (500, False)
        assert (await http.post("/items/1")).json() == 1


async def test_a_cell_that_is_away_at_the_start_is_named(unique):
    """A server without a lifespan learns of it with a request, which was not applied, and may be sent again."""
    (port,) = free_ports(1)
    service = synod.Service(unique, shop(), key="/items/{sku}", cell=f"127.0.0.1:{port}")
    async with outside(service) as http:
        answer = await http.post("/items/1")
    assert (answer.status_code, answer.headers["synod-applied"]) == (503, "no")
    assert f"127.0.0.1:{port}" in answer.json()["detail"]


async def test_a_cell_that_goes_away_later_stops_writes_only(unique, caplog):
    """Reads go on; a write hears that it was not applied."""
    keys = {"/items/{sku}": synod.Keyed(wait_s=0.1)}
    with local_cell() as cell:
        service = synod.Service(unique, shop(), keys=keys, cell=cell.hosts, session_timeout_ms=4_000)
        await service.start()
    try:
        async with outside(service) as http:
            await wait_until(lambda: "the cell is not responding" in caplog.text, "the line in the log")
            # Between two looks, because nothing tells of the end of the lease.
            while (answer := await http.post("/items/1")).is_success:  # noqa: ASYNC110
                await asyncio.sleep(0.1)
            assert answer.status_code in (423, 503)
            assert answer.headers["synod-applied"] == "no"
            assert (await http.get("/items/1")).json() == "1"
    finally:
        await service.close()


async def test_a_run_that_ignores_cancelling_is_logged(local_hosts, unique, caplog, monkeypatch):
    """Its key stays taken, so the log names the run."""
    monkeypatch.setattr(_cancellation, "OVERDUE_S", 0.1)
    app, gate = FastAPI(), asyncio.Event()

    @app.post("/items/{sku}")
    async def stubborn(sku: str) -> str:
        while not gate.is_set():
            with contextlib.suppress(asyncio.CancelledError):
                await gate.wait()
        return "done"

    keys = {"/items/{sku}": synod.Keyed(wait_s=0.1, run_s=0.1)}
    async with synod.Service(unique, app, keys=keys, cell=local_hosts) as service, outside(service) as http:
        first = asyncio.create_task(http.post("/items/1"))
        await wait_until(lambda: "The key stays busy until it finishes: POST /items/1" in caplog.text, "the line")
        assert (await http.post("/items/1")).status_code == 423
        gate.set()
        assert (await first).text == '"done"'


@pytest.mark.parametrize("where", ["keys", "mark"])
async def test_a_template_that_is_also_in_key_keeps_its_options(local_hosts, unique, where):
    """`key` has no options, so it must not replace `busy` and the limits with the defaults."""
    app, template = FastAPI(), "POST /items/{sku}"

    @app.post("/items/{sku}")
    async def slow(sku: str) -> None:
        await asyncio.Event().wait()

    keys = {template: synod.Keyed(run_s=0.01)} if where == "keys" else None
    if where == "mark":
        synod.writes(run_s=0.01)(slow)
    service = synod.Service(unique, app, key=template, keys=keys, cell=local_hosts)
    async with service, outside(service) as http, asyncio.timeout(10):
        assert "more than 0.01 s" in (await http.post("/items/1")).text


async def test_two_applications_with_one_name_are_noticed(local_hosts, unique, caplog):
    """Each gets requests that only the other one knows."""
    chats = FastAPI()
    one = synod.Service(unique, shop(), key="/items/{sku}", cell=local_hosts)
    two = synod.Service(unique, chats, key="/chats/{chat}", cell=local_hosts)
    async with one, two, outside(one) as http:
        statuses = set()
        while 404 not in statuses:  # until the second one has got its share of the keys
            statuses |= {(await http.post(f"/items/{sku}")).status_code for sku in range(20)}
            await asyncio.sleep(0.1)  # between two looks; a loop that is always busy delays the hand-over
    assert "two applications use the same service name" in caplog.text


async def test_two_services_in_one_process_do_not_disturb_each_other(local_hosts, unique):
    async with (
        synod.Service(f"{unique}a", shop(), key="/items/{sku}", cell=local_hosts) as one,
        synod.Service(f"{unique}b", shop(), key="/items/{sku}", cell=local_hosts) as two,
    ):
        for service in (one, two):
            async with outside(service) as http:
                assert (await http.post("/items/1")).json() == "/items/1"


async def test_headers_of_the_cluster_from_outside_reach_no_application(local_hosts, unique):
    app = FastAPI()

    @app.post("/items/{sku}")
    async def item(sku: str, request: Request) -> list[str]:
        return [name for name in request.headers if name.startswith("synod-")]

    async with synod.Service(unique, app, key="/items/{sku}", cell=local_hosts) as service, outside(service) as http:
        forged = {"synod-chain": "/items/1", "Synod-Caller": '["https"]', "synod-secret": "x"}
        assert (await http.post("/items/1", headers=forged)).json() == []
