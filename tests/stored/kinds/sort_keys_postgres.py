"""The indexes of integers, Decimals and times of day in PostgreSQL.

Since 0.12.0, they hold sort keys, which the functions `synod_v4_*` compute. The indexes of earlier releases misplace large
numbers and times with offsets. They are replaced, and meanwhile a query is exact or fails.
"""

import datetime as dt
import random
from dataclasses import replace
from decimal import Decimal

import psycopg
from fastapi import FastAPI
from pydantic import BaseModel

from _waiting import wait_until
from stored.sample import Kind
from stored.services import Store, functions_of, serving, sql, wait_for_indexes

BUILT = """SELECT pg_get_indexdef(indexrelid) FROM pg_index
    WHERE indisvalid AND indexrelid::regclass::text ^@ 'synod_state_view_' ORDER BY 1"""
INDEXES = 4
HUGE = 10**19
"""It does not fit into 64 bits."""

LONG_AMOUNT = "1.00000000000000000001"
"""It rounds to the float 1."""

CURSORS = {"units": [2], "-amount": [1]}
"""The rest of the wallets 1 and 2, after a first page in each order."""


class Wallet(BaseModel):
    id: int
    units: int | None = None
    amount: Decimal | None = None
    opens: dt.time | None = None
    note: str = ""


def create(store):
    api = FastAPI()
    app = store.service(api)
    wallets = app.table("/wallets/{id}", Wallet, index=["units", "opens"], unique=["amount"])

    @api.post("/wallets")
    async def add_all(added: list[Wallet]):
        for wallet in added:
            await wallets.add(wallet)

    @api.delete("/wallets/{number}")
    async def delete(number: int):
        await wallets.delete(number)

    @api.post("/pages")
    async def read_page(query: dict):
        page = await wallets.page(**query)
        return {"ids": [wallet.id for wallet in page.items], "next": page.next}

    return app


async def add(http, *wallets):
    return (await http.post("/wallets", json=wallets)).status_code


async def page(http, **query):
    return (await http.post("/pages", json=query)).raise_for_status().json()


async def ids(http, **query):
    return (await page(http, **query))["ids"]


async def status(http, **query):
    return (await http.post("/pages", json=query)).status_code


async def check_exact_queries(http):
    assert await ids(http, units__gt=0, order_by="-units") == [0, 2, 1]
    assert await ids(http, opens__gte="08:00Z", order_by="opens") == [2, 1, 0]
    assert await ids(http, opens=None, id__lt=100) == [10]
    assert await ids(http, amount__gt=1, amount__lt="1.1") == [10]
    await check_long_bounds(http)


async def check_long_bounds(http):
    """Each bound rounds to the float 1.5."""
    assert await ids(http, id__lt=10, amount__lte=f"1.4{'9' * 20}") == [0]
    for suffix, tail, found in [("lt", "1", [0, 1]), ("gte", "1", [2, 3]), ("gt", "", [2, 3])]:
        assert await ids(http, id__lt=10, **{f"amount__{suffix}": f"1.5{'0' * 20}{tail}"}) == found


class Wallets(Kind):
    """Each kind has its own service and database, which are called `name`."""

    name = None
    first_units = HUGE

    def store(self, sample):
        assert sample.cell
        return Store(sample, self.name, sample.database(self.name))

    async def write_more(self, sample, http):
        pass

    async def write(self, sample):
        async with serving(create(store := self.store(sample))) as http:
            await wait_for_indexes(store, INDEXES)
            for number, units in enumerate([self.first_units, 5, 7, None]):
                wallet = {"id": number, "units": units, "amount": f"{number}.5", "opens": f"10:00+0{number}:00"}
                assert await add(http, wallet) == 200
            assert await add(http, {"id": 10, "amount": LONG_AMOUNT}) == 200
            cursors = {order: (await page(http, order_by=order, limit=1, id__in=[1, 2]))["next"] for order in CURSORS}
            sample.record(f"{self.name}-cursors", cursors)
            await self.write_more(sample, http)

    async def check_cursors_and_unique_values(self, sample, http):
        for order, cursor in sample.recorded(f"{self.name}-cursors").items():
            assert await ids(http, order_by=order, id__in=[1, 2], after=cursor) == CURSORS[order]
        assert await add(http, {"id": 20, "amount": f"{LONG_AMOUNT}0"}) == 409


# -- indexes without sort keys ------------------------------------------------------------------------


