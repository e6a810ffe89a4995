"""A record holds 256 KiB of UTF-8 on every path, and the response to a larger record or commit names the limit."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

import asyncio
import json

import pytest

import synod
from framework.state.state_databases import server, sql, url
from framework.state.state_stores import few_shards, options, zookeeper
from framework.tables.library_world import Member, in_both, in_cell, library, rival
from synod.formats.state import KeyEdit, digest_of
from synod.framework.distributed_system.replicas import encode_value
from synod.framework.state.admin import submit_edit

LIMIT = 256 * 1024
NAMES = [f"m{number:02}" for number in range(14)]


def member(name, size=LIMIT, character="文"):
    """Return a record of exactly this size."""
    free = size - len(Member(name=name, tags=[""]).model_dump_json())
    count, rest = divmod(free, len(character.encode()))
    return Member(name=name, tags=[character * count + "." * rest])


@in_both
async def test_many_of_the_largest_records_are_read_queried_and_migrated(library, rival):
    for name in NAMES:
        await library.put(member(name))
    expected = [member(name) for name in NAMES]

    async def read_all():
        return await asyncio.gather(*map(rival.members.get, NAMES))  # more than fit into one response of the cell

    async def read_and_change():
        (await read_all())[0].credit = 1

    assert await read_all() == expected
    assert await rival.members.find() == expected
    assert (await rival.request(read_and_change)).status_code == 200
    assert await library.members.migrate(lambda data: data.update(credit=2)) == len(NAMES)
    assert await rival.credits() == dict.fromkeys(NAMES, 2)


@in_cell
@pytest.mark.parametrize("way", ["request", "query", "function", "function in a read"])
@pytest.mark.parametrize(("sizes", "limit"), [([LIMIT + 1], "262,144"), ([LIMIT] * 4, "900,000")])
async def test_the_response_names_the_limit(library, way, sizes, limit):
    async def add():
        for name, size in zip(NAMES, sizes, strict=False):
            await library.members.add(member(name, size))
        if way == "query":
            await library.members.find(credit=0)

    async def in_function():
        await library.transact(add)

    response = await library.request(in_function if "function" in way else add, "GET" if "read" in way else "POST")
    assert response.status_code == 500
    assert limit in response.text
    assert await library.members.count() == 0


@in_cell
@pytest.mark.parametrize("character", ["文", "é", "\x7f"])
async def test_an_operator_can_edit_the_largest_record(library, options, character):
    state = member("ann", character=character).model_dump_json()
    async with synod.connect(options.get("cell")) as cell:
        await submit_edit(cell, "library", [KeyEdit("/members/ann", digest_of(b"{}"), state, None)], by="a test")
    assert (await library.members.get("ann")).model_dump() == json.loads(state)


def test_a_value_of_named_nodes_keeps_its_smaller_limit():
    with pytest.raises(synod.UserError, match="the limit is 65,536"):
        encode_value("/a", "x" * 65_536)
