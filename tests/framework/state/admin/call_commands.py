"""`synod state` and a service on each store. A test module imports the fixture `shop`."""

import asyncio
import json

import pytest

import synod
from framework.state.state_commands import run

with_postgres = pytest.mark.requires("postgres")


class Shop:
    """The command and the service, on one store."""

    def __init__(self, url=None):
        self.url = url

    def __call__(self, *words, **options):
        return run("state", "shop", *words, *(("--database", self.url) if self.url else ()), **options)

    def load(self, text, *words, code=0):
        return self("--import", "-", *words, stdin=text, code=code)

    def pending(self):
        return sorted(found["id"] for found in json.loads(self("--calls", "--json").stdout)["calls"])

    def deliver(self, prefix="/items", meanwhile=lambda: None):
        """Run all calls, and return how many were ever applied. Each attempt calls `meanwhile`."""
        app = synod.Service("shop", state=self.url or True, atomic=False, session_timeout_ms=20_000)

        @app.writes(key=prefix + "/{sku}")
        async def restock(sku: str):
            synod.state()["stock"] = synod.state().get("stock", 0) + 1
            await asyncio.to_thread(meanwhile)

        async def main():
            async with app:
                await app.run_calls(within_s=10 * 86_400)
                return (await app.state_of(f"{prefix}/b")).get("stock", 0)

        return asyncio.run(main())


ON_ZOOKEEPER = pytest.param("zookeeper", marks=[pytest.mark.thorough, pytest.mark.requires("zookeeper")])


@pytest.fixture(params=["cell", pytest.param("postgres", marks=with_postgres), ON_ZOOKEEPER])
def shop(request, synod_cell, monkeypatch):
    if request.param == "zookeeper":
        monkeypatch.setenv("SYNOD_CELL", request.getfixturevalue("zookeeper").hosts)
    yield Shop(request.getfixturevalue("url") if request.param == "postgres" else None)
    if request.param == "zookeeper":
        Shop()("--delete", "--yes")
