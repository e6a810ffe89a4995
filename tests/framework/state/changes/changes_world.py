"""Shared by the tests of `watch` and `changes`: a shop on each kind of store, and the steps of its iterators."""

import asyncio

import pytest

import synod
from client.client_systems import PATIENCE_S, shared, unique_root
from framework.state.postgres.state_pgbouncer import pgbouncer

STORES = [
    "cell",
    pytest.param("postgres", marks=[pytest.mark.requires("postgres"), pytest.mark.slow]),
    pytest.param("pgbouncer", marks=[pytest.mark.requires("postgres", "pgbouncer"), pytest.mark.slow]),
    pytest.param("zookeeper", marks=[pytest.mark.requires("zookeeper"), pytest.mark.thorough]),
]


@pytest.fixture(params=STORES)
def store(request, tmp_path):
    if request.param == "zookeeper":
        with shared("zookeeper", tmp_path) as hosts:
            yield {"cell": hosts + unique_root()}
    elif request.param == "pgbouncer":
        request.getfixturevalue("url")
        with pgbouncer(request.getfixturevalue("server"), pool_mode="transaction") as port:
            yield {"state": f"postgresql://postgres@127.0.0.1:{port}/postgres"}
    else:
        yield {"state": request.param == "cell" or request.getfixturevalue("url")}


def shop(**options):
    app = synod.Service("shop", session_timeout_ms=20_000, **{"state": True, "atomic": False} | options)

    @app.writes(key="/items/{sku:int}")
    async def put(stock, sku: int = 1):
        synod.state().clear()
        if stock is not None:
            synod.state()["stock"] = stock

    return app, put


async def step(states):
    return await asyncio.wait_for(anext(states, "ended"), PATIENCE_S / 2)


async def time_out(states):
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(anext(states), 0.15)
