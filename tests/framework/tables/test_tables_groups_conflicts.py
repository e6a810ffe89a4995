"""`count_by` sees the changes of its transaction, which does not commit on groups that have changed."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

import asyncio
from collections import Counter
from functools import partial

import pytest

from _waiting import wait_until
from framework.state.state_databases import server, sql, url
from framework.state.state_stores import few_shards, needing, options
from framework.tables.guards_world import UNDISTURBED, Book, pair, town
from framework.tables.library_world import Library, Loan, Member, guard_all_queries, in_both, in_cell, library, rival
from framework.tables.query_probes import own_repeats, runs_of

in_postgres = pytest.mark.parametrize("options", [needing("postgres")], indirect=True)


@in_both
async def test_the_groups_include_the_changes_of_their_transaction(library):
    await library.put(*[Member(name=name, tags=["old", name]) for name in "abcde"])
    members = library.members

    async def undone():
        (await members.get("e")).tags.clear()
        raise LookupError

    async def handler():
        tags = (await members.get("a")).tags
        tags.append("new")
        await members.delete("b")
        (await members.get("c")).credit = 1
        await members.add(Member(name="f", tags=["new", "new"]))
        with pytest.raises(LookupError):
            await library.transact(undone)
        first = await members.count_by("tags", credit=0)
        tags.remove("old")
        return first, await members.count_by("tags", credit=0)

    first, second = await library.transact(handler)
    assert first == {"old": 3, "new": 2, "a": 1, "d": 1, "e": 1}
    assert second == first - Counter(["old"]) == await members.count_by("tags", credit=0)


@in_cell
async def test_a_record_that_another_task_reads_meanwhile_counts_once(library):
    await library.put(*[Member(name=name, tags=["x"]) for name in "ab"])

    async def handler():
        return await asyncio.gather(library.members.count_by("tags"), library.members.get("a"))

    assert (await library.transact(handler))[0] == {"x": 2}


@in_cell
async def test_a_caller_may_change_the_result(library, rival):
    await library.put(Loan("ann", 1, notes=["x"]))

    async def query():
        await library.loans.put(Loan("ann", 2, notes=["x"]))
        return (await library.loans.count_by("notes")).pop("x")

    assert await runs_of(library, query, partial(rival.put, Loan("bob", 1))) == [2]


CHANGES = [
    (Loan("ann", 1, notes=["y"]), {"y": 2}),
    (Loan("ann", 1, notes=["x", "z"]), {"x": 1, "y": 1, "z": 1}),
    (Loan("ann", 1, "b", notes=["x"]), {"y": 1}),
    (Loan("bob", 1, notes=["x"]), {"x": 2, "y": 1}),
    (Loan("ann", 1, notes=["x", "x"]), None),
    (Loan("bob", 1, "b", notes=["x"]), None),
]
"""A write, and the groups of shelf "a" if they change. The first one keeps the number of records and that of items."""


async def check_changes(library, rival, *, writes):
    before = {"x": 1, "y": 1}
    for loan, after in CHANGES:
        await library.apart(partial(library.loans.delete, "bob", 1))
        await library.put(Loan("ann", 1, notes=["x"]), Loan("ann", 2, notes=["y"]))

        async def query():
            await library.members.get("nobody")  # a transaction with a single read needs no check
            return await library.loans.count_by("notes", shelf="a")

        results = await runs_of(library, query, partial(rival.put, loan), writes=writes)
        assert results == ([before] if after is None else [before, after]), loan


@in_both
@pytest.mark.parametrize("writes", [True, False], ids=["write", "read"])
async def test_a_transaction_runs_again_exactly_if_its_groups_have_changed(
    library, rival, options, own_repeats, writes
):
    await check_changes(library, rival, writes=writes)
    assert bool(own_repeats) == ("state" not in options), "PostgreSQL repeats the statement in the commit"


@in_postgres
async def test_a_query_that_is_too_slow_for_the_commit_is_checked_by_its_guard(library, rival, monkeypatch):
    guard_all_queries(monkeypatch)
    await check_changes(library, rival, writes=True)


@pytest.mark.parametrize("is_late", [False, True])
async def test_a_change_of_only_the_grouped_field_passes_no_narrow_guard(town, pair, is_late):
    reader, writer = pair
    await writer.put(Book(title="emma", pages=1))
    race = partial(town.race, reader, partial(reader.books.count_by, "pages", title="emma"), is_late=is_late)
    assert await race(partial(writer.put, Book(id=2, title="other", pages=2))) == ({1: 1}, UNDISTURBED)
    groups, cost = await race(partial(writer.put, Book(title="emma", pages=2)))
    assert (groups, cost.runs) == ({2: 1}, 2)


@in_both
async def test_an_expiry_changes_the_groups(options, synod_cell):
    library = Library(**options)
    sessions = library.app.table("/sessions/{name}", Member, ttl_s=10 * 86400)
    query = partial(sessions.count_by, "name")

    async def expire():
        if "state" in options:  # unlike the test clock, this advances no guard
            sql(options["state"], "UPDATE synod_state SET expires_at = now() WHERE key = '/sessions/ann'")
        else:
            synod_cell.clock.advance(days=6)

    async with library.app:
        await library.transact(partial(sessions.put, Member(name="ann")))
        synod_cell.clock.advance(days=6)
        await library.transact(partial(sessions.put, Member(name="bob")))
        await runs_of(library, query)  # so that no guard moves after the next query
        assert await runs_of(library, query, expire) == [{"ann": 1, "bob": 1}, {"bob": 1}]


@in_both
async def test_a_sent_function_runs_again_if_its_groups_have_changed(options):
    library, results = Library(**options), []

    @library.app.transaction
    async def note_shelves():
        results.append(await library.loans.count_by("shelf"))
        if len(results) == 1:
            await library.put(Loan("ann", 1, "b"))
        await library.members.put(Member(name="note", tags=[*results[-1]]))

    async def send():
        note_shelves.send()

    async with library.app:
        await library.put(Loan("ann", 1))
        await library.transact(send)
        note = await wait_until(partial(library.members.get, "note"), "the sent function")
    assert (results, note.tags) == ([{"a": 1}, {"b": 1}], ["b"])
