"""The examples in the guide to load balancing and service discovery run when they are pasted."""

import importlib.util
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from bench.peers import free_ports

import synod
from _docs import ROOT, example, page

needs_fastapi = pytest.mark.skipif(
    importlib.util.find_spec("fastapi") is None,
    reason="`make test-lowest` does not install FastAPI",
)

BALANCING = page("guide/load-balancing")
INVENTORY = ROOT / "examples" / "inventory.py"


@pytest.fixture
def environment() -> Iterator[dict[str, str]]:
    """The variables that the examples read, with a cell that is running."""
    with synod.local() as cell:
        yield {**os.environ, "PYTHONWARNINGS": "ignore", "SYNOD_CELL": cell.hosts, "PORT": str(free_ports(1)[0])}


def run(code: str, directory: Path, environment: dict[str, str] | None = None) -> list[str]:
    """Run an example as a file, and return its output. A warning fails it, unless PYTHONWARNINGS says otherwise."""
    script = directory / "example.py"
    script.write_text(code)
    environment = {"PYTHONWARNINGS": "error", **(environment or os.environ)}
    command = [sys.executable, str(script)]
    done = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.splitlines()


@needs_fastapi
def test_the_service_of_fastapi_runs_with_its_own_lifespan(tmp_path, environment):
    """The instance is registered while the application runs."""
    ask = """
from starlette.testclient import TestClient
with TestClient(app), synod.BlockingCell() as cell:
    print(app.state.registration.endpoint.address, len(cell.children("/services/mail")))
"""
    said = run(example(BALANCING, "registered") + ask, tmp_path, environment)
    assert said == [f"http://127.0.0.1:{environment['PORT']} 1"]


@needs_fastapi
def test_the_drain_route_of_the_service_drains_it(tmp_path, environment):
    """The route accepts GET, which is what a preStop hook sends."""
    ask = """
from starlette.testclient import TestClient
with TestClient(app) as client:
    print(client.get("/drain").json(), app.state.registration.endpoint.weight)
"""
    code = example(BALANCING, "registered") + example(BALANCING, "drain-route") + ask
    assert run(code, tmp_path, environment) == ["{'drained': True} 0"]


def test_the_service_with_a_database_runs(tmp_path, environment):
    """The client finds the service through the cell, and the second request reads what the first has stored."""
    (tmp_path / "inventory.py").write_text(INVENTORY.read_text())
    command = [sys.executable, "-m", "uvicorn", "inventory:app", "--port", environment["PORT"]]
    with subprocess.Popen(command, cwd=tmp_path, env=environment, stderr=subprocess.PIPE, text=True) as serving:
        try:
            assert any("Uvicorn running on" in line for line in serving.stderr)
            said = [run(example(BALANCING, "client"), tmp_path, environment) for _ in range(2)]
        finally:
            serving.terminate()
            serving.stderr.read()
    assert said == [["200 {'stock': 1}"], ["200 {'stock': 2}"]]


CHECKS = """
import asyncio, inventory, mail, uvicorn
from starlette.testclient import TestClient

for _ in range(2):
    with TestClient(inventory.app) as client:
        print(client.put("/items/sku-1").json())

async def close_connections(self, sockets=None):
    print("weight", mail.app.state.registration.endpoint.weight)

async def stop():
    async with mail.lifespan(mail.app):
        await mail.Server(uvicorn.Config(mail.app)).shutdown()

uvicorn.Server.shutdown = close_connections
asyncio.run(stop())
"""


@needs_fastapi
def test_the_service_can_be_tested_and_drains_before_its_connections_close(tmp_path, environment):
    """Each test starts and stops the service. In a deployment, clients leave an instance before it stops serving."""
    (tmp_path / "inventory.py").write_text(INVENTORY.read_text())
    (tmp_path / "mail.py").write_text(example(BALANCING, "registered") + example(BALANCING, "drain-on-sigterm"))
    assert run(CHECKS, tmp_path, environment) == ["{'stock': 1}", "{'stock': 2}", "weight 0"]
