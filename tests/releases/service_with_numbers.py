"""A service whose indexes have integers, Decimals and times of day."""

import datetime as dt
import os
from decimal import Decimal

from fastapi import FastAPI
from pydantic import BaseModel

import synod

api = FastAPI()
app = synod.Service("wallets", api, state=os.environ["DATABASE"])


class Wallet(BaseModel):
    id: int
    units: int | None = None
    amount: Decimal | None = None
    opens: dt.time | None = None


wallets = app.table("/wallets/{id}", Wallet, index=["units", "opens"], unique=["amount"])


@api.post("/wallets")
async def add(wallet: Wallet):
    await wallets.add(wallet)


@api.post("/pages")
async def read_page(query: dict):
    page = await wallets.page(**query)
    return {"ids": [wallet.id for wallet in page.items], "next": page.next}
