"""An annotation may name a class that is defined further down, or only for type checkers."""

import sys
from types import ModuleType

import pytest
from fastapi.testclient import TestClient

PROGRAM = """
import threading
from dataclasses import dataclass
from typing import TYPE_CHECKING, TypedDict

import synod
from fastapi import FastAPI

type Prices = Sequence[int]

if TYPE_CHECKING:
    from collections.abc import Sequence
    from starlette.types import Receive, Scope, Send
    from synod import JobRun

api, mailed, swept = FastAPI(), [], threading.Event()

class Middleware:
    def __init__(self, app):
        self.app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        await self.app(scope, receive, send)

class Cart(TypedDict):
    prices: Sequence[int]

@dataclass
class Order:
    id: str
    lines: list[Line]

app = synod.Service("shop", Middleware(api), cell="local")

@app.transaction
async def total(prices: Sequence[int], more: Prices, cart: Cart) -> int:
    return sum([*prices, *more, *cart["prices"]])

@app.transaction
async def double(lines: list[Line]) -> Line | None:
    await orders.add(Order("first", lines))
    return Line(2 * lines[0].count)

@app.task
def mail(line: Line, prices: Sequence[int], more: Prices, cart: Cart) -> None:
    mailed.append((line, prices, more, cart))

@synod.every(1)
def sweep(run: JobRun) -> None:
    swept.set()

@dataclass
class Line:
    count: int

orders = app.table("/orders/{id}", Order)

@api.post("/orders")
async def order():
    mail.send(Line(7), [1], [2], {"prices": [3]})
    return await total([1], [2], {"prices": [3]}), (await double([Line(2)])).count

@api.get("/orders")
async def count():
    await app.run_calls()
    return (await orders.get("first")).lines[0].count
"""


@pytest.fixture(params=["", "from __future__ import annotations"], ids=["deferred", "as text"])
def shop(monkeypatch, request):
    module = ModuleType("deferred_shop")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    exec(request.param + PROGRAM, vars(module))
    return module


def test_transactions_and_tasks_get_instances_of_a_later_class(shop):
    with TestClient(shop.app) as http:
        assert http.post("/orders").json() == [6, 4]
        assert http.get("/orders").json() == 2
    assert shop.mailed == [(shop.Line(7), [1], [2], {"prices": [3]})]


def test_a_job_runs(shop):
    with shop.synod.Jobs("shop", shop.sweep, cell="local"):
        assert shop.swept.wait(60)
