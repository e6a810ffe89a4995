"""The SQL tables of 0.11.0 become protected from a drop, and both releases keep using them."""

import psycopg
import pytest

from framework.state.state_databases import sql
from releases import PREVIOUS
from releases.processes import (
    NEW,
    SIDE_BY_SIDE,
    Site,
)
from releases.stores import POSTGRES

pytestmark = [*SIDE_BY_SIDE, POSTGRES]


ORDERS = """
import asyncio, os, sys, synod
from dataclasses import dataclass

@dataclass
class Order:
    id: int
    total: int = 0

app = synod.Service("shop", state=os.environ["DATABASE"])
orders = app.table("/orders/{id}", Order, index=["total"])

@app.transaction
async def add(id):
    await orders.add(Order(id))
    return await orders.count()

async def main():
    async with app:
        print(await add(int(sys.argv[1])))

asyncio.run(main())
"""

STEPS = """
import os, sys, psycopg, synod

with psycopg.connect(os.environ["DATABASE"]) as db:
    for item in sys.argv[2]:
        with synod.fenced(db, key="a", token=int(sys.argv[1]), idempotency_key="1", final=False):
            db.execute("INSERT INTO log VALUES (%s)", [item])
"""


@pytest.fixture
def site(url, synod_cell, tmp_path):
    (tmp_path / "orders.py").write_text(ORDERS)
    (tmp_path / "steps.py").write_text(STEPS)
    return Site(tmp_path, SYNOD_CELL=synod_cell.hosts, DATABASE=url)


def check_protected(url, count):
    tables = sql(url, "SELECT tablename FROM pg_tables WHERE tablename ^@ 'synod_'")
    assert len(tables) >= count
    for (table,) in tables:
        with pytest.raises(psycopg.errors.DependentObjectsStillExist, match="remove_the_drop"):
            sql(url, f"DROP TABLE {table}")


def test_the_tables_of_records_become_protected(site, url):
    assert site.lines(PREVIOUS, "orders.py", "1") == [1]
    assert site.lines(NEW, "orders.py", "2") == [2]
    check_protected(url, 5)
    assert site.lines(PREVIOUS, "orders.py", "3") == [3]


def test_each_release_continues_the_steps_of_the_other(site, url):
    sql(url, "CREATE TABLE log (item text)")
    site.run(PREVIOUS, "steps.py", "1", "ab")
    site.run(NEW, "steps.py", "2", "abc")
    check_protected(url, 2)
    site.run(PREVIOUS, "steps.py", "3", "abcd")
    assert sql(url, "SELECT string_agg(item, '' ORDER BY item) FROM log") == [("abcd",)]
