"""Turns on real stores: a popular record makes progress in PostgreSQL, even without the cell, and a hopeless request gets 503."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

import asyncio
import contextlib

import pytest

from framework.service.service_world import local_cell
from framework.state.state_databases import server, url
from framework.state.state_stores import few_shards, options
from framework.tables.library_world import Library, Member, in_cell, library, rival
from synod.framework.tables.contention import _contention

CALLERS, CALLS = 8, 5


@pytest.mark.slow
@pytest.mark.requires("postgres")
async def test_a_popular_record_in_postgresql_makes_progress_with_and_without_the_cell(url):
    runs = []

    async def keep_adding(library):
        async def add():
            runs.append(library)
            (await library.members.get("ann")).credit += 1

        for _ in range(CALLS):
            await library.transact(add)

    async with contextlib.AsyncExitStack() as stack:
        running = stack.enter_context(contextlib.ExitStack())
        hosts = running.enter_context(local_cell()).hosts
        libraries = [Library(state=url, cell=hosts, drain_s=0) for _ in range(3)]
        for instance in libraries:
            await stack.enter_async_context(instance.app)
        await libraries[0].put(Member(name="ann"))
        for _ in range(2):
            await asyncio.gather(*map(keep_adding, libraries * CALLERS))
            await asyncio.to_thread(running.close)
        credit = (await libraries[0].members.get("ann")).credit
    assert credit == 2 * 3 * CALLERS * CALLS
    assert len(runs) < 4 * credit


@in_cell
async def test_a_request_that_is_too_slow_for_a_turn_gets_503_with_the_key(library, rival, monkeypatch):
    monkeypatch.setattr(_contention, "ATTEMPT_S_MAX", 0.0)
    await library.put(Member(name="ann"))

    async def handler():
        (await library.members.get("ann")).tags.append("slow")
        await rival.put(Member(name="ann", credit=library.runs))

    response = await library.request(handler)
    assert (response.status_code, response.json()["applied"], library.runs) == (503, "no", 2)
    assert "other transactions changed /members/ann while this transaction ran" in response.text
