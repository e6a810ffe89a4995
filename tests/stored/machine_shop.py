"""The application of the machines in `kinds/machines.py`. Samples store this module's name."""

import contextlib
import os

from fastapi import FastAPI

import synod

if os.environ.get("SHOP_IS_BROKEN"):
    raise RuntimeError("this release cannot be imported")


@synod.once(revision="1", name="migrate")
def migrate(): ...


@contextlib.asynccontextmanager
async def lifespan(_):
    async with synod.Jobs("shop", migrate):
        yield


api = FastAPI(lifespan=lifespan)


@api.post("/items/{sku}")
async def add(sku: str):
    state = synod.state()
    state["count"] = state.get("count", 0) + 1
    return state


app = synod.Service("shop", api, key="/items/{sku}", state=True)
