"""A service with transactions, a view and stored calls.

Its state is in the database of `BANK_DATABASE`, or else in the cell. Each entry of an account has the amount, and the version
that booked it. With `BANK_OUTAGE`, refunds fail and are set aside.
"""

import asyncio
import os
from collections import deque
from datetime import datetime
from pathlib import Path
from zoneinfo import ZoneInfo

from fastapi import BackgroundTasks, FastAPI, HTTPException, Request, Response
from pydantic import BaseModel

import synod


class Memo(BaseModel):
    at: datetime
    recent: deque[int]
    note: str = ""


class Account(BaseModel):
    balance: int = 100
    entries: list[tuple[int, str]] = []
    tags: list[str] = []
    booked_at: datetime | None = None
    memo: Memo | None = None


MEMO = Memo(at=datetime(2027, 3, 28, 1, 30, tzinfo=ZoneInfo("Europe/Berlin")), recent=deque([1], 3))

api = FastAPI()
app = synod.Service("bank", api, key="/accounts/{name}", state=os.environ.get("BANK_DATABASE", True), atomic=True)
accounts = app.view("/accounts/{name}", Account, index=["balance", ("booked_at", "balance"), "tags"])


def check(memo, *, is_stored=False):
    """Compare the details too, which `==` ignores. A state does not store which fields are set."""
    assert (memo, memo.at.tzinfo, memo.recent.maxlen) == (MEMO, MEMO.at.tzinfo, 3)
    assert is_stored or memo.model_fields_set == {"at", "recent"}


def book(amount):
    account = synod.state(Account)
    if account.entries:
        check(account.memo, is_stored=True)
    account.balance += amount
    account.entries.append((amount, synod.__version__))
    account.tags, account.booked_at, account.memo = ["café"], MEMO.at, MEMO
    if account.balance < 0:
        raise HTTPException(402, "not enough money")


def may_resume(name):
    """Tell the test that a write has paused, and return whether the test has created the file `resume`."""
    Path(f"paused-{name}").touch()
    return Path("resume").exists()


async def crash():
    os._exit(1)


@app.writes(key="/accounts/{name}")
async def add(name: str, amount: int, memo: Memo, pauses: bool = False) -> Memo:
    check(memo)
    book(amount)
    while pauses and not may_resume(name):  # noqa: ASYNC110 -- another process ends the wait
        await asyncio.sleep(0.02)
    return memo


@app.writes(key="/accounts/{name}")
async def transfer(name: str, to: str, amount: int) -> Memo:
    book(-amount)
    return await add(to, amount, MEMO)


@app.writes(key="/accounts/{name}", attempts=1)
async def refund(name: str, amount: int, memo: Memo):
    check(memo)
    book(amount)
    if os.environ.get("BANK_OUTAGE"):
        raise RuntimeError("outage")


@api.post("/accounts/{name}/pay", status_code=201)
async def pay(name: str, to: str, amount: int, request: Request, response: Response, pauses: bool = False):
    check(await add(to, amount, MEMO, pauses))
    book(-amount)  # last, so that a rejection must undo the other key's change
    response.set_cookie("paid-by", synod.__version__, path="/receipts")
    return {"by": synod.__version__, "bytes": len(await request.body())}


@api.post("/accounts/{name}/deposit")
async def deposit(name: str, amount: int, tasks: BackgroundTasks, crashes: str = ""):
    """The version `crashes` dies after the commit, before its event loop can write a forwarded response."""
    book(amount)
    if crashes == synod.__version__:
        tasks.add_task(crash)
    return synod.__version__


@api.post("/accounts/{name}/send")
async def send(name: str, to: str, amount: int, delay_s: int = 0, pauses: bool = False):
    book(-amount)
    add.send_after(delay_s, to, amount, MEMO, pauses)


@api.post("/accounts/{name}/refund")
async def send_refund(name: str, amount: int):
    refund.send(name, amount, MEMO)


@api.post("/purchases")
@synod.unkeyed()
async def purchase(payer: str, backup: str, amount: int):
    try:
        await add(payer, -amount, MEMO)
    except HTTPException:
        await add(backup, -amount, MEMO)
    return synod.__version__


@api.get("/call")
async def call(name: str, to: str, amount: int):
    """A function that a GET awaits does not join, and so runs at its key's owner."""
    try:
        check(await transfer(name, to, amount))
    except synod.service.CallFailed:
        return "failed"
    return "done"


@api.get("/accounts/{name}")
async def show(name: str):
    account = synod.state(Account)
    if account.entries:
        check(account.memo, is_stored=True)
        assert account.booked_at.tzinfo == MEMO.at.tzinfo
    return account.entries


@api.get("/accounts")
async def find(query: str, after: str | None = None):
    options = {
        "all": {},
        "richest": {"order_by": "-balance"},
        "booked": {"booked_at": MEMO.at, "order_by": "balance"},
        "tagged": {"tags__contains": "café"},
    }[query]
    page = await accounts.find(limit=2, after=after, **options)
    assert not page.skipped
    for _, account in page.items:
        check(account.memo, is_stored=True)
    return {"names": [key.removeprefix("/accounts/") for key, _ in page.items], "next": page.next}


@api.post("/accounts/{name}/owner")
async def owner(name: str):
    return synod.__version__


@api.get("/calls")
async def run_calls(days: int):
    try:
        return await app.run_calls(within_s=days * 86_400)
    except synod.service.CallFailed:  # once, for the calls that the other version has set aside
        return await app.run_calls(within_s=days * 86_400)
