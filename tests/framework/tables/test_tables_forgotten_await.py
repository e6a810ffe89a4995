"""A transaction does not commit without a change that lacks its `await`."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

import asyncio

import pytest

import synod
from framework.state.state_databases import server, url
from framework.state.state_stores import few_shards, options
from framework.tables.library_world import Member, in_cell, library

pytestmark = in_cell


async def nothing():
    pass


CALLS = {
    "add": lambda library: library.members.add(Member(name="bob")),
    "put": lambda library: library.members.put(Member(name="bob")),
    "delete": lambda library: library.members.delete("ann"),
    "transact": lambda library: library.transact(nothing),
    "mail": lambda library: library.mail("ann"),
}


@pytest.mark.parametrize("name", CALLS)
async def test_the_other_half_of_the_transaction_is_not_saved(library, name):
    await library.put(Member(name="ann"))
    calls = []

    async def pay():
        (await library.members.get("ann")).credit += 5
        calls.append(CALLS[name](library))

    assert (await library.request(pay)).status_code == 500
    with pytest.raises(synod.UserError, match=rf"{name}\(\) was never awaited"):
        await library.apart(pay)
    assert await library.credits() == {"ann": 0}
    for call in calls:
        call.close()


@pytest.mark.parametrize("in_thread", [False, True])
async def test_a_request_that_does_nothing_else_fails_too(library, caplog, in_thread):
    calls = []

    def join():
        calls.append(CALLS["add"](library))

    async def handler():
        await asyncio.to_thread(join) if in_thread else join()

    response = await library.request(handler)
    calls.pop().close()
    assert response.status_code == 500
    assert "Table.add() was never awaited" in caplog.text


async def test_a_rejection_keeps_its_own_error(library):
    calls = []

    async def reject():
        calls.append(CALLS["add"](library))
        raise LookupError

    with pytest.raises(LookupError):
        await library.apart(reject)
    calls.pop().close()


async def test_a_call_may_be_awaited_later_or_by_a_task(library):
    tasks = []

    async def join():
        await library.members.add(Member(name="cy"))

    async def handler():
        await asyncio.gather(*[library.members.add(Member(name=name)) for name in ("ann", "bob")])
        tasks.append(asyncio.create_task(asyncio.wait_for(library.transact(join), 60)))

    assert (await library.request(handler)).status_code == 200
    await tasks[0]
    assert await library.credits() == {"ann": 0, "bob": 0, "cy": 0}
