"""Shared by the tests of the queries of tables: an engine and its store, without a service."""

import asyncio
import contextlib

import pytest

import synod
from framework.state.postgres.postgres_world import put
from synod.framework.state.location import open_store, options_of
from synod.framework.state.models._encoding import to_text
from synod.framework.state.postgres_views import PostgresViews
from synod.framework.state.queries import Selection, SqliteViews, select


class Tables:
    def __init__(self, store, engine):
        self.store, self.engine = store, engine

    async def put(self, key, state):
        await put(self.store, key, to_text(state).encode())

    async def keys(self, spec, order_by="", **filters):
        return [key for key, _ in await select(self.engine, Selection(spec, filters, order_by), 10_001)]


@pytest.fixture(params=["sqlite", pytest.param("postgresql", marks=pytest.mark.requires("postgres"))])
def state(request):
    return request.param == "sqlite" or request.getfixturevalue("url")


@pytest.fixture
async def start(synod_cell):
    """A function that starts an engine for some tables."""
    async with contextlib.AsyncExitStack() as stack:

        async def start_one(state, *specs):
            options = options_of(state, None)
            store = await open_store(options, await stack.enter_async_context(synod.connect(synod_cell.hosts)), "shop")
            stack.push_async_callback(store.close)
            if state is True:
                engine = SqliteViews(specs, lambda: synod.connect(synod_cell.hosts), options, "shop")
            else:
                engine = PostgresViews(specs, store)
            task = asyncio.create_task(engine.run())
            stack.push_async_callback(asyncio.wait, [task])
            stack.callback(task.cancel)
            await engine.is_loaded.wait()
            return Tables(store, engine)

        yield start_one
