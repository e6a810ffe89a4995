"""The examples in the guide to state run when they are pasted, and respond as its terminal session shows."""

import sys
from dataclasses import dataclass
from types import ModuleType

import pytest
from starlette.testclient import TestClient

import synod
from _docs import example, page

GUIDE = page("guide/state")


@pytest.fixture
def store(synod_cell, monkeypatch):
    monkeypatch.setitem(sys.modules, "store", module := ModuleType("store"))
    for name in ("state-store", "state-atomic", "state-view"):
        exec(example(GUIDE, name), vars(module))
    return module


def restock(client, **counts):
    for sku, count in counts.items():
        assert client.post(f"/items/{sku}?count={count}").is_success


def test_the_requests_get_the_responses_that_are_shown(store):
    lines = example(GUIDE, "state-requests").splitlines()
    with TestClient(store.app) as client:
        for command, response in zip(lines[::2], lines[1::2], strict=True):
            path = command.partition(":8000")[2].rstrip("'")
            assert client.request("POST" if "POST" in command else "GET", path).text == response


def test_an_order_takes_all_of_its_items_or_none(store):
    with TestClient(store.app) as client:
        restock(client, tea=5, jam=1)
        assert [client.post("/orders", json=["tea", "jam"]).status_code for _ in range(2)] == [200, 409]
        assert [client.get(f"/items/{sku}").json() for sku in ("tea", "jam")] == [{"stock": 4}, {"stock": 0}]


def test_the_view_lists_the_lowest_stock_first(store, caplog):
    with TestClient(store.app) as client:
        restock(client, jam=7, tea=2, oil=10)
        listed = client.get("/low-stock").json()
        assert (list(listed["items"]), listed["next"]) == (["/items/tea", "/items/jam"], None)
        assert client.get("/low-stock?after=x").status_code == 400
    assert "no fitting index" not in caplog.text


async def test_a_table_over_the_same_keys_needs_no_conversion(store):
    """The last step of the move: a release with neither `key=` nor keyed functions finds the records."""

    @dataclass
    class Item:
        sku: str
        stock: int = 0

    async with store.app:
        await store.take("tea", -5)
    app = synod.Service("store")
    items = app.table("/items/{sku}", Item)
    async with app:
        assert await items.find() == [Item("tea", 5)]
