"""Tables, since 0.6.0: records, unique values, indexes, cursors, lifetimes, schemas, guards, tasks and sealed responses."""

import asyncio
import enum
import json
from dataclasses import dataclass
from datetime import UTC, datetime, time
from decimal import Decimal
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from fastapi import FastAPI
from pydantic import BaseModel, create_model

import synod
from stored.services import (
    TIMER_S,
    TTL_S_MAX,
    ServiceKind,
    assert_same,
    check_functions,
    forwarded,
    functions_of,
    post,
    seen,
    serving,
    set_timer,
    until,
    wait_for_indexes,
)

OPENED_AT = datetime(2027, 3, 28, 1, 30, tzinfo=ZoneInfo("Europe/Berlin"))


class Rights(enum.Flag):
    READ = 1
    WRITE = 2


class Account(BaseModel):
    name: str
    email: str | None = None
    branch: str = ""
    desk: int | None = None
    rights: Rights = Rights.READ
    balance: Decimal = Decimal(0)
    opened_at: datetime = OPENED_AT
    closes: time = time(18)
    card: UUID | None = None
    is_frozen: bool = False
    tags: set[str] = {"café"}
    signature: bytes = b""


@dataclass
class Login:
    token: str
    device: str


ACCOUNTS = [
    Account(name="a/b", email="z@x", balance="9.50", opened_at=datetime(2027, 7, 1, tzinfo=UTC), card=UUID(int=11)),
    Account(name="b", email="y@x", balance="1E+3", card=UUID(int=2), closes=time(9), signature="café".encode()),
    Account(name="zoë", email="x@x", balance="10", desk=7, card=UUID(int=10), rights=Rights.READ | Rights.WRITE),
]
QUERIES = {
    "all": ({}, ["a/b", "b", "zoë"]),
    "richest": ({"order_by": "-balance"}, ["b", "zoë", "a/b"]),
    "oldest": ({"opened_at__gte": OPENED_AT, "order_by": "opened_at"}, ["b", "zoë", "a/b"]),
    "closing": ({"order_by": "closes"}, ["b", "a/b", "zoë"]),
    "cards": ({"card__isnull": False, "order_by": "card"}, ["b", "zoë", "a/b"]),
    "active": ({"is_frozen": False, "order_by": "balance"}, ["a/b", "zoë", "b"]),
    "tagged": ({"tags__contains": "café"}, ["a/b", "b", "zoë"]),
    "emails": ({"order_by": "email"}, ["zoë", "b", "a/b"]),
}
TIMERS = range(10, 22)
"""0.6.0 and 0.7.0 file each task in a random bucket, and later releases in that of the task's key."""
LOG_IN = "/logins/long?device=laptop"
SCHEMAS = "/state/bank/schemas"


class Bank:
    """The service. In an outage, its tasks fail. `mails` has the number and the idempotency key of each attempt."""

    def __init__(self, store, *, has_outage, model=Account):
        api, self.mails = FastAPI(), []
        self.app = app = store.service(api)
        self.accounts = accounts = app.table(
            "/accounts/{name}",
            model,
            unique=["email", ("branch", "desk")],
            index=["balance", "opened_at", "closes", "card", ("is_frozen", "balance"), "tags"],
        )
        self.logins = logins = app.table("/logins/{token}", Login, unique=["device"], ttl_s=TTL_S_MAX)

        def deliver(number, account):
            assert (account, account.opened_at.tzinfo) == (ACCOUNTS[2], OPENED_AT.tzinfo)
            self.mails.append((number, synod.current_run().idempotency_key))
            if has_outage:
                raise RuntimeError("outage")

        @app.task
        def mail(number: int, account: Account):
            deliver(number, account)

        @app.task(name="letter", attempts=1)
        async def mail_once(number: int, account: Account):
            deliver(number, account)

        @app.transaction
        async def freeze(name: str):
            (await accounts.get(name)).is_frozen = True

        @api.post("/accounts")
        async def open_all():
            for account in ACCOUNTS:
                await accounts.put(account.model_copy(deep=True))

        @api.post("/accounts/{name}")
        async def open_one(name: str, email: str | None = None, desk: int | None = None):
            await accounts.add(Account(name=name, email=email, desk=desk))

        @api.post("/mails")
        async def schedule():
            mail.send(1, ACCOUNTS[2])
            mail_once.send(2, ACCOUNTS[2])
            for number in TIMERS:
                set_timer(mail, number, ACCOUNTS[2])
            set_timer(freeze, "b")

        @api.post("/logins/{token}", status_code=201)
        async def log_in(token: str, device: str):
            await logins.add(Login(token, device))
            return f"secret of {synod.__version__}"


