"""Under real servers, jobs use state before the first instance has joined and while the last one shuts down."""

import asyncio
import socket
import subprocess
import sys
import time

import pytest

import synod
from _cells import clean_environment

pytestmark = pytest.mark.slow

APP = """
import asyncio, os, pathlib, synod
from fastapi import FastAPI

@synod.once(revision="1")
def migrate():
    asyncio.run(add("migrated"))

@synod.cron("* * * * * *")
async def nightly():
    if not await app.state_of("/items/ran"):
        await add("ran")
        pathlib.Path("began").touch()
        for _ in range(19):
            await asyncio.sleep(0.1)
            await add("ran")

jobs = synod.Jobs(os.environ["NAME"], migrate, nightly, grace=25)
app = synod.Service(os.environ["NAME"], FastAPI(lifespan=jobs.lifespan), state=True, atomic=False)

@app.writes(key="/items/{sku}", wait_s=20)
async def add(sku: str):
    synod.state()["count"] = synod.state().get("count", 0) + 1
"""


@pytest.mark.parametrize(
    "server",
    [pytest.param("synod run --instances=1", marks=pytest.mark.thorough), "synod run --instances=2", "uvicorn"],
)
def test_a_migration_and_a_run_at_shutdown_complete(server, local_hosts, unique, tmp_path):
    (tmp_path / "shop.py").write_text(APP)
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    command = [sys.executable, "-m", *server.split(), "shop:app", f"--port={port}"]
    with subprocess.Popen(command, cwd=tmp_path, env=clean_environment(SYNOD_CELL=local_hosts, NAME=unique)) as process:
        try:
            until = time.monotonic() + 60
            while not (tmp_path / "began").exists() and process.poll() is None and time.monotonic() < until:
                time.sleep(0.05)
            process.terminate()
            process.wait(60)
        finally:
            process.kill()

    script = synod.Service(unique, cell=local_hosts, state=True, atomic=False)

    @script.writes(key="/items/{sku}")
    async def add(sku: str): ...

    async def read():
        async with script.connect():
            return {key: state["count"] async for key, state in script.states()}

    assert asyncio.run(read()) == {"/items/migrated": 1, "/items/ran": 20}
