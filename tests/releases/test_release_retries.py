"""Calls with derived idempotency keys work while some owners still run an earlier release."""

import asyncio
import itertools
import os
import runpy
import sys

import pytest

from _cells import clean_environment
from framework.state.state_world import once, serving
from releases import unpacked

PROGRAM = """
import asyncio, contextlib, os, sqlite3, sys, synod
from fastapi import FastAPI

api = FastAPI()
atomic = dict(atomic=False) if "atomic" in synod.Service.__init__.__code__.co_varnames else dict()
app = synod.Service("shop", api, cell=CELL, state=STATE, session_timeout_ms=20_000, **atomic)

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
    await app.start()  # under `async with app`, old releases take a new FastAPI for one with a lifespan, and stand by
    print("ready", flush=True)
    await asyncio.to_thread(sys.stdin.read)
    await app.close()

if __name__ == "__main__":
    asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize("state", [True, False])
@pytest.mark.parametrize(
    "release",
    [
        "0.3.0",
        pytest.param("0.5.0", marks=pytest.mark.thorough),
        pytest.param("0.6.0", marks=pytest.mark.thorough),
        pytest.param("0.7.0", marks=pytest.mark.thorough),
        pytest.param("0.8.0", marks=pytest.mark.thorough),
        pytest.param("0.9.0", marks=pytest.mark.thorough),
        pytest.param("0.10.0", marks=pytest.mark.thorough),
        "0.11.0",
    ],
)
async def test_an_old_owner_changes_state_once_and_still_runs_two_final_blocks(synod_cell, tmp_path, release, state):
    program = tmp_path / "shop.py"
    program.write_text(f"CELL, STATE = {synod_cell.hosts!r}, {state}\n{PROGRAM}")
    env, pipe = clean_environment(PYTHONPATH=str(unpacked(release))), asyncio.subprocess.PIPE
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
