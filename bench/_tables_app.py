"""The routes that `bench.tables` loads, with tables and with SQL. `_state_app` serves them.

The accounts are those of `_bank_app`, and `_library_app` has further routes.
`GET /runs` says how often this instance has run each handler.
"""

import asyncio
import functools
from collections import Counter
from typing import Final
from uuid import uuid4

from fastapi import FastAPI, Request
from pydantic import BaseModel, Field

import synod

from ._bank_app import ACCOUNTS, checked
from ._library_app import Handler, on_sql, on_tables
from ._state_app import Setup, postgres_pool

BATCH: Final = 500
"""The records of a large transaction."""

_PATHS: Final = {
    "show": "GET /items/{sku}",
    **{name: f"POST /items/{{sku}}/{name}" for name in ("add", "once", "tip", "pay", "slow")},
    **{name: f"POST /{name}" for name in ("visit", "book", "number", "batch", "login")},
    **{name: f"POST /{name}" for name in ("signup", "borrow", "post", "fill")},
    **{name: f"GET /{name}" for name in ("newest", "dump", "catch_up")},
}


class Account(BaseModel):
    sku: str
    count: int = 0

    def change(self, amount: int) -> Account:
        self.count = checked(self.count + amount)
        return self


class Visit(BaseModel):
    id: str = Field(default_factory=lambda: uuid4().hex)
    slot: int = -1


def add_routes(api: FastAPI, handlers: list[Handler], **aliases: Handler) -> None:
    runs = Counter[str]()

    def counted(name: str, handler: Handler) -> Handler:
        @functools.wraps(handler)
        async def run(**arguments: object) -> object:
            runs[name] += 1
            return await handler(**arguments)

        return run

    for name, handler in ({handler.__name__: handler for handler in handlers} | aliases).items():
        method, path = _PATHS[name].split()
        api.add_api_route(path, counted(name, handler), methods=[method])
    api.add_api_route("/runs", lambda: runs)


async def tables(setup: Setup) -> object:
    """The records are in PostgreSQL if there is a store, otherwise in the cell."""
    api = FastAPI()
    app = synod.Service(setup.name, api, cell=setup.cell, state=setup.postgres_url if setup.store else True)
    accounts = app.table("/items/{sku}", Account)
    visits = app.table("/visits/{id}", Visit, index=["slot"])
    sessions = app.table("/sessions/{id}", Visit, ttl_s=60)

    async def account(sku: str) -> Account:
        return await accounts.get(sku) or await accounts.add(Account(sku=sku))

    async def show(sku: str) -> Account | None:
        return await accounts.get(sku)

    async def add(sku: str) -> Account:
        return (await account(sku)).change(1)

    async def pay(sku: str, to: str) -> Account:
        payer, payee = await account(sku), await account(to)
        payee.change(1)
        return payer.change(-1)

    async def visit() -> None:
        await visits.add(Visit())

    async def book(slot: int) -> int | None:
        return None if await visits.first(slot=slot) else (await visits.add(Visit(slot=slot))).slot

    async def number() -> int:
        count = await visits.count()
        await visits.add(Visit())
        return count

    async def slow(sku: str, seconds: float) -> Account:
        found = await account(sku)
        await asyncio.sleep(seconds)
        return found.change(1)

    async def batch() -> None:
        for found in await asyncio.gather(*(account(f"batch{index}") for index in range(BATCH))):
            found.change(1)

    async def login() -> None:
        await sessions.add(Visit())

    add_routes(api, [show, add, pay, visit, book, number, slow, batch, login, *on_tables(app)], once=add, tip=add)
    return app


async def sql(setup: Setup) -> object:
    """Each transaction takes the narrowest lock that makes it correct. Only `tip` and `visit` are single statements."""
    import asyncpg

    pool = await postgres_pool(setup)
    await pool.execute(
        "SELECT pg_advisory_xact_lock(-1);"  # the instances start together
        "CREATE TABLE IF NOT EXISTS items (sku TEXT PRIMARY KEY, count BIGINT DEFAULT 0);"
        "CREATE TABLE IF NOT EXISTS responses (id TEXT PRIMARY KEY, count BIGINT);"
        "CREATE TABLE IF NOT EXISTS visits (id TEXT PRIMARY KEY, slot BIGINT);"
        "CREATE INDEX IF NOT EXISTS slots ON visits (slot);"
        f"INSERT INTO items SELECT generate_series(0, {ACCOUNTS - 1})::text UNION SELECT 'warm' ON CONFLICT DO NOTHING"
    )
    read, update = "SELECT count FROM items WHERE sku = $1", "UPDATE items SET count = $2 WHERE sku = $1"
    lock_two = "SELECT sku, count FROM items WHERE sku IN ($1, $2) ORDER BY sku FOR UPDATE"
    insert = "INSERT INTO visits VALUES ($1, $2)"

    async def show(sku: str) -> Account | None:
        return Account(sku=sku, count=await pool.fetchval(read, sku))

    async def deposit(sku: str, statement: str, *more: str) -> Account:
        async with pool.acquire() as connection, connection.transaction():
            found = Account(sku=sku, count=await connection.fetchval(f"{read} FOR UPDATE", sku)).change(1)
            await connection.execute(statement, sku, found.count, *more)
        return found

    async def add(sku: str) -> Account:
        return await deposit(sku, update)

    async def once(sku: str, request: Request) -> Account:
        """A repeated key violates the constraint, so a first attempt needs no further round trip."""
        key = request.headers["idempotency-key"]
        try:
            return await deposit(sku, f"WITH stored AS (INSERT INTO responses VALUES ($3, $2)) {update}", key)
        except asyncpg.UniqueViolationError:
            return Account(sku=sku, count=await pool.fetchval("SELECT count FROM responses WHERE id = $1", key))

    async def tip(sku: str) -> Account:
        count = await pool.fetchval("UPDATE items SET count = count + 1 WHERE sku = $1 RETURNING count", sku)
        return Account(sku=sku, count=count)

    async def pay(sku: str, to: str) -> Account:
        async with pool.acquire() as connection, connection.transaction():
            before = dict(await connection.fetch(lock_two, sku, to))
            payer = Account(sku=sku, count=before[sku]).change(-1)
            await connection.executemany(update, [(sku, payer.count), (to, before[to] + 1)])
        return payer

    async def visit() -> None:
        await pool.execute(insert, *dict(Visit()).values())

    async def book(slot: int) -> int | None:
        async with pool.acquire() as connection, connection.transaction():
            await connection.execute("SELECT pg_advisory_xact_lock($1)", slot)
            if await connection.fetchval("SELECT id FROM visits WHERE slot = $1 LIMIT 1", slot):
                return None
            await connection.execute(insert, Visit().id, slot)
        return slot

    async def number() -> int:
        async with pool.acquire() as connection, connection.transaction():
            await connection.execute("LOCK visits IN SHARE ROW EXCLUSIVE MODE")
            count = await connection.fetchval("SELECT count(*) FROM visits")
            await connection.execute(insert, *dict(Visit()).values())
        return count

    api = FastAPI()
    add_routes(api, [show, add, once, tip, pay, visit, book, number, *await on_sql(pool)])
    return api
