"""Typed state and stored calls, since 0.4.0: a failed call, a timer, and the results of the calls of unfinished requests."""

import dataclasses
import enum
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from uuid import UUID

from fastapi import FastAPI, HTTPException
from pydantic import BaseModel

import synod
from stored.services import TIMER_S, ServiceKind, post, seen, serving, set_timer


class Currency(enum.Enum):
    EURO = "EUR"


@dataclasses.dataclass
class Terms:
    due: date
    grace: timedelta
    rates: dict[int, Decimal]
    window: tuple[int, int]


class Payment(BaseModel):
    id: UUID
    amount: Decimal
    currency: Currency
    at: datetime
    tags: set[str]
    note: str | None


class Account(BaseModel):
    payments: list[Payment] = []
    written_by: list[str] = []


@dataclasses.dataclass
class Loan:
    terms: list[Terms] = dataclasses.field(default_factory=list)
    written_by: list[str] = dataclasses.field(default_factory=list)


TERMS = Terms(date(2028, 2, 29), timedelta(days=1, milliseconds=500), {12: Decimal("0.10")}, (1, 15))
PAYMENT = Payment(
    id=UUID(int=0xAB),
    amount=Decimal("12345678901234567890.10"),
    currency=Currency.EURO,
    at=datetime(2026, 1, 2, 3, 4, 5, 6, UTC),
    tags={"rent", "café"},
    note='100% "租金"\n',
)
PAY = "/accounts/ann/pay?to=zo%C3%AB"
TRANSFERS = ["/transfers?to=bob", "/accounts/cy/transfers?to=di"]


def add_payment(payment):
    account = synod.state(Account)
    account.payments.append(payment)
    account.written_by.append(synod.__version__)
    return account


def add_terms(terms):
    loan = synod.state(Loan)
    loan.terms.append(terms)
    loan.written_by.append(synod.__version__)
    return loan


def create(store, *, has_outage):
    """In an outage, stored calls fail and so stay pending, and transfers fail halfway."""
    api = FastAPI()
    app = store.service(api, key=["/accounts/{name}", "/loans/{name}"], atomic=False)

    def fail_in_outage():
        if has_outage:
            raise HTTPException(500, "outage")

    @app.writes(key="/accounts/{name}")
    async def debit(name: str, payment: Payment) -> Account:
        return add_payment(payment)

    @app.writes(key="/loans/{name}")
    async def lend(name: str, terms: Terms) -> Loan:
        return add_terms(terms)

    @app.writes(key="/accounts/{name}")
    async def credit(name: str, payment: Payment):
        fail_in_outage()
        add_payment(payment)

    @app.writes(key="/loans/{name}")
    async def extend(name: str, terms: Terms, fee: Decimal):
        assert repr(fee) == "Decimal('0.10')"
        add_terms(terms)

    @api.post("/accounts/{name}/pay", status_code=201)
    async def pay(name: str, to: str):
        credit.send(to, PAYMENT)
        set_timer(extend, to, TERMS, fee=Decimal("0.10"))
        return add_payment(PAYMENT).written_by

    @api.post("/transfers")
    @synod.unkeyed()
    async def transfer(to: str):
        account, loan = await debit(to, PAYMENT), await lend(to, TERMS)
        fail_in_outage()
        assert (account.payments[-1], loan.terms[-1]) == (PAYMENT, TERMS)
        return [account.written_by, loan.written_by]

    @api.post("/accounts/{name}/transfers")
    async def transfer_from(name: str, to: str):
        add_payment(PAYMENT)
        return await transfer(to)

    return app


class StoredCalls(ServiceKind):
    since = "0.4.0"

    async def write(self, sample):
        store = self.store(sample, "bank")
        async with serving(create(store, has_outage=True)) as http:
            assert seen(await post(http, PAY, "first")) == (201, [synod.__version__], False)
            assert [(await post(http, path, "first")).status_code for path in TRANSFERS] == [500, 500]
            await store.wait_for_failed_calls(1)
        store.keep_export()

    async def check(self, sample):
        store = self.store(sample, "bank")
        old, new = [sample.version], [synod.__version__]
        expected = {f"/accounts/{name}": old for name in ("ann", "bob", "di")} | {"/loans/bob": old, "/loans/di": old}
        expected |= {"/accounts/zoë": new, "/loans/zoë": new}
        imported = store.check_export()

        async with serving(app := create(imported, has_outage=False)):
            await run_pending_calls(app)
            await check_states(app, expected)

        async with serving(app := create(store, has_outage=False)) as http:
            assert seen(await post(http, PAY, "first")) == (201, old, True)
            for path in TRANSFERS:  # the request runs again, and its calls return their stored results
                assert seen(await post(http, path, "first")) == (200, [old, old], False)
            await run_pending_calls(app)
            await check_states(app, expected | {"/accounts/cy": new})
            assert seen(await post(http, TRANSFERS[0], "second")) == (200, [old + new] * 2, False)


async def run_pending_calls(app):
    """The failed call is due, and the timer is not."""
    await app.run_calls(within_s=3_600)
    assert (await app.state_of("/accounts/zoë", Account)).payments == [PAYMENT]
    assert [await app.run_calls(within_s=delay_s) for delay_s in (3_600, TIMER_S, TIMER_S)] == [0, 1, 0]


async def check_states(app, writers):
    """Each key has been changed once, by the given version."""
    found = {key: state async for key, state in app.states("/accounts/", Account)}
    found |= {key: state async for key, state in app.states("/loans/", Loan)}
    assert found == {
        key: Loan([TERMS], by) if key.startswith("/loans/") else Account(payments=[PAYMENT], written_by=by)
        for key, by in writers.items()
    }, found
