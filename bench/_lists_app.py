"""The auctions that `figures._lists` measures, with a view and in an ordinary table. `_state_app` serves them.

`GET /pages?count=N&callers=M` has M tasks read the first N pages of the open auctions, so that HTTP is no part of a
page's cost. It responds with the last title of each page.
"""

import asyncio
import contextlib
import datetime as dt
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, Final

from fastapi import FastAPI
from fastapi.responses import StreamingResponse
from pydantic import BaseModel

import synod

from ._state_app import Setup, counter_api, postgres_pool

PAGE: Final = 50
START: Final = dt.datetime(2030, 1, 1, tzinfo=dt.UTC)


class Auction(BaseModel):
    title: str = ""
    status: str = "draft"
    ends_at: dt.datetime = START
    price: int = 0
    bidders: list[str] = []


def auction(number: int) -> Auction:
    """Return the first state of a key, which has about 130 bytes. Every second auction is open."""
    return Auction(
        title=f"Antique lamp, lot {number}",
        status="closed" if number % 2 else "open",
        ends_at=START + dt.timedelta(seconds=number * 7_919 % 1_000_003),  # unique, and unrelated to the key's order
        price=number % 1_000,
        bidders=[f"user{number % 997}", f"user{number % 991 + 997}"],
    )


def _add_pages(api: FastAPI, find: Callable[[Any], Awaitable[tuple[list[Auction], Any]]]) -> None:
    async def last_titles(count: int) -> list[str]:
        titles, after = [], None
        for _ in range(count):
            items, after = await find(after)  # the first page follows the last
            titles.append(items[-1].title)
        return titles

    @api.get("/pages")
    async def pages(count: int, callers: int = 1) -> list[list[str]]:
        return await asyncio.gather(*(last_titles(count) for _ in range(callers)))


async def without_view(setup: Setup, api: FastAPI | None = None) -> synod.Service:
    state = setup.postgres_url if setup.store else True
    return synod.Service(setup.name, api or counter_api(_bid), key="/items/{sku}", cell=setup.cell, state=state)


async def _bid(_sku: str) -> int:
    item = synod.state()
    item["price"] = item.get("price", 0) + 1
    return item["price"]


async def with_view(setup: Setup) -> synod.Service:
    api = counter_api(_bid)

    async def find(after: str | None) -> tuple[list[Auction], str | None]:
        page = await auctions.find(status="open", order_by="ends_at", limit=PAGE, after=after)
        return [item for _, item in page.items], page.next

    async def arrivals() -> AsyncIterator[str]:
        """Yield an empty line once the feed has caught up, and then each changed key with the time of its arrival."""
        has_caught_up = False
        async with contextlib.aclosing(app.changes()) as batches:
            async for batch in batches:
                if has_caught_up or not batch:
                    has_caught_up = True
                    yield "".join(f"{change.key} {time.monotonic()}\n" for change in batch) or "\n"

    @api.get("/changes")
    async def changes() -> StreamingResponse:
        return StreamingResponse(arrivals())

    _add_pages(api, find)
    app = await without_view(setup, api)
    auctions = app.view("/items/{sku}", Auction, index=[("status", "ends_at"), "price", "bidders"])
    return app


async def table(setup: Setup) -> FastAPI:
    """The same pages of the same models, from the table with the application's name."""
    pool = await postgres_pool(setup)
    query = f"SELECT * FROM {setup.name} WHERE status = $1 AND (ends_at, key) > ($2, $3) ORDER BY ends_at, key LIMIT $4"

    async def find(after: tuple[dt.datetime, str] | None) -> tuple[list[Auction], tuple[dt.datetime, str] | None]:
        rows = await pool.fetch(query, "open", *(after or (START, "")), PAGE + 1)
        position = (rows[PAGE - 1]["ends_at"], rows[PAGE - 1]["key"]) if len(rows) > PAGE else None
        return [Auction(**row) for row in rows[:PAGE]], position

    api = counter_api(lambda _sku: pool.fetchval("SELECT 1"))  # tells the benchmark that it has started
    _add_pages(api, find)
    return api
