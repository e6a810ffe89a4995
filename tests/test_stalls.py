"""A stall of the worker fails no test of a service, and a test still gets the session timeout that it chooses."""

import asyncio
import gc

import httpx2
import pytest
from fastapi import FastAPI

import synod
from _stalls import FULL_COLLECTION_AFTER, LONG_SESSION_MS, collect_between_tests, stall_first_handler


def shop(hosts: str, **options) -> synod.Service:
    api = FastAPI()

    @api.post("/items/{sku}")
    async def restock(sku: str):
        await asyncio.sleep(0)  # a handler that has lost its key is cancelled here
        synod.state()["stock"] = 1

    return synod.Service("shop", api, key="/items/{sku}", state=True, cell=hosts, **options)


@pytest.mark.slow
@pytest.mark.tooling
async def test_a_write_outlasts_a_stall_that_is_longer_than_the_default_session(monkeypatch):
    with synod.local() as cell:
        async with shop(cell.hosts) as service, httpx2.AsyncClient(transport=httpx2.ASGITransport(service)) as client:
            stall_first_handler(monkeypatch, 4.5)
            assert (await client.post("http://shop/items/a")).status_code == 200


@pytest.mark.parametrize(("chosen", "granted"), [(None, LONG_SESSION_MS), (4_000, 4_000)])
async def test_only_the_default_session_is_lengthened(synod_cell, chosen, granted):
    async with shop(synod_cell.hosts, session_timeout_ms=chosen) as service:
        assert service.cell.session_timeout_ms == granted


def test_a_full_collection_waits_for_the_end_of_a_test():
    gc.collect()
    before = gc.get_stats()[2]["collections"]
    young, middle, _ = gc.get_threshold()
    kept = [[] for _ in range(2 * young * middle * FULL_COLLECTION_AFTER)]
    assert gc.get_stats()[2]["collections"] == before
    del kept
    collect_between_tests()
    assert gc.get_stats()[2]["collections"] == before + 1
