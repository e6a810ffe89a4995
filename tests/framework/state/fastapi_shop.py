"""A shop with keyed state or a table, as people write FastAPI applications."""

import asyncio
import datetime as dt

from fastapi import BackgroundTasks, FastAPI, HTTPException
from fastapi.responses import StreamingResponse

import synod
from framework.service_kinds import WithKeys


def shop(kind=WithKeys, *, middleware=False, **options):
    api = FastAPI()
    api.state.calls = []

    def item_of(sku):
        return asyncio.run(items.item(sku))

    @api.post("/items/{sku}")
    def change(sku: str, count: int):
        api.state.calls.append(sku)
        item = item_of(sku)
        item["stock"] = item.get("stock", 0) + count
        if item["stock"] < 0:
            raise HTTPException(409, "sold out")
        return item

    @api.delete("/items/{sku}", status_code=204)
    async def delete(sku: str):
        (await items.item(sku)).clear()

    @api.get("/items/{sku}")
    def show(sku: str):
        return asyncio.run(items.read(sku))

    @api.get("/items/{sku}/touched")
    def touch(sku: str):
        asyncio.run(items.read(sku))["seen"] = True

    @api.post("/items/{sku}/store/{kind}")
    def store(sku: str, kind: str, tasks: BackgroundTasks):
        values = {"date": dt.date(2027, 1, 1), "large": "x" * 270_000, "key": {1: 2}, "nan": float("nan")}
        item_of(sku).update(stock=99, bad=[values[kind]])
        tasks.add_task(api.state.calls.append, "mail")

    @api.post("/items/{sku}/later")
    def later(sku: str, tasks: BackgroundTasks):
        tasks.add_task(item_of(sku).update, stock=99)

    @api.post("/items/{sku}/login")
    def login(sku: str):
        item = item_of(sku)
        item["failures"] = item.get("failures", 0) + 1
        asyncio.run(synod.current_run().save())
        item["unsaved"] = True
        raise HTTPException(401)

    @api.post("/items/{sku}/stream")
    async def stream(sku: str):
        async def parts():
            for _ in range(3):
                await items.bump_in_stream(sku)
                yield "part\n"

        return StreamingResponse(parts())

    if middleware:

        @api.middleware("http")
        async def passes_on(request, call_next):
            return await call_next(request)

    items = kind(api, **options)
    return items.service