class SmallTable(Wallets):
    """Its queries need no index, so they do not use the old ones."""

    since = until = "0.11.0"
    name = "small"
    is_large = False

    async def check(self, sample):
        async def uses_old_indexes():
            """Their column for the IDs cannot hold this bound."""
            return await status(http, id__gt=2**63) == 400

        async def uses_new_indexes():
            return not await uses_old_indexes()

        store = self.store(sample)
        before = sql(store.url, BUILT)
        with psycopg.connect(store.url, autocommit=True) as builder:
            builder.execute("SELECT pg_advisory_lock(%s)", [int.from_bytes(b"synodv")])  # as if it were building
            async with serving(create(store)) as http:
                await check_exact_queries(http)
                await self.check_cursors_and_unique_values(sample, http)
                assert await uses_old_indexes() == self.is_large
                (await http.delete("/wallets/10")).raise_for_status()

            async with serving(create(store)) as http:  # without the long amount, the old index serves that field
                await check_long_bounds(http)
                assert await add(http, {"id": 10, "amount": LONG_AMOUNT}) == 200
                await check_exact_queries(http)

                builder.execute("SELECT pg_advisory_unlock_all()")
                await wait_for_indexes(store, 2 * INDEXES)
                await wait_until(uses_new_indexes, "the use of the new indexes")
                await check_exact_queries(http)
                await self.check_cursors_and_unique_values(sample, http)
        assert set(before) < set(sql(store.url, BUILT))


class LargeTable(SmallTable):
    """It keeps its indexes until the new ones are built, except for a field with a value that they misplace."""

    name = "large"
    is_large = True

    async def write_more(self, sample, http):
        note = random.Random(1).randbytes(50_000).hex()  # the archive compresses its repeats, and PostgreSQL does not
        for number in range(100, 130):
            assert await add(http, {"id": number, "note": note}) == 200


class LimitedRole(Wallets):
    """A role that cannot create the new functions serves each query that the old indexes answer exactly."""

    since = until = "0.11.0"
    name = "limited"
    first_units = 1

    async def write_more(self, sample, http):
        """The search for misplaced values finds the huge number only after its first page."""
        for first in range(100, 400, 50):
            assert await add(http, *({"id": number} for number in range(first, first + 50))) == 200
        assert await add(http, {"id": 999, "units": HUGE}) == 200

    async def check(self, sample):
        async def has_found_the_huge_number():
            return await status(http, units__gt=5) == 503

        store = self.store(sample)
        sql(store.url, "CREATE ROLE visitor LOGIN; GRANT ALL ON ALL TABLES IN SCHEMA public TO visitor")
        async with serving(create(replace(store, url=store.url.replace("//postgres@", "//visitor@")))) as http:
            assert await add(http, {"id": 20, "amount": f"{LONG_AMOUNT}0"}) == 409
            assert await status(http, order_by="amount") == await status(http, order_by="opens") == 503
            assert await ids(http, amount=LONG_AMOUNT) == [10]
            assert await ids(http, id__gt=398) == [399, 999]
            await wait_until(has_found_the_huge_number, "the search")
            assert "as the owner of synod_state" in (await http.post("/pages", json={"units": None})).text
            assert await ids(http, units=5) == [1]
        assert len(sql(store.url, BUILT)) == INDEXES


# -- indexes with sort keys ---------------------------------------------------------------------------


class SortKeys(Wallets):
    """The indexes are used as they are. A cursor has the whole sort key of a number that does not fit into 64 bits."""

    since = "0.12.0"
    name = "sorted"

    async def write_more(self, sample, http):
        sample.record("huge-cursor", (await page(http, units__gt=0, order_by="-units", limit=1))["next"])

    async def check(self, sample):
        store = self.store(sample)
        indexes, functions = sql(store.url, BUILT), functions_of(store)
        assert {f"synod_v4_{kind}(text)" for kind in ("integer", "decimal", "clock")} <= functions.keys()
        async with serving(create(store)) as http:
            await check_exact_queries(http)
            await self.check_cursors_and_unique_values(sample, http)
            assert await add(http, {"id": 21, "units": HUGE - 1}, {"id": 22, "units": HUGE + 1}) == 200
            assert await ids(http, units__gt=0, order_by="-units", after=sample.recorded("huge-cursor")) == [21, 2, 1]

        # The working tree must create the same objects: it shares them with the release by their names.
        sql(store.url, f"DROP FUNCTION {', '.join(name for name in functions if name.startswith('synod_v4_'))} CASCADE")
        assert not sql(store.url, BUILT)
        async with serving(create(store)):
            await wait_for_indexes(store, INDEXES)
        assert (sql(store.url, BUILT), functions_of(store)) == (indexes, functions)
