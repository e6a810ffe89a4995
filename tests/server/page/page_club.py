"""A service with a table and a view, for the dashboard to show."""

import asyncio
import contextlib
import threading
from decimal import Decimal

from fastapi import FastAPI
from pydantic import BaseModel, Field

import synod
from _waiting import PATIENCE_S
from server.page.page_states import stored


class Member(BaseModel):
    name: str
    email: str
    points: int = Field(0, ge=0)
    credit: Decimal = Decimal("0.00")
    note: str | None = Field(None, alias="<b>note</b>")


class Item(BaseModel):
    stock: int = 5


def club(hosts):
    api = FastAPI()
    api.put("/items/{sku}")(lambda sku: None)
    service = synod.Service("club", api, cell=hosts, key="/items/{sku}")
    service.table("/members/{name}", Member, unique=["email"])
    service.view("/items/{sku}", Item)
    return service


def members(count):
    return {f"/members/m{n:02}": f'{{"email":"m{n}@example.com","points":{n}}}' for n in range(count)}


@contextlib.contextmanager
def running_club(hosts, states):
    """Run the service in a thread, because Playwright has a loop in this one."""
    started, stopped = threading.Event(), threading.Event()

    async def run():
        async with synod.connect(hosts) as cell, club(hosts):
            await stored(cell, "club", states)
            started.set()
            await asyncio.to_thread(stopped.wait)

    thread = threading.Thread(target=asyncio.run, args=(run(),))
    thread.start()
    try:
        assert started.wait(PATIENCE_S)
        yield
    finally:
        stopped.set()
        thread.join()
