"""Calls with derived idempotency keys work while some owners still run the previous release."""

import asyncio
import itertools
import os
import runpy
import sys

import pytest

from _cells import clean_environment
from framework.state.state_world import once, serving
from releases import previous_source
from releases.processes import (
    SIDE_BY_SIDE,
)

pytestmark = SIDE_BY_SIDE

PROGRAM = """
import asyncio, contextlib, os, sqlite3, sys, synod
from fastapi import FastAPI

api = FastAPI()
app = synod.Service("shop", api, cell=CELL, state=STATE, session_timeout_ms=20_000, atomic=False)

@app.writes(key="/items/{sku}")
async def add(sku):
    if STATE:
        synod.state()["count"] = synod.state().get("count", 0) + 1
        return os.getpid(), synod.state()["count"]
    with contextlib.closing(sqlite3.connect(":memory:")) as db:
        for _ in range(2):
            with synod.fenced(db):
                pass
    return os.getpid(), 1

@api.post("/add")
@synod.unkeyed()
async def route(sku: str):
    return await add(sku)

async def main():
    await app.start()
    print("ready", flush=True)
    await asyncio.to_thread(sys.stdin.read)
    await app.close()

if __name__ == "__main__":
    asyncio.run(main())
"""


@pytest.mark.parametrize("state", [True, False])
async def test_an_old_owner_changes_state_once_and_still_runs_two_final_blocks(synod_cell, tmp_path, state):
    program = tmp_path / "shop.py"
    program.write_text(f"CELL, STATE = {synod_cell.hosts!r}, {state}\n{PROGRAM}")
    env, pipe = clean_environment(PYTHONPATH=str(previous_source())), asyncio.subprocess.PIPE
    old = await asyncio.create_subprocess_exec(sys.executable, program, env=env, stdin=pipe, stdout=pipe)
    try:
        assert await old.stdout.readline() == b"ready\n"
        script = runpy.run_path(str(program))
        async with script["app"].connect():
            assert tuple(await script["add"]("script")) == (old.pid, 1)
            assert not state or await script["app"].state_of("/items/script") == {"count": 1}
        async with asyncio.timeout(60), serving(runpy.run_path(str(program))["app"]) as client:
            for sku in itertools.count():
                (pid, first), (_, again) = [
                    (await client.post(f"/add?sku={sku}", headers=once())).json() for _ in range(2)
                ]
                assert first == again == 1
                if pid != os.getpid():
                    break
    finally:
        await old.communicate(b"stop")
