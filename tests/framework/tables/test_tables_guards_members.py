"""A writer uses narrow guards only while every process with tables computes the same ones."""

# ruff: noqa: F401, F811 -- imported fixtures

import asyncio
import json
from contextvars import Context

import pytest

from _old_znodes import set_version
from framework.tables.guards_world import CLIENTS, INDEXES, NAME, UNDISTURBED, Book, Cost, Note, pair, simulate, town
from synod.framework.state.admin import parse_lines
from synod.framework.state.cell import CellCommits
from synod.framework.state.changes import _copy_feed
from synod.framework.state.commit import guard_of
from synod.framework.state.queries import _value_guards

REPEATED = Cost(runs=1, repeats=1, refusals=1)


class Numbered(Book):
    title: int | str = "untitled"


def of_another_version(town, patch):
    patch.setattr(_value_guards, "__version__", "99.0.0")
    return town.new()


NEWCOMERS = {
    "more-indexes": lambda town, _: town.new(index=(*INDEXES, "pages")),
    "no-indexes": lambda town, _: town.new(index=(), unique=()),
    "another-type": lambda town, _: town.new(model=Numbered),
    "a-lifetime": lambda town, _: town.new(ttl_s=3600),
    "another-version": of_another_version,
}


async def counted(town, reader, rival, **filters):
    """Return how many books a transaction has counted, while a rival added one."""
    return (await town.race(reader, lambda: reader.books.count(**filters), rival, is_late=True))[0]


@pytest.mark.parametrize("kind", NEWCOMERS)
async def test_a_writer_that_has_not_heard_of_a_different_process_conflicts_with_it(town, pair, monkeypatch, kind):
    """Its next commit fails the check of the clients. Narrow guards resume when the newcomer has left."""
    reader, writer = pair
    newcomer = await town.join(NEWCOMERS[kind](town, monkeypatch))
    assert await counted(town, newcomer, lambda: writer.put(Book(id=1, title="emma", pages=5)), title="emma") == 1
    assert writer.runs == 1
    assert await counted(town, newcomer, lambda: writer.put(Book(id=2, pages=6)), pages=6) == 1
    assert await town.cost_of_other_write(reader, writer) == REPEATED

    book = (Numbered if kind == "another-type" else Book)(id=3, title="persuasion")
    assert await counted(town, reader, lambda: newcomer.put(book), title="persuasion") == 1
    await town.leave(newcomer)
    await town.settle(writer)
    assert (await town.cost_of_other_write(reader, writer)).refusals == 0


async def test_a_process_with_the_same_indexes_keeps_narrow_guards_on(town, pair):
    """The order of the indexes, other fields and tables without an index make no difference."""

    class Longer(Book):
        summary: str = ""

    reader, writer = pair
    newcomer = town.new(model=Longer, index=INDEXES[::-1])
    newcomer.app.table("/drafts/{id}", Note)
    await town.join(newcomer)
    await town.settle(writer)
    assert await town.cost_of_other_write(reader, writer) == UNDISTURBED
    assert await town.cost_of_other_write(newcomer, writer) == UNDISTURBED


async def test_a_reader_that_is_no_longer_listed_sees_no_impossible_state(town, pair):
    """It has other indexes, and its znode was deleted. Without a write, it has no receipt that would fail."""
    _, writer = pair
    reader = await town.join(index=(*INDEXES, "pages"))
    await writer.put(Book(pages=6))

    async def total():
        count = await reader.books.count(pages=5)
        if reader.runs == 1:
            await town.cell.delete(reader.znode)
            await writer.put(Book(pages=5))
            await asyncio.create_task(reader.books.count(), context=Context())  # its copy gets that write
        return count + await reader.books.count(pages=6)

    assert await reader.run(total) == 1


async def test_only_one_writer_advances_the_guard_of_a_table_after_a_join(town):
    """That is enough for a reader that is no longer listed."""
    reader, first, second = [await town.join() for _ in range(3)]
    await town.settle(first)
    assert await town.cost_of_other_write(reader, second) == UNDISTURBED


