"""nginx and HAProxy in front of `synod run`, with the configurations of the manual."""

import contextlib
import http.client
import json
import signal
import subprocess

import pytest

import synod
from _cells import clean_environment, free_ports
from _waiting import wait_for
from tools.runner.runner_guide import configuration
from tools.runner.runner_process import Running, refuses, seen_during

APP = """
import asyncio
import os
from pathlib import Path
from starlette.applications import Starlette
from starlette.responses import JSONResponse, StreamingResponse
from starlette.routing import Route

async def item(request):
    size = 0
    async for part in request.stream():
        size += len(part)
    return JSONResponse({"pid": os.getpid(), "size": size, "url": str(request.url), "caller": request.client.host})

async def parts():
    yield "first"
    while not Path("go-on").exists():
        await asyncio.sleep(0.01)
    yield " second"

async def stream(request):
    return StreamingResponse(parts())

app = Starlette(routes=[Route("/items/{sku}", item, methods=["POST"]), Route("/items/{sku}/parts", stream, methods=["POST"])])
"""


def post(connection: http.client.HTTPConnection, path: str, body: bytes = b"") -> tuple[int, dict]:
    connection.request("POST", path, body=body)
    answer = connection.getresponse()
    return answer.status, json.loads(answer.read())


@pytest.fixture
def local_cell():
    """The addresses of a cell for all machines."""
    with synod.local() as cell:
        yield cell.hosts


@pytest.mark.sampled(every=2)
@pytest.mark.slow
@pytest.mark.parametrize(
    "proxy",
    [
        pytest.param("nginx", marks=pytest.mark.requires("nginx")),
        pytest.param("haproxy", marks=pytest.mark.requires("haproxy")),
    ],
)
def test_the_proxies_of_the_guide(tmp_path, proxy, local_cell):
    """Callers see no restart, and no machine that leaves.

    Large bodies, streamed answers and the caller's address pass through, also to other owners.
    """
    environment = clean_environment(PYTHONUNBUFFERED="1", SYNOD_CELL=local_cell)
    running, other = (Running(tmp_path, instances, APP, env=environment) for instances in (2, 1))
    (port,) = free_ports(1)
    command = configuration(proxy, tmp_path, port, (running.port, other.port))
    running.wait_said("2 instances at")
    other.wait_said("1 instance at")
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
    with subprocess.Popen(command) as started, contextlib.closing(connection):
        try:

            def answers() -> bool:
                try:
                    return post(connection, "/items/0")[0] == 200
                except OSError:
                    connection.close()
                    return False

            wait_for(lambda: answers() or started.poll() is not None, "the proxy")
            seen = [post(connection, f"/items/{sku}", b"x" * 3_000_000)[1] for sku in range(12)]
            assert {answer["size"] for answer in seen} == {3_000_000}
            assert {answer["caller"] for answer in seen} == {"127.0.0.1"}
            assert seen[5]["url"] == f"http://127.0.0.1:{port}/items/5"
            assert len({answer["pid"] for answer in seen}) > 1

            connection.request("POST", "/items/1/parts", body=b"")
            answer = connection.getresponse()
            assert answer.read(5) == b"first"
            (tmp_path / "go-on").touch()
            assert answer.read() == b" second"

            assert seen_during(port, running.restart) == {200}
            assert seen_during(port, lambda: leave(running, port)) == {200}
        finally:
            started.terminate()
            running.end()
            other.end()


def leave(running: Running, port: int) -> None:
    """Stop the command while a run is under way, and let that end when the port has been closed for some requests."""
    (running.directory / "go-on").unlink()
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", running.port, timeout=60)) as connection:
        connection.request("POST", "/items/long/parts", body=b"")
        answer = connection.getresponse()
        running.process.send_signal(signal.SIGTERM)
        wait_for(lambda: refuses(running.port), "a closed port")
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as through_proxy:
            assert {post(through_proxy, f"/items/{sku}")[0] for sku in range(20)} == {200}
        (running.directory / "go-on").touch()
        assert answer.read() == b"first second"
