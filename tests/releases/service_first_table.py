"""A bank with state by key. With `TABLES=1`, the same routes use a table over the same keys."""

import os

from fastapi import FastAPI
from pydantic import BaseModel

import synod

IS_ATOMIC = bool(os.environ.get("ATOMIC"))
WAIT_S = 60
"""A handover can take longer than the default wait on a busy machine."""


class Account(BaseModel):
    name: str = ""
    balance: int = 0


api = FastAPI()
app = synod.Service(
    "bank",
    api,
    keys={"/accounts/{name}": synod.Keyed(wait_s=WAIT_S)},
    state=os.environ.get("BANK_DATABASE", True),
    atomic=IS_ATOMIC,
)
accounts = app.table("/accounts/{name}", Account) if os.environ.get("TABLES") else None


async def add_to_record(name):
    account = await accounts.get(name) or await accounts.add(Account(name=name))
    account.balance += 1
    return account.balance


def add_to_state():
    synod.state()["balance"] = synod.state().get("balance", 0) + 1
    return synod.state()["balance"]


@app.writes(key="/accounts/{name}", wait_s=WAIT_S)
async def credit(name: str) -> int:
    return add_to_state()


@api.post("/accounts/{name}/deposit")
async def deposit(name: str) -> int:
    return await add_to_record(name) if accounts else add_to_state()


@api.post("/bonuses")
@(synod.unkeyed() if accounts else synod.creates(wait_s=WAIT_S))
async def bonus(name: str) -> int:
    """Changes a record without holding its key, if the handlers that it can overtake may run again."""
    return await (add_to_record if accounts and IS_ATOMIC else credit)(name)


@api.get("/accounts/{name}")
async def balance(name: str) -> int:
    return synod.state()["balance"]
