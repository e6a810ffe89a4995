"""A save in PostgreSQL loses no update and is applied once, on a direct connection and behind PgBouncer."""

# ruff: noqa: F401, F811 -- imported fixtures

import asyncio
import contextlib

import psycopg
import pytest

import synod
from framework.state.postgres.postgres_world import ONE, REQUEST, TWO, Unaware, opened, put
from framework.state.postgres.state_pgbouncer import MODES, empty_database
from framework.state.state_databases import direct_url, emptied, server, sql
from synod.framework.state.models import EMPTY
from synod.framework.state.postgres import _postgres_pool

pytestmark = [pytest.mark.requires("postgres"), pytest.mark.slow]


@pytest.fixture(params=["direct", *(pytest.param(mode, marks=pytest.mark.requires("pgbouncer")) for mode in MODES)])
def url(request, server):
    if request.param == "direct":
        yield emptied(direct_url(server))
    else:
        with empty_database(server, request.param) as url:
            yield url


async def test_two_attempts_of_a_request_are_not_both_applied(opened):
    """Even if the key is absent again, as the slow attempt has loaded it."""
    store = await opened()
    slow = await store.load("k", Unaware(), REQUEST)
    await put(store, "k", ONE, REQUEST, b"first")
    await put(store, "k", EMPTY)
    with pytest.raises(synod.NotApplied):
        await slow.save(ONE, b"second")
    entry = await store.load("k", Unaware(), REQUEST)
    assert (entry.state, entry.response) == (EMPTY, b"first")


async def test_instances_that_start_together_lose_no_update(opened):
    """They also race to create the tables."""

    async def add(store):
        for _ in range(10):
            while True:
                entry = await store.load("k", Unaware(), None)
                with contextlib.suppress(synod.NotApplied):
                    await entry.save(b'{"n":%d}' % (int(entry.state[5:-1] or 0) + 1), None)
                    break

    stores = await asyncio.gather(*(opened() for _ in range(4)))
    await asyncio.gather(*map(add, stores))
    assert await stores[0].read("k") == b'{"n":40}'


async def test_a_locked_row_fails_a_save_instead_of_blocking_it(opened, url, monkeypatch):
    await put(await opened(), "k", ONE)
    monkeypatch.setattr(_postgres_pool, "STATEMENT_S", 1.0)
    monkeypatch.setattr(_postgres_pool, "_RESPONSE_MARGIN_S", 60.0)
    store = await opened()
    with psycopg.connect(url) as other:
        other.execute("SELECT FROM synod_state FOR UPDATE")
        with pytest.raises(synod.NotApplied, match="statement timeout"):
            await put(store, "k", TWO)
    assert await store.read("k") == ONE


async def test_a_closed_state_stops_an_instance_that_the_cell_cannot_reach(opened, url):
    """A move closes it. Otherwise such an instance would acknowledge a write that the copy has missed."""
    store = await opened()
    entry = await store.load("k", Unaware(), None)
    await store.store.rows.set_open(is_open=False)
    with pytest.raises(synod.NotApplied):
        await entry.save(ONE, None)
    with pytest.raises(synod.UserError, match="was moved or deleted"):
        await store.read("k")
    assert sql(url, "SELECT * FROM synod_state") == []
