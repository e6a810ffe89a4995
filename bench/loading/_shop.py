"""The measured processes of `bench.loading`: `_shop.py ROLE RECORDS`. It uses only the public API, so every release can run it."""

import asyncio
import datetime as dt
import json
import sys
import time
from pathlib import Path
from typing import Final

from pydantic import BaseModel

import synod

PRODUCTS: Final = 50
QUERIES: Final = 200


class Order(BaseModel):
    id: int
    number: str
    customer: int
    status: str
    placed: dt.datetime
    total: int
    note: str


class Product(BaseModel):
    sku: str
    price: int


app = synod.Service("shop", session_timeout_ms=40_000)
orders = app.table("/orders/{id}", Order, unique=["number"], index=[("customer", "placed"), "status"])
products = app.table("/products/{sku}", Product, index=["price"])


def order(number: int) -> dict[str, object]:
    """Return a record of about 175 bytes."""
    placed = dt.datetime(2026, 1, 1, tzinfo=dt.UTC) + dt.timedelta(seconds=17 * number, microseconds=1 + number % 999)
    return {
        "id": number,
        "number": f"N-{number * 7919 % 100_000_007:09}",
        "customer": number % 9973,
        "status": ("new", "paid", "sent")[number % 3],
        "placed": placed.isoformat(),
        "total": number % 50_000,
        "note": f"Leave it at door {number % 977}, please",
    }


def _used() -> dict[str, float]:
    status = dict(line.split(":", 1) for line in Path("/proc/self/status").read_text().splitlines())
    return {"cpu_s": time.process_time(), "bytes": 1024 * int(status["VmRSS"].split()[0])}


async def _count_orders() -> int:
    while True:
        try:
            return await orders.count()
        except synod.Unavailable:  # the load outlasts the wait of one query
            await asyncio.sleep(0.05)


async def instance(records: int) -> dict[str, float]:
    """Return what the process has used until its first response, and the time of a query after that."""
    async with app:
        assert await _count_orders() == records
        used = _used()
        for _ in range(QUERIES):
            await orders.first(number=order(7)["number"])
        return used | {"query_s": (time.process_time() - used["cpu_s"]) / QUERIES}


async def script(_records: int) -> dict[str, float]:
    """Return what the process has used until it has counted the small table."""
    async with app.connect():
        assert await products.count() == PRODUCTS
        return _used()


if __name__ == "__main__":
    role = {"instance": instance, "script": script}[sys.argv[1]]
    print(json.dumps(asyncio.run(role(int(sys.argv[2])))))
