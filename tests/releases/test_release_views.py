"""A view lists what the previous release has stored in PostgreSQL, and its writes keep its indexes current."""

from releases import PREVIOUS
from releases.processes import NEW, SIDE_BY_SIDE, Site
from releases.stores import POSTGRES

pytestmark = [*SIDE_BY_SIDE, POSTGRES]

SHOP = """
import asyncio, dataclasses, json, os, sys, psycopg, synod

app = synod.Service("shop", state=os.environ["DATABASE"], atomic=False)

@dataclasses.dataclass
class Item:
    stock: int = 0

@app.writes(key="/items/{sku}")
async def put(sku: str, stock: int):
    synod.state().update(stock=stock, note="\\0")

items = app.view("/items/{sku}", Item, index=["stock"]) if sys.argv[1] == "{}" else None  # writers have no view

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


def test_a_view_lists_the_writes_before_an_upgrade_and_during_a_rollback(synod_cell, url, tmp_path):
    site = Site(tmp_path, SYNOD_CELL=synod_cell.hosts, DATABASE=url)
    site.run(PREVIOUS, "-c", SHOP, '{"a": 10, "b": 9}')
    assert site.lines(NEW, "-c", SHOP, "{}") == [["/items/b", "/items/a"]]
    site.run(PREVIOUS, "-c", SHOP, '{"a": 1, "c": 5}')
    assert site.lines(NEW, "-c", SHOP, "{}") == [["/items/a", "/items/c", "/items/b"]]
