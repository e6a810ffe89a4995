"""Retries are recognized while some instances still run the previous release."""

import asyncio
import itertools
import os
import runpy
import sys
import uuid

import pytest

from _cells import clean_environment
from framework.state.state_world import once, serving
from releases import PREVIOUS, previous_source
from releases.processes import NEW, SIDE_BY_SIDE, Site
from releases.stores import POSTGRES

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


CALLERS = """
import contextlib, dataclasses, os, sqlite3, uuid, synod
from fastapi import FastAPI, Header

KIND, api = os.environ["KIND"], FastAPI()
state = {"state": os.environ.get("DATABASE", True)}
options = {"fenced": {"key": "/orders/{id}", "fenced": True}, "call": state | {"atomic": False}}.get(KIND, state)
app = synod.Service("shop", api, **options)

@dataclasses.dataclass
class Order:
    id: str

if KIND == "table":
    orders = app.table("/orders/{id}", Order)

    async def create(id):
        return (await orders.add(Order(uuid.uuid4().hex))).id
elif KIND == "call":
    @app.writes(key="/orders/{id}")
    async def create(id: str):
        synod.state()["id"] = uuid.uuid4().hex
        return synod.state()["id"]
else:
    async def create(id):
        with contextlib.closing(sqlite3.connect("shop.db")) as db, synod.fenced(db) as write:
            write.answer = write.answer or uuid.uuid4().hex
        return write.answer

async def order(id: str, x_player: str = Header("")):
    return await create(id)

api.post("/orders/{id}")(synod.unkeyed()(order) if KIND == "call" else order)
"""


@pytest.mark.parametrize("kind", ["table", "call", "fenced", pytest.param("table in PostgreSQL", marks=POSTGRES)])
def test_a_retry_that_crosses_the_upgrade_gets_its_first_response(request, synod_cell, tmp_path, kind):
    """In both directions, whichever version owns the key. The checks of the previous release still keep other callers out."""
    (program := tmp_path / "shop.py").write_text(CALLERS)
    database = {"DATABASE": request.getfixturevalue("url")} if "PostgreSQL" in kind else {}
    site = Site(tmp_path, SYNOD_CELL=synod_cell.hosts, KIND=kind.split()[0], **database)
    keys, responses = ["1001", "receipt-2027-01-10-1001", *(str(uuid.uuid4()) for _ in range(2))], {}

    def post(http, order, key, player="ann"):
        headers = once(key) | {"host": "acme.example", "x-patient-id": "17", "x-user": player, "x-player": player}
        return http.post(f"/orders/{order}", headers=headers | {"x-request-id": uuid.uuid4().hex}, content=keys[-1])

    def send(http, new_orders):
        """Retry all earlier requests, and then make new ones."""
        for (order, key), first in responses.items():
            assert post(http, order, key).json() == first
            if kind != "fenced" or key in keys[:2]:  # there, a UUID lets the credentials change
                assert post(http, order, key, "bob").status_code == 422
        for order, key in itertools.product(new_orders, keys):
            responses[order, key] = post(http, order, key).raise_for_status().json()

    with site.instance(PREVIOUS, program) as old:
        send(old, "a")
        with site.instance(NEW, program) as new:
            send(new, "bcd")
            send(old, "efg")
            send(new, "")
    for version, orders in ((NEW, "h"), (PREVIOUS, "")):
        with site.instance(version, program) as http:
            send(http, orders)
