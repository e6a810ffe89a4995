"""The transactions that `bench.round_trips` counts. They are called as functions, without HTTP."""

import asyncio
import random
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from pydantic import BaseModel

import synod

from ._library_models import Loan, Member

MEMBERS: Final = 100
ACCOUNTS: Final = 4
_LOANS_MAX: Final = 1_000_000
"""Never reached. The check is the reason for the second query of a loan."""
_SLOT: Final = 10
"""The length of a booking."""


class Account(BaseModel):
    id: int
    paid: int = 0
    received: int = 0


class Booking(BaseModel):
    id: int
    room: str
    start: int
    end: int


class Shop:
    """One instance of the service.

    Attributes:
        runs: how often it has begun a handler.
    """

    def __init__(self, name: str, cell: str, *, state: bool | str = True) -> None:
        self.app = app = synod.Service(name, cell=cell, state=state, host="127.0.0.1", session_timeout_ms=30_000)
        self.members = app.table("/members/{name}", Member, unique=["email"])
        self.loans = app.table("/loans/{id}", Loan, index=["book", "member"])
        self.accounts = app.table("/accounts/{id}", Account)
        self.bookings = app.table("/bookings/{id}", Booking, index=[("room", "end")])
        self.runs = 0

        @app.transaction
        async def transact(handler: Callable[[], Awaitable[None]]) -> None:
            self.runs += 1
            await handler()

        self.transact = transact

    async def fill(self) -> None:
        """Add the members and the accounts."""
        await asyncio.gather(
            *(self.members.add(Member(name=f"m{number}", email=f"m{number}")) for number in range(MEMBERS)),
            *(self.accounts.add(Account(id=number)) for number in range(ACCOUNTS)),
        )


class Workload(NamedTuple):
    """A transaction, and its audit.

    Attributes:
        handler: takes the number of the call, which is the same in each attempt.
        traces: returns figures from the tables, each of which must equal the number of applied transactions.
    """

    handler: Callable[[Shop, int], Awaitable[None]]
    traces: Callable[[Shop], Awaitable[list[int]]]


async def _sign_up(shop: Shop, number: int) -> None:
    await shop.members.add(Member(name=f"n{number}", email=f"n{number}"))


async def _new_members(shop: Shop) -> list[int]:
    return [await shop.members.count() - MEMBERS]


async def _borrow(shop: Shop, number: int) -> None:
    member, book = await shop.members.get(f"m{number % MEMBERS}"), f"b{number}"
    if not await shop.loans.first(book=book) and await shop.loans.count(member=member.name) < _LOANS_MAX:
        await shop.loans.add(Loan(book=book, member=member.name))
        member.borrowed += 1


async def _loans(shop: Shop) -> list[int]:
    return [await shop.loans.count(), sum(member.borrowed for member in await shop.members.find())]


async def _transfer(shop: Shop, number: int) -> None:
    payer, payee = random.Random(number).sample(range(ACCOUNTS), 2)
    (await shop.accounts.get(payer)).paid += 1
    (await shop.accounts.get(payee)).received += 1


async def _pay_oneself(shop: Shop, _number: int) -> None:
    account = await shop.accounts.get(0)
    account.paid += 1
    account.received += 1


async def _payments(shop: Shop) -> list[int]:
    accounts = await shop.accounts.find()
    return [sum(account.paid for account in accounts), sum(account.received for account in accounts)]


async def _book(shop: Shop, number: int) -> None:
    """All calls book the same room, for times that do not overlap."""
    start, end = number * _SLOT, (number + 1) * _SLOT
    if not await shop.bookings.first(room="a", end__gt=start, end__lt=end + _SLOT, start__lt=end, order_by="end"):
        await shop.bookings.add(Booking(id=number, room="a", start=start, end=end))


async def _bookings(shop: Shop) -> list[int]:
    return [await shop.bookings.count()]


SIGN_UP: Final = Workload(_sign_up, _new_members)
BORROW: Final = Workload(_borrow, _loans)
TRANSFER: Final = Workload(_transfer, _payments)
POPULAR: Final = Workload(_pay_oneself, _payments)
BOOKING: Final = Workload(_book, _bookings)