class Tables(ServiceKind):
    since = "0.6.0"

    async def write(self, sample):
        store = self.store(sample, "bank")
        bank = Bank(store, has_outage=True)
        async with serving(bank.app) as http:
            await wait_for_indexes(store, 8)
            for path in ("/accounts", "/mails"):
                (await post(http, path)).raise_for_status()
            await store.wait_for_failed_calls(2)
            if sample.is_since("0.7.0") and not store.url:  # the sample must have narrow guards
                assert any(name.startswith("n") for name in await bank.app.cell.children("/state/bank/guards"))
            cursors = {name: (await bank.accounts.page(limit=2, **query)).next for name, (query, _) in QUERIES.items()}
            assert (await forwarded(bank.app, LOG_IN)).status_code == 201
        sample.record("cursors", cursors)
        sample.record("mails", dict(bank.mails))
        store.keep_export()

    async def check(self, sample):
        store = self.store(sample, "bank")
        cursors, mails, functions = sample.recorded("cursors"), sample.recorded("mails"), functions_of(store)
        bank = Bank(store, has_outage=False)
        with synod.BlockingCell(sample.cell) as cell:
            schemas, _ = cell.get(SCHEMAS)
        imported = store.check_export()
        check_offline_edits(store)

        async with serving(bank.app) as http:
            assert seen(await forwarded(bank.app, LOG_IN)) == (201, f"secret of {sample.version}", True)
            await check_records(bank, http)
            for name, (query, names) in QUERIES.items():
                pages = [await bank.accounts.page(limit=2, after=after, **query) for after in (None, cursors[name])]
                assert [account.name for page in pages for account in page.items] == names, name
            assert await bank.logins.find() == [Login("long", "laptop")]
            assert (await post(http, "/logins/other?device=laptop")).status_code == 409

            (await post(http, "/accounts")).raise_for_status()
            assert_same(records_in(await asyncio.to_thread(store.export)), records_in(store.kept_export()))
            await check_tasks(bank, store, mails)
            (await post(http, "/accounts/new?email=new@x&desk=8")).raise_for_status()

        bank = Bank(imported, has_outage=False)
        async with serving(bank.app) as http:
            await check_records(bank, http)
            await check_tasks(bank, imported, mails)
        check_functions(functions, store, imported)
        await check_changed_models(store, schemas)


def records_in(rows):
    return [row for row in rows if "key" in row]


def check_offline_edits(store):
    """Without an instance, the command has only the schemas that the release has published."""
    store.command("--check")
    [zoe] = [row["state"] for row in store.kept_export() if row.get("key") == "/accounts/zoë"]
    store.command("/accounts/zoë", "--set", json.dumps(zoe))  # the schema of 0.6.0 lists no combined flags
    for field, value in [("email", "y@x"), ("desk", "none")]:
        refused = store.command("/accounts/zoë", "--set", json.dumps(zoe | {field: value}), code=2)
        assert field in refused.stderr, refused.stderr


async def check_changed_models(store, schemas):
    """One deploy upgrades synod and changes a model. Each start finds the schemas as the release has left them."""

    async def accounts_with(*, without=None, **added):
        kept = {name: (field.annotation, field) for name, field in Account.model_fields.items() if name != without}
        bank = Bank(store, has_outage=False, model=create_model("Account", **kept, **added))
        async with synod.connect(store.sample.cell) as cell:
            await cell.set(SCHEMAS, schemas)
        async with serving(bank.app):
            return await bank.accounts.find(desk=7)

    with pytest.raises(synod.UserError, match="If you renamed the field"):
        await accounts_with(without="signature", autograph=(bytes, b""))
    with pytest.raises(synod.UserError, match="currency"):
        await accounts_with(currency=(str, ...))
    [zoe] = await accounts_with(currency=(str, "EUR"))
    assert dict(zoe) == dict(ACCOUNTS[2]) | {"currency": "EUR"}
    [zoe] = await accounts_with(without="signature")
    assert dict(zoe) | {"signature": b""} == dict(ACCOUNTS[2])


async def check_records(bank, http):
    accounts = await bank.accounts.find()
    assert accounts == ACCOUNTS, accounts
    assert [account.opened_at.tzinfo for account in accounts] == [account.opened_at.tzinfo for account in ACCOUNTS]
    for taken in ("b", "new?email=z@x", "new?desk=7"):
        assert (await post(http, f"/accounts/{taken}")).status_code == 409


async def check_tasks(bank, store, first_attempts):
    """One task has failed, one is set aside, and the others are not due. A repeated task keeps its idempotency key."""
    await until(lambda: bank.mails, "the failed task")
    with pytest.raises(synod.service.CallFailed):  # for the task that is set aside
        await bank.app.run_calls(within_s=3_600)
    assert bank.mails == [(1, first_attempts["1"])], (bank.mails, first_attempts)
    await bank.app.run_calls(within_s=TIMER_S)
    assert sorted(number for number, _ in bank.mails) == [1, *TIMERS]
    assert (await bank.accounts.get("b")).is_frozen

    [letter] = [row for row in await asyncio.to_thread(store.export) if "call" in row]
    await asyncio.to_thread(store.command, "--retry", letter["call"])
    await bank.app.run_calls()
    assert bank.mails[1 + len(TIMERS) :] == [(2, first_attempts["2"])]
    assert await bank.app.run_calls(within_s=TIMER_S) == 0
