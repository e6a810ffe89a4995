"""A ticket sale without a database or a queue: `synod run tickets:app --instances 3`."""

import asyncio
import logging
import os
import smtplib
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Annotated, Literal

from fastapi import FastAPI, HTTPException
from fastapi.responses import FileResponse
from fastapi.sse import EventSourceResponse
from pydantic import BaseModel, Field, PositiveInt

import synod

PRICE_CENTS, SEATS = 3000, 84
HOLD_S = float(os.environ.get("HOLD_S", "60"))
Name = Annotated[str, Field(pattern=r"^[a-z0-9-]{1,32}$")]

api = FastAPI(title="Tickets")
store = os.environ.get("DATABASE_URL") or True
app = synod.Service(
    "tickets", api, key=["/shows/{show}", "/wallets/{user}"], state=store, atomic=False, fenced=True, pipelined=True
)


class Booking(BaseModel):
    """A user's claim to a seat."""

    user: str
    held_until: float
    status: Literal["held", "paying", "sold"] = "held"


class Show(BaseModel):
    """The state of /shows/{show}. A seat without a booking is free."""

    seats: dict[int, Booking] = {}
    revenue_cents: int = 0


class Wallet(BaseModel):
    """The state of /wallets/{user}."""

    cents: int = 0


@api.post("/shows/{show}/seats/{seat}/hold", status_code=204)
async def hold(show: Name, seat: Annotated[int, Field(ge=1, le=SEATS)], user: Name) -> None:
    """Reserve a seat. The writes to a show run one at a time, so only one buyer finds the seat free."""
    seats = synod.state(Show).seats
    if seat in seats:
        raise HTTPException(409, "That seat is taken.")
    seats[seat] = Booking(user=user, held_until=time.time() + HOLD_S)
    expire.send_after(HOLD_S, show, seat, seats[seat])  # saved with the booking, or not at all


@app.writes(key="/shows/{show}")
async def expire(show: str, seat: int, booking: Booking) -> None:
    """Free a seat, unless its booking has changed since the timer was set."""
    seats = synod.state(Show).seats
    if seats.get(seat) == booking:
        del seats[seat]


@api.post("/shows/{show}/seats/{seat}/buy", status_code=202)
async def buy(show: Name, seat: int, user: Name) -> None:
    """Start to pay for a held seat. The result appears in the live seat map."""
    booking = synod.state(Show).seats.get(seat)
    if booking is None or booking.user != user or booking.status != "held":
        raise HTTPException(409, "You have no hold on that seat.")
    booking.status = "paying"
    charge.send(user, show, seat, PRICE_CENTS)


@app.writes(key="/wallets/{user}")
async def charge(user: str, show: str, seat: int, cents: int) -> None:
    """Take the price from a wallet. The debit and the call of `settle` are saved together, exactly once."""
    wallet = synod.state(Wallet)
    if is_paid := wallet.cents >= cents:
        wallet.cents -= cents
    settle.send(show, seat, cents, is_paid)


@app.writes(key="/shows/{show}")
async def settle(show: str, seat: int, cents: int, is_paid: bool) -> None:
    """Sell a seat, or free it if the payment was declined."""
    state = synod.state(Show)
    if is_paid:
        state.seats[seat].status = "sold"
        state.revenue_cents += cents
        mail.send(state.seats[seat].user, f"Your ticket for {show}, seat {seat}")
    else:
        del state.seats[seat]


@app.writes(key="/mail/{user}")  # a separate key, so that a slow mail server blocks no wallet
async def mail(user: str, subject: str) -> None:
    """Send an email at least once. Every attempt has the same Message-ID."""
    await synod.current_run().confirm()  # in a pipelined service, this precedes every outside effect
    if "SMTP_SERVER" not in os.environ:
        logging.getLogger("tickets").warning("no SMTP_SERVER for the email to %s: %s", user, subject)
        return
    sender, to, message_id = "tickets@example.com", f"{user}@example.com", synod.current_run().idempotency_key
    text = f"From: {sender}\nTo: {to}\nMessage-ID: <{message_id}@example.com>\nSubject: {subject}\n\nEnjoy the show!"

    def deliver() -> None:
        with smtplib.SMTP(os.environ["SMTP_SERVER"], local_hostname="localhost", timeout=10) as server:
            server.sendmail(sender, to, text)

    await asyncio.to_thread(deliver)


@api.get("/shows/{show}/live", response_class=EventSourceResponse)
async def live(show: Name, user: Name) -> AsyncIterator[dict[str, object]]:
    """Stream the seat map from any instance, without the names of other buyers."""
    constants = {"seats": SEATS, "price_cents": PRICE_CENTS, "hold_s": HOLD_S, "process": os.getpid()}
    async for state in app.watch(f"/shows/{show}", Show):
        taken = {seat: booking.status for seat, booking in state.seats.items()}
        mine = {seat: booking.held_until - time.time() for seat, booking in state.seats.items() if booking.user == user}
        yield {**constants, "taken": taken, "mine": mine}


@api.post("/wallets/{user}/deposit", status_code=204)
async def deposit(user: Name, cents: PositiveInt) -> None:
    """Add play money to a wallet. A retry with the same Idempotency-Key adds nothing."""
    synod.state(Wallet).cents += cents


@api.get("/wallets/{user}")
async def balance(user: Name) -> Wallet:
    """Return a wallet."""
    return synod.state(Wallet)


@api.get("/", include_in_schema=False)
async def page() -> FileResponse:
    """Serve the front end."""
    return FileResponse(Path(__file__).with_name("index.html"))
