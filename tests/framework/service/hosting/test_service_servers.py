"""`synod.Service` under the ASGI servers that people use, with several processes."""

import json
import signal
import subprocess
import sys
import urllib.request
from pathlib import Path

import httpx2
import pytest

import synod
from _cells import FEW_SHARDS, clean_environment, fetched, free_ports, wait_for
from synod.tools.runner._instance import config_for

SHOP = """
import os
import synod
from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route

@synod.writes()
async def item(request):
    return JSONResponse({"pid": os.getpid(), "key": synod.current_run().key})

inner = Starlette(routes=[Route("/items/{sku}", item, methods=["POST"])])
app = synod.Service("NAME", inner)
"""

SERVERS = {
    "uvicorn": ["uvicorn", "shop:app", "--workers", "2", "--root-path", "/api", "--port", "PORT"],
    "hypercorn": ["hypercorn", "shop:app", "--workers", "2", "--bind", "127.0.0.1:PORT"],
    "granian": ["granian", "--interface", "asgi", "--workers", "2", "--port", "PORT", "shop:app"],
    "gunicorn": [  # it imports the application, and forks afterwards
        *["gunicorn", "shop:app", "--preload", "--workers", "2", "--worker-class", "uvicorn_worker.UvicornWorker"],
        *["--bind", "127.0.0.1:PORT"],
    ],
}


@pytest.mark.sampled(every=2)
@pytest.mark.slow
@pytest.mark.parametrize("server", ["uvicorn", "gunicorn", "granian", "hypercorn"])
def test_processes_of_a_server_share_the_keys(local_hosts, unique, tmp_path, server):
    """Each of them owns some, and whichever gets a request passes it on to the owner; the end is in order."""
    (tmp_path / "shop.py").write_text(FEW_SHARDS + SHOP.replace("NAME", unique))
    (port,) = free_ports(1)
    command = [part.replace("PORT", str(port)) for part in SERVERS[server]]
    command[0] = str(Path(sys.executable).with_name(command[0]))
    environment = clean_environment(SYNOD_CELL=local_hosts)

    def owner_of(sku: int) -> int:
        asked = urllib.request.Request(f"http://127.0.0.1:{port}/items/{sku}", method="POST")
        told = json.loads(fetched(asked, 60))
        assert told["key"] == f"/items/{sku}"
        return told["pid"]

    def has_two_owners() -> bool:
        assert running.poll() is None
        try:
            return len({owner_of(sku) for sku in range(12)}) == 2
        except OSError:
            return False  # it has not begun to listen

    with subprocess.Popen(command, cwd=tmp_path, env=environment) as running:
        try:
            wait_for(has_two_owners, "two processes that own keys")
            first = [owner_of(sku) for sku in range(12)]
            assert [owner_of(sku) for sku in range(12)] == first
        finally:
            running.send_signal(signal.SIGTERM)
        assert running.wait(60) == 0


def test_idle_connections_are_closed_by_the_caller_first():
    """If `synod run` closed one just when httpx sends a request on it, the caller could not know whether it was applied."""
    config = config_for(synod.Service("shop", key="/items/{sku}"))
    assert config.timeout_keep_alive > 2 * httpx2.Limits().keepalive_expiry
