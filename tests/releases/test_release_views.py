"""A view lists what earlier releases have stored in PostgreSQL, and their writes keep its indexes current."""

# ruff: noqa: F401, F811 -- imported fixtures

import pytest

from framework.state.state_databases import server, url
from releases.processes import NEW, Site, thorough

pytestmark = [pytest.mark.slow, pytest.mark.requires("pure", "postgres"), pytest.mark.timeout(600)]

SHOP = """
import asyncio, dataclasses, json, os, sys, psycopg, synod

atomic = dict(atomic=False) if "atomic" in synod.Service.__init__.__code__.co_varnames else dict()
app = synod.Service("shop", state=os.environ["DATABASE"], **atomic)

@dataclasses.dataclass
class Item:
    stock: int = 0

@app.writes(key="/items/{sku}")
async def put(sku: str, stock: int):
    synod.state().update(stock=stock, note="\\0")

items = app.view("/items/{sku}", Item, index=["stock"]) if hasattr(app, "view") else None

async def main():
    async with app:
        for sku, stock in json.loads(sys.argv[1]).items():
            await put(sku, stock)
        if items:
            with psycopg.connect(os.environ["DATABASE"], autocommit=True) as database:
                valid = "SELECT FROM pg_index WHERE indisvalid AND indexrelid::regclass::text ^@ 'synod_state_view_'"
                while database.execute(valid).rowcount < 2:
                    await asyncio.sleep(0.05)
            print(json.dumps([key for key, _ in (await items.find(order_by="stock")).items]))

asyncio.run(main())
"""


@pytest.mark.parametrize(
    "old",
    [
        thorough("0.3.0"),
        "0.4.0",
        "0.5.0",
        thorough("0.6.0"),
        thorough("0.7.0"),
        thorough("0.8.0"),
        thorough("0.9.0"),
        thorough("0.10.0"),
    ],
)
def test_a_view_lists_the_writes_before_an_upgrade_and_during_a_rollback(synod_cell, url, tmp_path, old):
    site = Site(tmp_path, SYNOD_CELL=synod_cell.hosts, DATABASE=url)
    site.run(old, "-c", SHOP, '{"a": 10, "b": 9}')
    assert site.lines(NEW, "-c", SHOP, "{}") == [["/items/b", "/items/a"]]
    site.run(old, "-c", SHOP, '{"a": 1, "c": 5}')
    assert site.lines(NEW, "-c", SHOP, "{}") == [["/items/a", "/items/c", "/items/b"]]
