"""What can still reach an instance while it closes its client, which takes long if the cell does not respond."""

import asyncio
import contextlib
import logging

import httpx2
import pytest
from fastapi import FastAPI

import synod
from client.client_systems import wait_until


@contextlib.asynccontextmanager
async def closing_its_client(name):
    """Yield a service that has stopped everything but its client."""
    api = FastAPI()
    api.post("/items/{sku}")(lambda sku: synod.state().update(sku=sku))

    service = synod.Service(name, api, key="/items/{sku}", state=True)
    await service.start()
    is_closing, may_close = asyncio.Event(), asyncio.Event()

    async def close_slowly():
        is_closing.set()
        await may_close.wait()

    service._instance._session.push_async_callback(close_slowly)
    closing = asyncio.create_task(service.close())
    await is_closing.wait()
    try:
        yield service
    finally:
        may_close.set()
        await closing


@pytest.mark.usefixtures("synod_cell")
@pytest.mark.parametrize(("method", "path"), [("POST", "/items/a"), ("GET", "/.synod/ready")])
async def test_a_first_request_is_told_to_go_elsewhere(unique, method, path):
    """The first request from a server makes the service look at its client."""
    async with (
        closing_its_client(unique) as service,
        httpx2.AsyncClient(transport=httpx2.ASGITransport(service), base_url="http://shop") as http,
    ):
        assert (await http.request(method, path)).status_code == 503


async def test_a_lost_connection_is_no_error(synod_cell, unique, caplog):
    async with closing_its_client(unique) as service:
        synod_cell.cut(seconds=600)
        await wait_until(lambda: "the cell is not responding" in caplog.text, "the warning")
        synod_cell.cut(seconds=0)
        await wait_until(lambda: service.cell.state == "connected", "the reconnect")
    assert not [record for record in caplog.records if record.levelno >= logging.ERROR]
