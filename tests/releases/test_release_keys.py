"""Both versions give a request the same key, and forward it on the link, so instances can be upgraded one by one."""

import asyncio
import itertools
import json
import subprocess
import sys
import uuid
from functools import partial

import httpx2

import synod
from _cells import clean_environment
from _waiting import wait_until
from releases import previous_source, service_with_keys
from releases.processes import (
    SIDE_BY_SIDE,
)

pytestmark = SIDE_BY_SIDE

ORDERS = [str(uuid.UUID(int=number, version=4)).replace("0", "a") for number in range(1, 11)]
KEYS = {
    f"/orders/{order}/pay": f"/orders/{order.lower()}" for order in ORDERS + [order.upper() for order in ORDERS]
} | {
    "/files/5.json": "/files/5.json",
    "/api/v1/chats/7/run": "/api/v1/chats/7",
    "/api/v1/chats/7/messages/a": "/api/v1/chats/7",
    "/stock/caf%C3%A9": "/items/café",
}


async def test_old_and_new_instances_and_callers_agree_on_every_key(caplog, monkeypatch):
    monkeypatch.setenv("SYNOD_SESSION_TIMEOUT_MS", "20000")  # a busy machine must not cost an instance its keys

    async def through_old(how, path):
        old.stdin.write(json.dumps([how, path]).encode() + b"\n")
        return json.loads(await old.stdout.readline())

    with synod.local() as local:
        command = [sys.executable, service_with_keys.__file__, local.hosts, "shop"]
        environment = clean_environment(PYTHONPATH=str(previous_source()))
        old = await asyncio.create_subprocess_exec(
            *command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        try:
            templates = await old.stdout.readline()
            service = service_with_keys.create(local.hosts, "shop")
            async with (
                service,
                httpx2.AsyncClient(transport=httpx2.ASGITransport(service), base_url="http://shop") as direct,
            ):
                published = json.loads((await service.cell.get("/shards/shop/settings"))[0])
                assert set(published["keys"]) >= set(json.loads(templates)["keys"])
                assert [record.message for record in caplog.records if "key" in record.message] == []
                ownership = service._instance.ownership
                await wait_until(lambda: len(ownership.directory.table.shards_of(ownership.name)) > 100, "the handoff")
                served_by = set()

                async def is_served(how, path, key):
                    """A write is not applied while its key moves."""
                    response = (await direct.post(path)).json() if how == "new" else await through_old(how, path)
                    if "applied" in response:
                        return False
                    assert response.get("key", response) == key
                    served_by.add((how, "new" if response["synod"] == synod.__file__ else "old"))
                    return True

                async def both_serve():
                    for path, how in itertools.product(KEYS, ("direct", "transport", "new")):
                        await wait_until(partial(is_served, how, path, KEYS[path]), f"a write to {path} ({how})")
                    return served_by >= {("direct", "new"), ("new", "old"), ("direct", "old"), ("new", "new")}

                await wait_until(both_serve, "writes that each instance forwards to the other")
                links = {name == ownership.name: one.link for name, one in ownership.directory.instances.items()}
                assert links == {True: 1, False: 1}

                old.stdin.close()
                await old.wait()
                await wait_until(lambda: len(ownership.directory.instances) == 1, "the old one's exit")
                upper, canonical = f"/orders/{ORDERS[0].upper()}/pay", f"/orders/{ORDERS[0]}"
                await wait_until(partial(is_served, "new", upper, canonical), "a write without the old one")
        finally:
            if old.returncode is None:
                old.kill()
            await old.wait()
