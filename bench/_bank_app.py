"""The bank that `figures._transfers` loads, with synod and without. `_state_app` serves it.

`POST /items/NAME/add` deposits one unit, and `POST /items/NAME/pay?to=NAME` transfers one. Both respond with the new
balance of the account in the path. Accounts start at zero, and may be overdrawn.
"""

from collections.abc import Awaitable, Callable
from typing import Final

from fastapi import FastAPI
from fastapi.responses import JSONResponse

import synod

from ._state_app import Add, Setup, counter_api, postgres_pool

ACCOUNTS: Final = 1_000
BALANCE_MIN: Final = -(10**9)
"""Never reached. The check is the reason why a transfer must read before it writes."""


def _api(deposit: Add, pay: Callable[[str, str], Awaitable[int]]) -> FastAPI:
    api = counter_api(deposit)

    @api.post("/items/{sku}/pay")
    async def transfer(sku: str, to: str) -> JSONResponse:
        return JSONResponse({"count": await pay(sku, to)})

    return api


def checked(balance: int) -> int:
    if balance < BALANCE_MIN:
        raise ValueError("the account has reached its overdraft limit")
    return balance


async def atomic(setup: Setup) -> object:
    """`synod.state()`: on PostgreSQL if there is a store, otherwise in the cell."""

    def book(amount: int) -> int:
        account = synod.state()
        account["balance"] = checked(account.get("balance", 0) + amount)
        return account["balance"]

    async def deposit(_name: str) -> int:
        return book(1)

    async def pay(_name: str, to: str) -> int:
        balance = book(-1)
        await credit(to, 1)
        return balance

    state = setup.postgres_url if setup.store else True
    api = _api(deposit, pay)
    app = synod.Service(setup.name, api, key="/items/{sku}", cell=setup.cell, state=state, atomic=True)

    @app.writes(key="/items/{sku}")
    async def credit(sku: str, amount: int) -> None:  # noqa: ARG001 -- selects the key
        book(amount)

    return app


async def select_for_update(setup: Setup) -> object:
    """A SQL transaction that locks its rows in order, so that opposing transfers cannot deadlock."""
    pool = await postgres_pool(setup)
    await pool.execute(
        "SELECT pg_advisory_xact_lock(1);"  # the instances start together
        "CREATE TABLE IF NOT EXISTS accounts (name TEXT PRIMARY KEY, balance BIGINT DEFAULT 0);"
        f"INSERT INTO accounts SELECT generate_series(0, {ACCOUNTS - 1})::text UNION SELECT 'warm' ON CONFLICT DO NOTHING"
    )
    lock_one = "SELECT balance FROM accounts WHERE name = $1 FOR UPDATE"
    lock_two = "SELECT name, balance FROM accounts WHERE name IN ($1, $2) ORDER BY name FOR UPDATE"
    update = "UPDATE accounts SET balance = $2 WHERE name = $1"

    async def deposit(name: str) -> int:
        async with pool.acquire() as connection, connection.transaction():
            balance = checked(await connection.fetchval(lock_one, name) + 1)
            await connection.execute(update, name, balance)
        return balance

    async def pay(name: str, to: str) -> int:
        async with pool.acquire() as connection, connection.transaction():
            before = dict(await connection.fetch(lock_two, name, to))
            balance = checked(before[name] - 1)
            await connection.executemany(update, [(name, balance), (to, before[to] + 1)])
        return balance

    return _api(deposit, pay)
