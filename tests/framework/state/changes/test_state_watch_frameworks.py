"""The live views of the guide work in each web framework, release their keys, and do not delay a shutdown."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

import asyncio
import contextlib
import signal
import subprocess
import sys

import httpx2
import litestar
import pytest
import uvicorn
import websockets
from bench.peers import free_ports
from django.core.handlers.asgi import ASGIHandler
from django.http import StreamingHttpResponse
from django.urls import path
from litestar.response import Stream
from starlette.applications import Starlette
from starlette.routing import Route, WebSocketRoute
from starlette.testclient import TestClient

import synod
from _cells import clean_environment
from _docs import example, page
from _forks import started
from client.client_systems import PATIENCE_S, wait_until
from framework.django_urls import urls
from synod.base import QuotaExceeded
from synod.framework.state.changes import _watchers

CODE = "\n".join(example(page("guide/timers-and-messages"), name) for name in ("sse", "websocket"))


@pytest.fixture
def guide(synod_cell):
    exec(CODE, names := {})
    return names


def with_fastapi(guide, _urls):
    return guide["api"]


def with_starlette(guide, _urls):
    async def live(request):
        return await guide["live"](request.path_params["sku"])

    async def live_socket(socket):
        await guide["live_socket"](socket.path_params["sku"], socket)

    return Starlette(routes=[Route("/items/{sku}/live", live), WebSocketRoute("/items/{sku}/socket", live_socket)])


def with_litestar(guide, _urls):
    @litestar.get("/items/{sku:str}/live")
    async def live() -> Stream:
        return Stream(guide["events"]("/items/a"), media_type="text/event-stream")

    @litestar.websocket("/items/{sku:str}/socket")
    async def live_socket(socket: litestar.WebSocket) -> None:
        await guide["live_socket"]("a", socket)

    return litestar.Litestar([live, live_socket], logging_config=None)


def with_django(guide, urls):
    async def live(request, sku):
        return StreamingHttpResponse(guide["events"](f"/items/{sku}"), content_type="text/event-stream")

    urls.urlpatterns = [path("items/<sku>/live", live)]
    return ASGIHandler()


@contextlib.asynccontextmanager
async def sse(port):
    url = f"http://127.0.0.1:{port}/items/a/live"
    async with httpx2.AsyncClient(timeout=PATIENCE_S) as client, client.stream("GET", url) as response:
        yield (line[5:].replace(" ", "") async for line in response.aiter_lines() if line.startswith("data:"))


@contextlib.asynccontextmanager
async def websocket(port):
    async with websockets.connect(f"ws://127.0.0.1:{port}/items/a/socket") as socket:
        yield aiter(socket)


@pytest.mark.parametrize(
    ("make", "view"),
    [(make, view) for make in (with_fastapi, with_starlette, with_litestar) for view in (sse, websocket)]
    + [(with_django, sse)],
)
async def test_a_client_gets_changes_and_its_disconnection_releases_the_key(make, view, guide, urls, monkeypatch):
    monkeypatch.setattr(_watchers, "WATCHED_KEYS_MAX", 1)
    app = guide["app"] = synod.Service("shop", make(guide, urls), key="/items/{sku}", state=True)
    restock = app.writes(key="/items/{sku}")(guide["restock"])

    async def is_released():
        with contextlib.suppress(QuotaExceeded):
            return await anext(app.watch("/items/b")) == {}

    [port] = free_ports(1)
    server = uvicorn.Server(uvicorn.Config(app, port=port, log_config=None, ws="websockets-sansio"))
    serving = asyncio.create_task(server.serve())
    try:
        await wait_until(lambda: server.started, "the server")
        async with view(port) as states:
            assert await anext(states) == "{}"
            await restock("a")
            assert await anext(states) == '{"stock":1}'
            assert not await is_released()
        await wait_until(is_released, "the release of the key")
    finally:
        server.should_exit = True
        await serving


@pytest.mark.parametrize("has_lifespan", [True, False])
def test_a_test_client_watches_through_a_websocket(guide, has_lifespan):
    client = TestClient(guide["app"])
    with client if has_lifespan else contextlib.nullcontext():
        for stock in (1, 2):
            with client.websocket_connect("/items/a/socket") as socket:
                assert socket.receive_json().get("stock", 0) == stock - 1
                client.post("/items/a")
                assert socket.receive_json() == {"stock": stock}
                if not has_lifespan:
                    socket.portal.call(guide["app"].close)


@pytest.mark.slow
async def test_synod_run_ends_open_streams_cleanly(tmp_path):
    (tmp_path / "live.py").write_text(CODE)
    [port] = free_ports(1)
    command = [sys.executable, "-m", "synod", "run", "live:app", "--port", str(port)]
    environment = clean_environment(PYTHONUNBUFFERED="1")
    with started(command, cwd=tmp_path, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as running:
        try:
            assert running.stdout.readline().startswith(b"1 instance")
            async with sse(port) as events, websocket(port) as messages:
                assert await anext(events) == await anext(messages) == "{}"
                running.send_signal(signal.SIGTERM)
                assert [event async for event in events] == []  # a cancelled stream would raise
                with pytest.raises(websockets.ConnectionClosed, match="1012"):
                    await anext(messages)
            assert b"Traceback" not in running.communicate(timeout=PATIENCE_S)[1]
            assert running.returncode == 0
        finally:
            running.terminate()
