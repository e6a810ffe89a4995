"""The service of the soak test: a table, a task, a stored call and a job. Its data stays small, since paid orders are deleted."""

import os

from fastapi import FastAPI
from pydantic import BaseModel

import synod

NAME = os.environ["SHOP_NAME"]


class Order(BaseModel):
    number: str
    paid: bool = False


@synod.every(1)
async def sweep():
    await delete_paid()


api = FastAPI(lifespan=synod.Jobs(NAME, sweep).lifespan)
app = synod.Service(NAME, api)
orders = app.table("/orders/{number}", Order)


@app.transaction
async def delete_paid():
    for order in await orders.find(paid=True, limit=200):
        await orders.delete(order)


@app.transaction
async def pay(number: str):
    if order := await orders.get(number):
        order.paid = True


@app.task
async def charge(number: str):
    pay.send(number)


@api.post("/buy/{number}")
async def buy(number: str):
    await orders.add(Order(number=number))
    charge.send(number)


@api.post("/fail/{number}")
async def fail(number: str):
    await orders.add(Order(number=number))
    raise RuntimeError(number)
