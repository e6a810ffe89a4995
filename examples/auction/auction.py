"""An auction house without a database or a queue: `synod run auction:app --instances 3`."""

import asyncio
import os
import random
import time
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Literal
from uuid import UUID, uuid4

from fastapi import FastAPI, HTTPException
from fastapi.responses import FileResponse
from fastapi.sse import EventSourceResponse
from pydantic import BaseModel, Field

import synod

LAST_CALL_S = float(os.environ.get("LAST_CALL_S", "15"))
PRINTS = {"Quorum at Dawn", "Still Life with Ballots", "The Election", "Five Replicas", "A Lease on Summer", "Olives"}
Name = Annotated[str, Field(pattern=r"^[a-z0-9-]{1,32}$")]
Dollars = Annotated[int, Field(ge=1, le=1_000_000)]
Order = Literal["ends_at", "-price"]


class Wallet(BaseModel):
    """A user's money. Each top bid of the user is a hold, which is no longer available."""

    user: str
    available: int = 1000
    holds: dict[UUID, int] = {}


class Lot(BaseModel):
    """What a seller offers."""

    title: Annotated[str, Field(min_length=1, max_length=60)]
    duration_s: Annotated[float, Field(gt=0, le=86_400)]


class Auction(BaseModel):
    """A lot with its bids."""

    id: UUID = Field(default_factory=uuid4)
    title: str
    seller: str
    ends_at: float
    status: Literal["open", "closed"] = "open"
    price: int = 0
    leader: str | None = None
    bidders: set[str] = set()


@synod.leader
async def restock() -> None:
    """Keep the house's prints on sale. This job runs in one instance at a time."""
    while True:
        for title in PRINTS - {auction.title for auction in await auctions.find(status="open", seller="house")}:
            await sell("house", Lot(title=title, duration_s=random.uniform(45, 300)))
        await asyncio.sleep(2)


api = FastAPI(title="Auction", lifespan=synod.Jobs("auction", restock).lifespan)
app = synod.Service("auction", api, state=os.environ.get("DATABASE_URL") or True)
index = [("status", "ends_at"), ("status", "price"), ("status", "seller"), "bidders"]
auctions = app.table("/auctions/{id}", Auction, index=index)
wallets = app.table("/wallets/{user}", Wallet)


async def wallet_of(user: str) -> Wallet:
    """Load a wallet in order to change it. A new user gets a new wallet."""
    return await wallets.get(user) or await wallets.add(Wallet(user=user))


@app.transaction
async def sell(seller: str, lot: Lot) -> Auction:
    """Store an auction together with the timer that closes it."""
    auction = await auctions.add(Auction(title=lot.title, seller=seller, ends_at=time.time() + lot.duration_s))
    close.send_after(lot.duration_s, auction.id, auction.ends_at)
    return auction


@api.post("/auctions", status_code=201)
async def offer(user: Name, lot: Lot) -> Auction:
    """Offer a lot. A retry with the same Idempotency-Key gets the same auction."""
    return await sell(user, lot)


@api.post("/auctions/{auction_id}/bids", status_code=204)
async def bid(auction_id: UUID, user: Name, amount: Dollars) -> None:
    """Take the lead. The auction and both wallets change in one transaction, or nothing changes."""
    auction = await auctions.get(auction_id)
    if auction is None:
        raise HTTPException(404, "There is no such auction.")
    if auction.status == "closed":
        raise HTTPException(409, "This auction has closed.")
    if user == auction.seller:
        raise HTTPException(403, "You cannot bid on your own lot.")
    if amount <= auction.price:
        raise HTTPException(409, f"Bid more than ${auction.price}.")
    if auction.leader:
        outbid = await wallet_of(auction.leader)
        outbid.available += outbid.holds.pop(auction_id)
    wallet = await wallet_of(user)
    if wallet.available < amount:
        raise HTTPException(402, "You do not have enough money.")  # also undoes the refund above
    wallet.available -= amount
    wallet.holds[auction_id] = amount
    auction.leader, auction.price = user, amount
    auction.bidders.add(user)
    if auction.ends_at < time.time() + LAST_CALL_S:  # the others get time to respond
        auction.ends_at = time.time() + LAST_CALL_S
        close.send_after(LAST_CALL_S, auction_id, auction.ends_at)


@app.transaction
async def close(auction_id: UUID, ends_at: float) -> None:
    """Pay the seller, exactly once. The timer does nothing if a late bid has moved the end."""
    auction = await auctions.get(auction_id)
    if auction and auction.ends_at == ends_at:
        auction.status = "closed"
        if auction.leader:
            seller, winner = await wallet_of(auction.seller), await wallet_of(auction.leader)
            seller.available += winner.holds.pop(auction_id)


@api.post("/wallets/{user}/deposits", status_code=204)
async def deposit(user: Name, amount: Dollars) -> None:
    """Add play money. A retry with the same Idempotency-Key adds nothing."""
    (await wallet_of(user)).available += amount


@api.get("/overview")
async def overview(user: Name, order_by: Order = "ends_at") -> dict[str, object]:
    """Return what a user sees. At any instance, the lists include every write that was acknowledged before."""
    return {
        "on_sale": await auctions.find(status="open", order_by=order_by, limit=48),
        "my_bids": await auctions.find(bidders__contains=user, order_by="-ends_at", limit=12),
        "wallet": await wallets.get(user) or Wallet(user=user),
    }


@api.get("/live", response_class=EventSourceResponse)
async def live(user: Name, order_by: Order = "ends_at") -> AsyncIterator[dict[str, object]]:
    """Stream the overview: read it each second and after each change of the wallet, and send it if it differs."""
    wallet_changes, sent = app.watch(f"/wallets/{user}"), None
    while True:
        with suppress(TimeoutError):
            if await asyncio.wait_for(anext(wallet_changes, None), 1) is None:
                return  # this instance is shutting down, and the page reconnects to another
        if (latest := await overview(user, order_by)) != sent:
            yield {**latest, "now": time.time(), "process": os.getpid()}
            sent = latest


@api.get("/", include_in_schema=False)
async def page() -> FileResponse:
    """Serve the front end."""
    return FileResponse(Path(__file__).with_name("index.html"))
