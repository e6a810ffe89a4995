"""The service of `patroni_failover`: transfers on tables in PostgreSQL, each with a timer and a task.

No handler detects a repetition by itself, so a request or a timer that takes effect twice leaves a trace.
"""

import os
from uuid import uuid4

from fastapi import FastAPI
from pydantic import BaseModel

import synod

TIMER_S = 5
"""Longer than the cut takes, so that timers of the old primary become due on the new one."""


class Account(BaseModel):
    name: str
    balance: int = 0


class Transfer(BaseModel):
    id: str
    source: str
    target: str
    amount: int
    timers: int = 0
    tasks: int = 0


api = FastAPI()
app = synod.Service("bank", api, state=os.environ["DATABASE_URL"])
accounts = app.table("/accounts/{name}", Account)
transfers = app.table("/transfers/{id}", Transfer, index=[("source", "amount")])


@app.transaction
async def count_timer(transfer_id: str):
    if transfer := await transfers.get(transfer_id):
        transfer.timers += 1


@app.transaction
async def count_task(transfer_id: str):
    if transfer := await transfers.get(transfer_id):
        transfer.tasks += 1


@app.task
async def notify(transfer_id: str):
    count_task.send(transfer_id)


@api.post("/transfers")
async def transfer(source: str, target: str, amount: int) -> str:
    for name, change in ((source, -amount), (target, amount)):
        account = await accounts.get(name) or await accounts.add(Account(name=name))
        account.balance += change
    made = await transfers.add(Transfer(id=uuid4().hex, source=source, target=target, amount=amount))
    count_timer.send_after(TIMER_S, made.id)
    notify.send(made.id)
    return made.id


@api.get("/transfers")
async def list_transfers(source: str, after: str | None = None):
    page = await transfers.page(source=source, order_by="amount", limit=20, after=after)
    return {"items": page.items, "next": page.next}


@api.get("/count")
async def count(source: str) -> int:
    return await transfers.count(source=source)


@api.get("/unfinished")
async def unfinished() -> int:
    return await transfers.count(timers=0) + await transfers.count(tasks=0)


@api.get("/balances")
async def balances() -> dict[str, int]:
    return {account.name: account.balance for account in await accounts.find()}
