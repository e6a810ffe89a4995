"""The lifetimes of a table follow the clock of the test fixture."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

import pytest

import synod
from framework.state.state_databases import server, url
from framework.state.state_stores import few_shards, options
from framework.tables.library_world import Library, Member, in_both


@in_both
async def test_a_record_is_gone_once_the_clock_has_passed_its_lifetime(options, synod_cell):
    library = Library(**options)
    guests = library.app.table("/guests/{name}", Member, unique=["email"], ttl_s=10 * 86400)

    async def add(name, email=None):
        await library.transact(lambda: guests.add(Member(name=name, email=email)))

    async def names():
        return [guest.name for guest in await guests.find()]

    async with library.app:
        await library.put(Member(name="member"))
        await add("ann", "a@example.org")
        await add("bob")
        synod_cell.clock.advance(days=6)
        await library.transact(lambda: guests.put(Member(name="bob")))
        with pytest.raises(synod.Taken):
            await add("cyd", "a@example.org")
        synod_cell.clock.advance(days=6)
        await add("cyd", "a@example.org")
        assert await guests.get("ann") is None
        assert await names() == ["bob", "cyd"]
        await add("ann")
        synod_cell.clock.advance(days=9)
    async with library.app:
        assert await names() == ["ann", "cyd"]
        synod_cell.clock.advance(days=1)
        assert await guests.count() == 0
        assert await library.credits() == {"member": 0}
