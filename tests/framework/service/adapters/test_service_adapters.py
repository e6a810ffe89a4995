"""The patches of web frameworks do not depend on the order of imports, or on which service starts first."""

import subprocess
import sys

import pytest

from synod.framework.service.adapters import PATCHES

LATE_IMPORT = """
import asyncio, sys
import httpx, litestar, synod

async def main():
    async def send_receipt(count):
        saved.append(int((await cell.get(path))[0].rpartition(b":")[2].strip(b" }")) >= count)

    @litestar.post("/items/{sku:str}")
    async def add(sku: str) -> litestar.Response[int]:
        from litestar.background_tasks import BackgroundTask

        count = synod.state()["count"] = synod.state().get("count", 0) + 1
        return litestar.Response(count, background=BackgroundTask(send_receipt, count) if path else None)

    async def find(parent):
        if b'"count"' in (await cell.get(parent))[0]:
            return parent
        return max([await find(f"{parent}/{name}") for name in await cell.children(parent)], default="")

    path, saved = "", []
    async with synod.local() as cell:
        options = {"state": True, "pipelined": True, "cell": cell.hosts, "session_timeout_ms": 60_000}
        app = synod.Service("shop", litestar.Litestar([add], logging_config=None), key="/items/{sku}", **options)
        assert "litestar.background_tasks" not in sys.modules
        async with app, httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop") as client:
            await client.post("/items/a")
            path = await find("/state/shop")
            await asyncio.gather(*(client.post("/items/a") for _ in range(30)))
    print(saved.count(True), saved.count(False))

asyncio.run(main())
"""


@pytest.mark.slow
def test_a_background_task_that_is_imported_late_waits_for_the_save():
    """This needs a new process, in which nothing has imported Litestar's background tasks."""
    done = subprocess.run([sys.executable, "-c", LATE_IMPORT], capture_output=True, text=True, timeout=120, check=False)
    assert done.stdout.split() == ["30", "0"], done.stderr


def test_each_method_is_wrapped_once():
    targets = [patch.target for patch in PATCHES]
    assert sorted(targets) == sorted(set(targets))