def test_a_guard_with_a_negative_version_counts_as_advanced():
    async def script(town):
        reader, first, second = [await town.join() for _ in range(3)]
        await town.settle(first)
        set_version(town.tree, f"/state/{NAME}/guards/{guard_of('/books'):03x}", -100)
        await reader.books.count(title="emma")
        assert await town.cost_of_other_write(reader, second) == UNDISTURBED

    simulate(script)


async def test_a_listing_of_the_clients_ends_with_its_session(town, synod_cell):
    """The state is deleted meanwhile, and the version of the new `clients` reaches the one that the writer has listed."""
    await town.leave(await town.join())
    writer = await town.join()
    await town.settle(writer)
    listed = (await town.cell.exists(CLIENTS)).version
    async with town.expired(synod_cell, writer):
        await town.admin.delete()
        other = await town.join(index=(*INDEXES, "pages"))
    assert (await town.cell.exists(CLIENTS)).version == listed
    assert await counted(town, other, lambda: writer.put(Book(pages=5)), pages=5) == 1


async def import_records(town, *records):
    """An import without an instance advances no guard."""
    lines = "\n".join(json.dumps({"key": key, "state": record.model_dump(mode="json")}) for key, record in records)
    await town.admin.import_rows(parse_lines(lines.encode(), "the export"), overwrite=True)


async def test_each_table_passes_a_barrier_in_a_new_session(town, synod_cell, monkeypatch):
    """A command has changed the state, and the guards do not show that the copy is behind."""
    reader = await town.join()
    queries = [lambda: reader.books.count(title="emma"), lambda: reader.papers.count(text="emma")]
    assert [await reader.run(query) for query in queries] == [0, 0]
    monkeypatch.setattr(_copy_feed, "_SHARED_PORTION_PAGES", 0)
    async with town.expired(synod_cell, reader):
        await import_records(town, ("/books/a/1", Book(title="emma")), ("/papers/1", Note(id=1, text="emma")))
    assert [await reader.run(query) for query in queries] == [1, 1]


@pytest.mark.parametrize("writes", [False, True], ids=["read-only", "writing"])
async def test_a_guard_that_was_read_in_an_earlier_session_proves_nothing(town, synod_cell, writes):
    reader = await town.join()

    async def handler():
        count = await reader.books.count(title="emma")
        if reader.runs == 1:
            async with town.expired(synod_cell, reader):
                await import_records(town, ("/books/a/1", Book(title="emma")))
        if writes:
            await reader.notes.put(Note(id=1))
        return count

    await reader.run(lambda: reader.books.count(title="emma"))
    assert await reader.run(handler) == 1


async def test_a_read_of_guards_that_continues_in_a_new_session_counts_for_that_session(town, synod_cell, monkeypatch):
    """The session ends during the last check of a transaction that writes nothing."""
    reader, read = await town.join(), CellCommits._read
    is_due = False

    async def read_in_new_session(backend, *arguments, **options):
        nonlocal is_due
        if is_due:
            is_due = False
            async with town.expired(synod_cell, reader):
                await import_records(town, ("/books/a/1", Book(title="emma")))
        return await read(backend, *arguments, **options)

    async def handler():
        nonlocal is_due
        count = await reader.books.count(title="emma")
        is_due = reader.runs == 1
        return count

    monkeypatch.setattr(CellCommits, "_read", read_in_new_session)
    assert await reader.run(handler) == 1


@pytest.mark.slow
def test_a_writer_warns_if_the_signatures_differ_for_ten_minutes(caplog):
    """The warning names the other process. A rollout that ends sooner causes none, and does not count for the next."""

    def warnings():
        return [one.getMessage() for one in caplog.records if "other indexes" in one.getMessage()]

    async def write_for(town, writer, minutes):
        for _ in range(minutes // 3):
            await town.settle(writer)
            await asyncio.sleep(180)
        await town.settle(writer)

    async def script(town):
        writer, brief = await town.join(), await town.join(index=())
        await write_for(town, writer, 6)
        await town.leave(brief)
        await write_for(town, writer, 3)
        lasting = await town.join(index=())
        await write_for(town, writer, 9)
        assert warnings() == []
        await write_for(town, writer, 6)
        [warning] = warnings()
        assert lasting.znode in warning

    simulate(script, patience_s=3600)
