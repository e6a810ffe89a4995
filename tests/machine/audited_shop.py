"""An application that notes when its timers and its job run, by the monotonic clock that all machines of a test share."""

import json
import time
from pathlib import Path

from fastapi import FastAPI
from pydantic import BaseModel

import synod


class Order(BaseModel):
    id: int


def note(file, *values):
    with Path(file).open("a") as lines:
        lines.write(json.dumps([*values, time.monotonic()]) + "\n")


@synod.every(1, name="tick", missed="all", interrupted="again")
async def tick(run: synod.JobRun):
    note("runs", run.due.timestamp(), run.start)


api = FastAPI(lifespan=synod.Jobs("shop", tick).lifespan)
app = synod.Service("shop", api)
orders = app.table("/orders/{id}", Order)


@app.task
async def remind(number: int, due: float):
    note("timers", number, due)


@api.post("/orders/{number}")
async def order(number: int):
    await orders.add(Order(id=number))
    for delay_s in (2, 4 * 3_600):
        remind.send_after(delay_s, number, time.monotonic() + delay_s)


@api.get("/orders")
async def numbers():
    return [order.id for order in await orders.find(limit=1_000)]
