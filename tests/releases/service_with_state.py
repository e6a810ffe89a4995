"""A service with state, a keyed function and a job.

Its state is in the database of `SHOP_DATABASE`, or else in the cell. As a program, it joins the service, sends the requests
that its arguments name, such as `"POST /items/5 IDEMPOTENCY-KEY"`, and prints the responses.
"""

import asyncio
import contextlib
import json
import os
import sys
import uuid
from pathlib import Path

import httpx2
from fastapi import FastAPI

import synod


@synod.once(revision="1", name="migrate")
def migrate():
    with Path("migrations").open("a") as file:
        print(synod.__version__, file=file)


@contextlib.asynccontextmanager
async def lifespan(_):
    async with synod.Jobs("shop", migrate):
        yield


api = FastAPI(lifespan=lifespan)


def count():
    state = synod.state()
    state["count"] = state.get("count", 0) + 1
    return {"count": state["count"], "owner": synod.__version__}


@api.post("/items/{sku}")
async def add(sku: str):
    return count()


@api.get("/items/{sku}")
async def show(sku: str):
    return synod.state()


@api.post("/orders/{order}")
async def pay(order: uuid.UUID):
    return count()


@api.get("/call")
async def call(sku: str, padding: int = 0):
    try:
        return await restock(sku, "x" * padding)
    except synod.NotApplied as error:
        return {"applied": "no", "detail": str(error)}


app = synod.Service(
    "shop",
    api,
    key=["/items/{sku}", "/orders/{order}"],
    state=os.environ.get("SHOP_DATABASE", True),
    state_ttl_s=86_400,
    fenced=True,
    atomic=False,
)


@app.writes(key="/items/{sku}")
async def restock(sku: str, padding: str):
    return count()


async def main(requests):
    async with app, httpx2.AsyncClient(transport=httpx2.ASGITransport(app), base_url="http://shop") as http:
        for method, path, name in map(str.split, requests):
            print(json.dumps((await http.request(method, path, headers={"Idempotency-Key": name})).json()))


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1:]))
