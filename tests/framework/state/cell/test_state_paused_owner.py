"""A real process that is paused between loading a key and saving it."""

import asyncio
import os
import signal
import sys

import pytest

import synod
from client.client_systems import PATIENCE_S, wait_until
from framework.state.state_world import serving, shop, shop_api
from synod.formats.state import Layout

OPTIONS = {"fenced": True, "session_timeout_ms": 60_000}
"""The owner keeps its session, so its late transaction reaches the cell. The other instance breaks its locks."""


async def owner(hosts):
    api = shop_api()

    @api.post("/items/{sku}/late")
    async def late(sku: str):
        synod.state()["stock"] += 1
        print("loaded", flush=True)
        sys.stdin.readline()  # blocks the event loop, so the instance notices nothing before it saves

    async with serving(shop(api, cell=hosts, **OPTIONS)) as client:
        await client.post("/items/a?count=1")
        print((await client.post("/items/a/late")).status_code, flush=True)


@pytest.mark.slow
async def test_a_paused_owner_does_not_overwrite_a_key_that_was_created_again(synod_cell):
    """The new znode has the version that the owner has loaded, so only the fence can reject the late write."""
    path = Layout("shop").key_path("/items/a")
    child = await asyncio.create_subprocess_exec(
        *(sys.executable, __file__, synod_cell.hosts),
        env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
    )
    try:
        async with asyncio.timeout(4 * PATIENCE_S):
            assert await child.stdout.readline() == b"loaded\n"
            child.send_signal(signal.SIGSTOP)
            successor = shop(**OPTIONS)
            async with serving(successor) as client:
                assert (await successor.cell.exists(path)).version == 0
                instance = successor._instance  # a write that it forwarded to the paused owner would wait for that
                await wait_until(
                    lambda: instance.ownership.directory.owner_of("/items/a").name == instance.name, "the takeover"
                )
                while (await client.delete("/items/a")).status_code != 204:  # until the owner's lock is broken
                    pass
                assert (await client.post("/items/a?count=100")).json() == {"stock": 100}
                assert (await successor.cell.exists(path)).version == 0
                child.stdin.write(b"\n")
                child.send_signal(signal.SIGCONT)
                assert await child.stdout.readline() == b"503\n"
                assert (await client.get("/items/a")).json() == {"stock": 100}
                await child.wait()
    finally:
        if child.returncode is None:
            child.kill()
        await child.communicate()


if __name__ == "__main__":
    asyncio.run(owner(sys.argv[1]))
