"""Transactions and views, since 0.5.0: the details of values, indexes, cursors, and calls that are set aside."""

import asyncio
from collections import deque
from datetime import datetime
from zoneinfo import ZoneInfo

from fastapi import FastAPI, HTTPException
from pydantic import BaseModel

import synod
from stored.services import TIMER_S, ServiceKind, check_functions, functions_of, post, seen, serving, wait_for_indexes


class Memo(BaseModel):
    at: datetime
    recent: deque[int]
    note: str = ""


class Account(BaseModel):
    balance: int = 100
    entries: list[int] = []
    tags: list[str] = []
    booked_at: datetime | None = None
    memo: Memo | None = None


MEMO = Memo(at=datetime(2027, 3, 28, 1, 30, tzinfo=ZoneInfo("Europe/Berlin")), recent=deque([1], 3))
QUERIES = {
    "all": ({}, ["a", "b", "zoë"]),
    "richest": ({"order_by": "-balance"}, ["b", "zoë", "a"]),
    "booked": ({"booked_at": MEMO.at, "order_by": "balance"}, ["a", "zoë", "b"]),
    "tagged": ({"tags__contains": "café"}, ["a", "b", "zoë"]),
}
ENTRIES = {"a": [-91], "b": [91, 800], "zoë": [5]}
PAID, REJECTED = "/accounts/a/pay?to=b&amount=91", "/accounts/a/pay?to=b&amount=10"


def check_details(memo):
    """Compare what `==` ignores."""
    assert (memo, memo.at.tzinfo, memo.recent.maxlen) == (MEMO, MEMO.at.tzinfo, 3)


def book(amount):
    account = synod.state(Account)
    account.balance += amount
    account.entries.append(amount)
    account.tags, account.booked_at, account.memo = ["café"], MEMO.at, MEMO
    if account.balance < 0:
        raise HTTPException(402, "not enough money")
    return account.balance


def create(store, *, has_outage):
    """In an outage, refunds fail and are set aside."""
    api = FastAPI()
    app = store.service(api, key="/accounts/{name}", atomic=True)
    accounts = app.view("/accounts/{name}", Account, index=["balance", ("booked_at", "balance"), "tags"])

    @app.writes(key="/accounts/{name}")
    async def add(name: str, amount: int):
        book(amount)

    @app.writes(key="/accounts/{name}", attempts=1)
    async def refund(name: str, amount: int, memo: Memo):
        check_details(memo)
        assert memo.model_fields_set == {"at", "recent"}
        book(amount)
        if has_outage:
            raise RuntimeError("outage")

    @api.post("/accounts/{name}/pay", status_code=201)
    async def pay(name: str, to: str, amount: int):
        await add(to, amount)
        return book(-amount)

    @api.post("/accounts/{name}/deposit")
    async def deposit(name: str, amount: int):
        return book(amount)

    @api.post("/accounts/{name}/refund")
    async def send_refund(name: str, amount: int):
        refund.send(name, amount, MEMO)

    return app, accounts


def set_aside(rows):
    calls = [row for row in rows if row.get("due_at", "").startswith("2286")]
    return sorted(calls, key=lambda call: call["arguments"]["amount"])


class Views(ServiceKind):
    since = "0.5.0"

    async def write(self, sample):
        store = self.store(sample, "bank")
        app, accounts = create(store, has_outage=True)
        async with serving(app) as http:
            assert [(await post(http, path, path)).status_code for path in (PAID, REJECTED)] == [201, 402]
            for path in ("b/deposit?amount=800", "zoë/deposit?amount=5", "a/refund?amount=1", "a/refund?amount=2"):
                (await post(http, f"/accounts/{path}")).raise_for_status()
            await store.wait_for_failed_calls(2)
            await wait_for_indexes(store, 4)
            cursors = {name: (await accounts.find(limit=2, **query)).next for name, (query, _) in QUERIES.items()}
        sample.record("cursors", cursors)
        store.keep_export()

    async def check(self, sample):
        store = self.store(sample, "bank")
        imported, functions = store.check_export(), functions_of(store)
        cursors = sample.recorded("cursors")
        retried, dropped = set_aside(store.kept_export())

        app, accounts = create(imported, has_outage=False)
        async with serving(app):
            await check_accounts(accounts, ENTRIES)
            assert await app.run_calls(within_s=TIMER_S) == 0

        app, accounts = create(store, has_outage=False)
        async with serving(app) as http:
            await check_accounts(accounts, ENTRIES)
            for name, (query, names) in QUERIES.items():
                first, rest = [await accounts.find(limit=2, after=after, **query) for after in (None, cursors[name])]
                assert [key for key, _ in first.items + rest.items] == [f"/accounts/{name}" for name in names]

            assert (await post(http, "/accounts/a/deposit?amount=50")).json() == 59  # the rejection must stay
            assert seen(await post(http, PAID, PAID)) == (201, 9, True)
            assert seen(await post(http, REJECTED, REJECTED)) == (402, {"detail": "not enough money"}, True)

            assert await app.run_calls(within_s=TIMER_S) == 0
            await asyncio.to_thread(store.command, "--drop", dropped["call"])
            await asyncio.to_thread(store.command, "--retry", retried["call"])
            await app.run_calls()
            await check_accounts(accounts, ENTRIES | {"a": [-91, 50, 1]})
        assert not set_aside(store.export())
        check_functions(functions, store, imported)


async def check_accounts(accounts, entries):
    page = await accounts.find()
    shared = {"tags": ["café"], "booked_at": MEMO.at, "memo": MEMO}
    assert page.items == [
        (f"/accounts/{name}", Account(balance=100 + sum(amounts), entries=amounts, **shared))
        for name, amounts in entries.items()
    ], page
    for _, account in page.items:
        check_details(account.memo)
        assert account.booked_at.tzinfo == MEMO.at.tzinfo
