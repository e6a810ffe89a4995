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
from _forks import started
from client.client_systems import PATIENCE_S, wait_until
from framework.django_urls import urls
from framework.state.changes.live_guide import CODE
from synod.base import QuotaExceeded
from synod.framework.state.changes import _watchers


@pytest.fixture
def guide(synod_cell):
    exec(CODE, names := {})
    return names


def with_fastapi(guide, _urls):
    return guide["api"]


def with_starlette(guide, _urls):
    async def live(request):
        return await guide["live"](request.path_params["name"])

    async def live_socket(socket):
        await guide["live_socket"](socket.path_params["name"], socket)

    return Starlette(
        routes=[Route("/members/{name}/live", live), WebSocketRoute("/members/{name}/socket", live_socket)]
    )


def with_litestar(guide, _urls):
    @litestar.get("/members/{name:str}/live")
    async def live() -> Stream:
        return Stream(guide["events"]("/members/a"), media_type="text/event-stream")

    @litestar.websocket("/members/{name:str}/socket")
    async def live_socket(socket: litestar.WebSocket) -> None:
        await guide["live_socket"]("a", socket)

    return litestar.Litestar([live, live_socket], logging_config=None)


def with_django(guide, urls):
    async def live(request, name):
        return StreamingHttpResponse(guide["events"](f"/members/{name}"), content_type="text/event-stream")

    urls.urlpatterns = [path("members/<name>/live", live)]
    return ASGIHandler()


@contextlib.asynccontextmanager
async def sse(port):
    url = f"http://127.0.0.1:{port}/members/a/live"
    async with httpx2.AsyncClient(timeout=PATIENCE_S) as client, client.stream("GET", url) as response:
        yield (line[5:].replace(" ", "") async for line in response.aiter_lines() if line.startswith("data:"))


@contextlib.asynccontextmanager
async def websocket(port):
    async with websockets.connect(f"ws://127.0.0.1:{port}/members/a/socket") as socket:
        yield aiter(socket)


@pytest.mark.parametrize(
    ("make", "view"),
    [(make, view) for make in (with_fastapi, with_starlette, with_litestar) for view in (sse, websocket)]
    + [(with_django, sse)],
)
async def test_a_client_gets_changes_and_its_disconnection_releases_the_key(make, view, guide, urls, monkeypatch):
    monkeypatch.setattr(_watchers, "WATCHED_KEYS_MAX", 1)
    app = guide["app"] = synod.Service("library", make(guide, urls), key="/members/{name}", state=True, atomic=False)
    borrow = app.writes(key="/members/{name}")(guide["borrow"])

    async def is_released():
        with contextlib.suppress(QuotaExceeded):
            return await anext(app.watch("/members/b")) == {}

    [port] = free_ports(1)
    server = uvicorn.Server(uvicorn.Config(app, port=port, log_config=None, ws="websockets-sansio"))
    serving = asyncio.create_task(server.serve())
    try:
        await wait_until(lambda: server.started, "the server")
        async with view(port) as states:
            assert await anext(states) == "{}"
            await borrow("a")
            assert await anext(states) == '{"borrowed":1}'
            assert not await is_released()
        await wait_until(is_released, "the release of the key")
    finally:
        server.should_exit = True
        await serving


@pytest.mark.parametrize("has_lifespan", [True, False])
def test_a_test_client_watches_through_a_websocket(guide, has_lifespan):
    client = TestClient(guide["app"])
    with client if has_lifespan else contextlib.nullcontext():
        for borrowed in (1, 2):
            with client.websocket_connect("/members/a/socket") as socket:
                assert socket.receive_json().get("borrowed", 0) == borrowed - 1
                client.post("/members/a")
                assert socket.receive_json() == {"borrowed": borrowed}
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
