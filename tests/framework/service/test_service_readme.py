"""The examples of docs/guide/keyed-requests.md run when they are pasted."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

from bench.peers import free_ports

import synod

ROOT = Path(__file__).parents[3]
SERVICES = ROOT / "docs" / "guide" / "keyed-requests.md"


def python_blocks(document: Path) -> list[str]:
    return re.findall(r"^```python\n(.*?)^```", document.read_text(), flags=re.DOTALL | re.MULTILINE)


[EXAMPLE] = [block for block in python_blocks(SERVICES) if "DistributedSystem" in block]
[SERVICE] = [block for block in python_blocks(SERVICES) if "KeyedRequests" in block and "synod.local()" in block]


def run(example: str, directory: Path, environment: dict[str, str] | None = None) -> subprocess.CompletedProcess[str]:
    """Write an example to a file and run it to its end. A warning fails it, unless PYTHONWARNINGS says otherwise."""
    script = directory / "example.py"
    script.write_text(example)
    environment = {"PYTHONWARNINGS": "error", **(environment or os.environ)}
    command = [sys.executable, str(script)]
    return subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, timeout=60)


def test_a_service_of_functions_runs_when_pasted(tmp_path):
    """In an empty directory it runs, prints the documented output, and ends by itself."""
    done = run(EXAMPLE, tmp_path)
    assert (done.returncode, done.stdout, done.stderr) == (0, "token True\n3\n3\nlocked by token True\n", "")


def test_the_http_service_runs_when_pasted(tmp_path):
    """A service, its cell and its client in one file; the test only replaces the port by a free one."""
    done = run(SERVICE.replace("8000", str(free_ports(1)[0])), tmp_path)
    assert (done.returncode, done.stdout, done.stderr) == (0, "4\n", "")


def test_the_drain_route_of_the_service_drains_it(tmp_path):
    """The order of the routes on the page matters: a `Mount` before this one would handle its path."""
    [server] = (block for block in python_blocks(SERVICES) if block.startswith("# inventory.py"))
    [route] = (block for block in python_blocks(SERVICES) if '"/drain"' in block)
    [service] = re.findall(r"^service = .*\n", server, flags=re.MULTILINE)
    ask = """
from starlette.testclient import TestClient
with TestClient(app) as client:
    print(client.get("/drain").json(), service.state.registration.endpoint.weight)
"""
    server = server.partition("class Server")[0].replace(service, route)
    with synod.local() as cell:
        environment = {**os.environ, "PYTHONWARNINGS": "ignore", "SYNOD_CELL": cell.hosts, "PORT": "8000"}
        done = run(server + ask, tmp_path, environment)
    assert (done.returncode, done.stdout, done.stderr) == (0, "{'drained': True} 0\n", "")


def test_the_service_of_fastapi_runs_with_its_own_lifespan(tmp_path):
    """FastAPI is Starlette with more; the middleware locks the key, and the instance is registered."""
    [example] = (block for block in python_blocks(SERVICES) if "FastAPI" in block)
    example = example.replace("from fastapi import FastAPI", "from starlette.applications import Starlette as FastAPI")
    ask = """
from starlette.responses import JSONResponse
from starlette.testclient import TestClient
async def change(request):
    return JSONResponse(request.state.fencing_token > 0)
app.add_route("/items/{sku}", change, methods=["PUT"])
with TestClient(app) as client:
    answer = client.put("/items/sku-17")
    print(answer.json(), app.state.registration.endpoint.address)
"""
    with synod.local() as cell:
        environment = {**os.environ, "PYTHONWARNINGS": "ignore", "SYNOD_CELL": cell.hosts, "PORT": "8000"}
        done = run(example + ask, tmp_path, environment)
    assert (done.returncode, done.stdout, done.stderr) == (0, "True http://127.0.0.1:8000\n", "")


def test_the_service_with_a_database_runs(tmp_path):
    """Both files of the page run against a cell, and the second request reads what the first has stored."""
    server, client = (block for block in python_blocks(SERVICES) if re.match(r"# \w+\.py", block))
    (tmp_path / "inventory.py").write_text(server)
    port = free_ports(1)[0]
    with synod.local() as cell:
        environment = {**os.environ, "SYNOD_CELL": cell.hosts, "PORT": str(port)}
        serving = subprocess.Popen(
            [sys.executable, "inventory.py"], cwd=tmp_path, env=environment, stderr=subprocess.PIPE, text=True
        )
        with serving:
            assert any("Uvicorn running on" in line for line in serving.stderr)
            said = [run(client, tmp_path, environment).stdout for _ in range(2)]
            serving.terminate()
            serving.stderr.read()
    assert said == ["200 {'stock': 1}\n", "200 {'stock': 2}\n"]


CHECKS = """
import asyncio, inventory, uvicorn
from starlette.testclient import TestClient

for _ in range(2):
    with TestClient(inventory.app) as client:
        print(client.put("/items/sku-1").json())

async def close_connections(self, sockets=None):
    print("weight", inventory.service.state.registration.endpoint.weight)

async def stop():
    async with inventory.lifespan(inventory.service):
        await inventory.Server(uvicorn.Config(inventory.app)).shutdown()

uvicorn.Server.shutdown = close_connections
asyncio.run(stop())
"""


def test_the_service_can_be_tested_and_drains_before_its_connections_close(tmp_path):
    """Each test starts and stops the service. In a deployment, clients leave an instance before it stops serving."""
    (tmp_path / "inventory.py").write_text(next(b for b in python_blocks(SERVICES) if b.startswith("# inventory.py")))
    with synod.local() as cell:
        environment = {**os.environ, "SYNOD_CELL": cell.hosts, "PORT": "8000"}
        done = run(CHECKS, tmp_path, environment)
    assert (done.stdout, done.returncode) == ("{'stock': 1}\n{'stock': 2}\nweight 0\n", 0), done.stderr
