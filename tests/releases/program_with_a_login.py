"""A program that uses a service, `fenced`, jobs, a limit and settings, and prints what it saw.

    program_with_a_login.py DISCOUNT

Its cell is that of `SYNOD_CONFIG`, and its database is in the working directory.
"""

import asyncio
import contextlib
import json
import sqlite3
import sys
from dataclasses import dataclass

import httpx2
from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route

import synod

seen = {"module": synod.__file__, "migrated": False}


@dataclass(frozen=True)
class Shop:
    discount: int = 0


@synod.once(revision="1.4.0", name="migrate")
def migrate():
    seen["migrated"] = True


@synod.cron("0 3 1 1 *", name="report")
def report(): ...


async def pay(request):
    with contextlib.closing(sqlite3.connect("shop.db")) as database, synod.fenced(database) as write:
        if not write.is_repeat:
            database.execute("CREATE TABLE IF NOT EXISTS payments (cents)")
            database.execute("INSERT INTO payments VALUES (500)")
            (count,) = database.execute("SELECT count(*) FROM payments").fetchone()
            write.answer = {"key": synod.current_run().key, "payments": count}
    return JSONResponse(write.answer)


async def main(discount):
    api = Starlette(routes=[Route("/orders/{order}/pay", pay, methods=["POST"])])
    async with (
        synod.connect() as cell,
        synod.Service("shop", api, key="/orders/{order}", fenced=True) as service,
        synod.Jobs("shop", migrate, report),
        synod.Settings(Shop, "/settings/shop", cell=cell) as settings,
        httpx2.AsyncClient(transport=httpx2.ASGITransport(service), base_url="http://shop") as http,
    ):
        for name in ("first", discount):
            seen[f"payment {name}"] = (await http.post("/orders/17/pay", headers={"Idempotency-Key": name})).json()
        seen["settings"] = [settings.version, settings.now.discount]
        await settings.change({"discount": int(discount)})
        limit = cell.limit("/limits/exports", rate=1 / 3600, burst=3)
        seen["permits"] = [await limit.take(timeout=1) for _ in range(2)]
    print(json.dumps(seen))


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
