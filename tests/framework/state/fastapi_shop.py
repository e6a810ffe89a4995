"""A shop with state, as people write FastAPI applications."""

import asyncio
import datetime as dt

from fastapi import BackgroundTasks, FastAPI, HTTPException
from fastapi.responses import StreamingResponse

import synod


def shop(*, middleware=False, **options):
    api = FastAPI()
    api.state.calls = []

    @api.post("/items/{sku}")
    def change(sku: str, count: int):
        api.state.calls.append(sku)
        item = synod.state()
        item["stock"] = item.get("stock", 0) + count
        if item["stock"] < 0:
            raise HTTPException(409, "sold out")
        return item

    @api.delete("/items/{sku}", status_code=204)
    async def delete(sku: str):
        synod.state().clear()

    @api.get("/items/{sku}")
    def show(sku: str):
        return synod.state()

    @api.get("/items/{sku}/touched")
    def touch(sku: str):
        synod.state()["seen"] = True

    @api.post("/items/{sku}/store/{kind}")
    def store(sku: str, kind: str, tasks: BackgroundTasks):
        values = {"date": dt.date(2027, 1, 1), "large": "x" * 70_000, "key": {1: 2}, "nan": float("nan")}
        synod.state().update(stock=99, bad=[values[kind]])
        tasks.add_task(api.state.calls.append, "mail")

    @api.post("/items/{sku}/later")
    def later(sku: str, tasks: BackgroundTasks):
        tasks.add_task(synod.state().update, stock=99)

    @api.post("/items/{sku}/login")
    def login(sku: str):
        item = synod.state()
        item["failures"] = item.get("failures", 0) + 1
        asyncio.run(synod.current_run().save())
        item["unsaved"] = True
        raise HTTPException(401)

    @api.post("/items/{sku}/stream")
    async def stream(sku: str):
        async def parts():
            for number in range(3):
                synod.state()["parts"] = number + 1
                yield "part\n"

        return StreamingResponse(parts())

    if middleware:

        @api.middleware("http")
        async def passes_on(request, call_next):
            return await call_next(request)

    return synod.Service("shop", api, key="/items/{sku}", state=True, **options)
