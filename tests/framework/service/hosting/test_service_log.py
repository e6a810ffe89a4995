"""What a write leaves in the log: a warning for a broken promise, and no error for an ordinary cancellation."""

import asyncio
import contextlib
import logging
import socket
import sqlite3

import httpx2
import pytest
import uvicorn
from fastapi import BackgroundTasks, FastAPI, HTTPException
from fastapi.responses import StreamingResponse

import synod
from client.client_systems import wait_until


def complaints(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


async def test_a_write_without_a_fenced_block_is_reported_once_for_each_route(local_hosts, unique, caplog):
    api = FastAPI()

    @api.post("/orders/{order}/forgotten")
    async def forgotten(order: str): ...

    @api.post("/orders/{order}/refused")
    async def refused(order: str):
        raise HTTPException(404)

    @api.post("/orders/{order}/right")
    async def right(order: str):
        with contextlib.closing(sqlite3.connect(":memory:")) as database, synod.fenced(database):
            pass

    service = synod.Service(unique, api, key="/orders/{order}", fenced=True, cell=local_hosts)
    async with service, httpx2.AsyncClient(transport=httpx2.ASGITransport(service), base_url="http://shop") as http:
        for path in ("a/right", "a/right/", "a/refused", "a/forgotten", "b/forgotten"):
            await http.post(f"/orders/{path}")
    [warning] = complaints(caplog)
    assert "POST /orders/a/forgotten succeeded without a synod.fenced block" in warning


async def test_the_warning_of_an_atomic_service_names_only_its_own_option(local_hosts, unique, caplog):
    api = FastAPI()

    @api.post("/accounts/{name}/ping")
    async def ping(name: str): ...

    service = synod.Service(unique, api, key="/accounts/{name}", state=True, atomic=True, cell=local_hosts)
    async with service, httpx2.AsyncClient(transport=httpx2.ASGITransport(service), base_url="http://bank") as http:
        await http.post("/accounts/ann/ping")
    [warning] = complaints(caplog)
    assert all(part in warning for part in ("ann/ping succeeded, but saved no state", "`await`", "atomic=True"))
    assert "fenced=True" not in warning


def chat(started):
    api = FastAPI()

    async def generate():
        started.set()
        await asyncio.Event().wait()

    async def words():
        yield "first"
        await generate()

    @api.post("/chats/{chat}/background")
    async def background(chat: str, tasks: BackgroundTasks):
        tasks.add_task(generate)

    @api.post("/chats/{chat}/stream")
    async def stream(chat: str):
        return StreamingResponse(words())

    @api.post("/chats/{chat}/cancel")
    @synod.writes(busy="replace")
    async def cancel(chat: str): ...

    return api


@contextlib.asynccontextmanager
async def under_uvicorn(service):
    with socket.create_server(("127.0.0.1", 0)) as listening:
        server = uvicorn.Server(uvicorn.Config(service, log_config=None, ws="none"))
        serving = asyncio.create_task(server.serve([listening]))
        try:
            await wait_until(lambda: server.started, "the server")
            address = f"http://127.0.0.1:{listening.getsockname()[1]}"
            async with httpx2.AsyncClient(base_url=address, timeout=60, trust_env=False) as http:
                yield http
        finally:
            server.should_exit = True
            await serving


async def test_a_cancel_button_logs_no_error(local_hosts, unique, caplog, monkeypatch):
    """Neither at the owner of the key nor at the instance that forwards the request. The stream still breaks off."""
    monkeypatch.setattr(logging.getLogger("uvicorn"), "propagate", True)
    caplog.set_level(logging.INFO, "synod.service")
    started = asyncio.Event()
    one, two = (synod.Service(unique, chat(started), key="/chats/{chat}", cell=local_hosts) for _ in range(2))
    async with under_uvicorn(one) as first, under_uvicorn(two) as second:
        for http in (first, second):  # one of them is not the owner
            started.clear()
            assert (await http.post("/chats/a/background")).is_success
            await started.wait()
            assert (await http.post("/chats/a/cancel")).is_success
            async with http.stream("POST", "/chats/a/stream") as response:
                assert (await http.post("/chats/a/cancel")).is_success
                with pytest.raises(httpx2.TransportError):
                    await response.aread()
    assert [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR] == []
    assert "the background task of POST /chats/a/background was stopped" in caplog.text
    assert "the response to a write to /chats/a was cut short" in caplog.text
