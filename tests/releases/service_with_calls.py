"""A service with typed state, functions and stored calls.

Its state is in the database of `BANK_DATABASE`, or else in the cell. With `BANK_OUTAGE`, stored calls fail and so stay
pending, and transfers fail halfway.
"""

import dataclasses
import enum
import os
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from uuid import UUID

from fastapi import FastAPI, HTTPException, Response
from pydantic import BaseModel

import synod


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

api = FastAPI()
app = synod.Service(
    "bank", api, key=["/accounts/{name}", "/loans/{name}"], state=os.environ.get("BANK_DATABASE", True), atomic=False
)


def fail_in_outage():
    if os.environ.get("BANK_OUTAGE"):
        raise HTTPException(500, "outage")


def add_payment(payment):
    assert payment == PAYMENT
    account = synod.state(Account)
    account.payments.append(payment)
    account.written_by.append(synod.__version__)
    return account


def add_terms(terms):
    assert terms == TERMS
    loan = synod.state(Loan)
    loan.terms.append(terms)
    loan.written_by.append(synod.__version__)
    return loan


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
    assert fee == Decimal("0.10")
    add_terms(terms)


@api.post("/accounts/{name}/pay", status_code=201)
async def pay(name: str, to: str, response: Response):
    credit.send(to, PAYMENT)
    extend.send_after(timedelta(days=1), to, TERMS, fee=Decimal("0.10"))
    response.headers["Paid-By"] = synod.__version__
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


@api.get("/accounts/{name}")
async def show_account(name: str):
    account = synod.state(Account)
    assert account.payments == [PAYMENT] * len(account.written_by)
    return account.written_by


@api.get("/loans/{name}")
async def show_loan(name: str):
    loan = synod.state(Loan)
    assert loan.terms == [TERMS] * len(loan.written_by)
    return loan.written_by


@api.post("/accounts/{name}/owner")
async def owner(name: str):
    return synod.__version__


@api.post("/calls")
@synod.unkeyed()
async def run_calls(days: int):
    return await app.run_calls(within_s=days * 86_400)
