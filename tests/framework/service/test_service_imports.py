"""A service with only tables starts without the packages of other features, and their classes keep their pickles."""

import asyncio
import subprocess
import sys

import synod

UNUSED = [
    "synod.certs",
    "synod.core",
    "synod.framework.balance",
    "synod.framework.distributed_system",
    "synod.framework.jobs",
    "synod.framework.service.request_locks",
    "synod.framework.http.transport",
    "synod.framework.settings",
    "synod.framework.state.postgres",
    "synod.framework.state.postgres_views",
    "synod.framework.stores",
    "synod.server",
    "synod.tools",
]
"""The packages that a service does not import if it has only tables in a cell without TLS."""

TABLE_SERVICE = """
import asyncio, sys
import fastapi, httpx, pydantic, synod

class Account(pydantic.BaseModel):
    name: str
    balance: int = 0

api, has_run = fastapi.FastAPI(), asyncio.Event()
app = synod.Service("bank", api, cell=sys.argv[1])
accounts = app.table("/accounts/{name}", Account, index=["balance"])

@app.task
async def welcome(name: str) -> None:
    assert (await accounts.get(name)).balance == 0
    has_run.set()

@api.post("/accounts/{name}")
async def create(name: str):
    await accounts.add(Account(name=name))
    welcome.send(name)

@api.get("/accounts")
async def names():
    return [account.name for account in await accounts.find(order_by="balance")]

async def main():
    async with app, httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://bank") as client:
        for _ in range(2):
            (await client.post("/accounts/ada", headers={"Idempotency-Key": "one"})).raise_for_status()
        await has_run.wait()
        assert (await client.get("/accounts")).json() == ["ada"]
        assert (await client.post("/accounts/ada")).status_code == 409
        assert (await anext(app.watch("/accounts/ada")))["name"] == "ada"

asyncio.run(main())
print(*sys.modules)
"""


async def test_a_service_with_only_tables_imports_no_other_feature() -> None:
    """This holds through a write, its retry, a task, a query, a rejected write and the shutdown."""
    async with synod.local() as cell:
        command = [sys.executable, "-c", TABLE_SERVICE, cell.hosts]
        done = await asyncio.to_thread(
            subprocess.run, command, stdout=subprocess.PIPE, text=True, check=True, timeout=60
        )
    imported = done.stdout.split()
    assert "synod.framework.tables" in imported
    assert [package for package in UNUSED if package in imported] == []
