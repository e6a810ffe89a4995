"""In the cell, a query conflicts with every write that can change its result, and not with writes to other values."""

# ruff: noqa: F401, F811 -- imported fixtures

import copy
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from uuid import UUID

import pytest

from framework.tables.guards_world import NAME, UNDISTURBED, Book, Cost, Note, pair, town
from synod.framework.state.cell import CellStore
from synod.framework.state.cell._cell_guards import NARROW_MAX
from synod.framework.state.changes import _copy_feed, _feed_marks
from synod.framework.tables import Transaction

NOON = datetime(2027, 1, 1, 12, tzinfo=UTC)
CARD = UUID(int=0xABCDEF)
LONG = "x" * 200

FILTERS = {
    "text": ({"title": "emma"}, {"title": "emma"}, {"title": "other"}),
    "long-text": ({"title": f"{LONG}a"}, {"title": f"{LONG}a"}, {"title": f"{LONG}b"}),
    "unique": ({"isbn": "1"}, {"isbn": "1"}, {"isbn": "2"}),
    "first-field": ({"author": "austen"}, {"author": "austen", "year": 1815}, {"year": 1815}),
    "both-fields": ({"author": "austen", "year": 1815}, {"author": "austen", "year": 1815}, {"author": "austen"}),
    "value-and-range": ({"author": "austen", "year__gt": 1800}, {"author": "austen", "year": 1815}, {"year": 1815}),
    "value-and-no-index": ({"title": "emma", "pages": 5}, {"title": "emma", "pages": 5}, {"pages": 5}),
    "first-item": ({"tags__contains": "a"}, {"tags": ["a", "b", "c"]}, {"tags": ["b", "c"]}),
    "last-item": ({"tags__contains": "c"}, {"tags": ["a", "b", "c"]}, {"tags": ["a", "b"]}),
    "in-first": ({"title__in": ["a", "b", "c"]}, {"title": "a"}, {"title": "d"}),
    "in-last": ({"title__in": ["a", "b", "c"]}, {"title": "c"}, {"title": "d"}),
    "in-both-fields": (
        {"author__in": ["a", "b"], "year__in": [2, 3]},
        {"author": "a", "year": 3},
        {"author": "a", "year": 4},
    ),
    "none": ({"shelf__ne": "settled", "due": None}, {}, {"due": NOON}),
    "isnull": ({"shelf__ne": "settled", "card__isnull": True}, {}, {"card": CARD}),
    "id-prefix": ({"shelf": "b/c"}, {"shelf": "b/c"}, {"shelf": "b"}),
    "int-for-float": ({"price": 1.0}, {"price": 1}, {"price": 2}),
    "negative-zero": ({"price": 0}, {"price": -0.0}, {"price": 2}),
    "decimal": ({"weight": Decimal("1.5")}, {"weight": Decimal("1.50")}, {"weight": Decimal("1.51")}),
    "time-zone": (
        {"due": NOON},
        {"due": NOON.astimezone(timezone(timedelta(hours=2)))},
        {"due": NOON.replace(hour=14)},
    ),
    "uuid-as-text": ({"card": CARD.hex.upper()}, {"card": CARD}, {"card": UUID(int=1)}),
    "number-as-text": ({"author": "a", "year": "5"}, {"author": "a", "year": 5}, {"author": "a", "year": 6}),
}
"""The filters of a query, the fields of a book that it finds, and those of a book that it need not conflict with."""

WIDE_FILTERS = {
    "range": ({"price__gt": 10}, {"price": 11}),
    "not-equal": ({"price__ne": 7}, {"price": 8}),
    "not-none": ({"due__isnull": False}, {"due": NOON}),
    "second-field": ({"year": 1815}, {"year": 1815}),
    "no-index": ({"pages": 5}, {"pages": 5}),
    "part-of-a-text": ({"title__contains": "mm"}, {"title": "emma"}),
    "many-values": ({"price__in": range(100, 200)}, {"price": 199}),
}
"""No indexed value covers the result of these."""


async def counted(town, reader, filters, rival, **options):
    return await town.race(reader, lambda: reader.books.count(**filters), rival, **options)


@pytest.mark.parametrize("name", FILTERS)
async def test_a_query_conflicts_only_with_its_own_values(town, pair, name):
    """A record enters and leaves the result by each kind of write. Other writes cost no refusal and no repeat."""
    (reader, writer), (filters, inside, outside) = pair, FILTERS[name]
    found, other = Book(**inside), Book(**outside, id=2)

    async def delete(book):
        assert await writer.run(lambda: writer.books.delete(book.shelf, book.id))

    assert await counted(town, reader, filters, lambda: writer.put(other)) == (0, UNDISTURBED)
    assert await counted(town, reader, filters, lambda: delete(other)) == (0, UNDISTURBED)
    assert (await counted(town, reader, filters, lambda: writer.put(found)))[0] == 1
    if found.shelf == other.shelf:
        assert (await counted(town, reader, filters, lambda: writer.put(Book(**outside))))[0] == 0
        assert (await counted(town, reader, filters, lambda: writer.put(found)))[0] == 1
    assert (await counted(town, reader, filters, lambda: delete(found)))[0] == 0


@pytest.mark.parametrize("name", WIDE_FILTERS)
async def test_a_query_without_an_indexed_value_conflicts_with_its_whole_table(town, pair, name):
    (reader, writer), (filters, inside) = pair, WIDE_FILTERS[name]
    assert (await counted(town, reader, filters, lambda: writer.put(Book(**inside))))[0] == 1
    assert (await counted(town, reader, filters, lambda: writer.put(Book())))[0] == 0
    paper = Note(id=1, text="other")
    assert await counted(town, reader, filters, lambda: writer.put(paper, table=writer.papers)) == (0, UNDISTURBED)


async def test_a_change_to_a_field_without_an_index_reaches_the_queries_of_the_record(town, pair):
    """The old and the new indexed values are the same."""
    reader, writer = pair
    await writer.put(Book(title="emma"))
    filters, longer = {"title": "emma", "pages__gt": 0}, Book(title="emma", pages=5)
    assert (await counted(town, reader, filters, lambda: writer.put(longer)))[0] == 1


async def test_a_write_to_its_value_that_leaves_the_result_only_repeats_the_query(town, pair):
    reader, writer = pair
    await writer.put(Book(title="emma"))
    longer = Book(title="emma", pages=5)
    assert await counted(town, reader, {"title": "emma"}, lambda: writer.put(longer)) == (1, Cost(1, 1, 1))


async def test_a_query_uses_its_most_selective_index(town, pair):
    """A unique value has one record, however many fields another index fixes."""
    reader, writer = pair
    filters, other = {"author": "austen", "year": 1815, "isbn": "1"}, Book(author="austen", year=1815, isbn="2")
    assert await counted(town, reader, filters, lambda: writer.put(other)) == (0, UNDISTURBED)


async def test_a_record_without_an_indexed_field_conflicts_whatever_its_default_is(town):
    """Two releases have the same indexes and different defaults, so the writer cannot know what the reader has counted."""

    class Early(Note):
        shelf: str = "a"

    class Later(Book):
        title: str = "emma"

    early = await town.join(model=Early, index=(), unique=())
    await early.put(Early(id=1))
    await town.leave(early)
    reader, writer = await town.join(model=Later), await town.join()
    await town.settle(writer)
    assert await town.cost_of_other_write(reader, writer) == UNDISTURBED
    assert await reader.books.count(title="emma") == 1
    count, _ = await counted(town, reader, {"title": "emma"}, lambda: writer.run(lambda: writer.books.delete("a", 1)))
    assert count == 0


# -- many guards ------------------------------------------------------------------------------------------------


async def test_a_write_with_very_many_values_conflicts_with_its_whole_table(town, pair):
    """One guard for each value might not fit into its request."""
    reader, writer = pair
    book = Book(tags=[*map(str, range(2 * NARROW_MAX))])
    assert (await counted(town, reader, {"tags__contains": "300"}, lambda: writer.put(book)))[0] == 1
    book = copy.replace(book, pages=book.pages + 1)
    assert await counted(town, reader, {"title": "emma"}, lambda: writer.put(book)) == (0, Cost(1, 1, 1))


async def test_a_commit_with_very_many_queries_checks_their_table(town, pair):
    reader, writer = pair
    groups = [[f"{group}-{number}" for number in range(30)] for group in range(10)]

    async def count():
        return sum([await reader.books.count(title__in=titles) for titles in groups])

    assert (await town.race(reader, count, lambda: writer.put(Book(title="9-29")), is_late=True))[0] == 1
    _, cost = await town.race(reader, count, lambda: writer.put(Book(id=2, title="other")), is_late=True)
    assert cost == Cost(1, len(groups), 1)


# -- tables with one first segment ------------------------------------------------------------------------------


def with_neighbors(process):
    """These tables have the guard of `books`."""
    process.reviews = process.app.table("/books/{id}/reviews/all", Note, index=["text"])
    process.covers = process.app.table("/books/{id}/covers/all", Note)
    return process


async def test_tables_with_one_first_segment_keep_their_own_values(town):
    reader, writer = [await town.join(with_neighbors(town.new())) for _ in range(2)]
    await town.settle(writer)
    for name in ("reviews", "covers"):
        read, written = getattr(reader, name), getattr(writer, name)

        def put(key, table=written):
            return writer.put(Note(id=key, text="emma"), table=table)

        assert (await town.race(reader, lambda read=read: read.count(text="emma"), lambda: put(1)))[0] == 1
        assert await counted(town, reader, {"title": "emma"}, lambda: put(2)) == (0, UNDISTURBED), name


@pytest.mark.parametrize("template", ["/books/{id}/late/all", "/late/{id}"])
async def test_a_table_that_is_declared_after_the_join_uses_no_narrow_guards(town, pair, template):
    """The signature of a process does not cover that table, so its indexes may differ."""
    reader, writer = pair
    read, written = reader.app.table(template, Note, index=["text"]), writer.app.table(template, Note, index=["id"])
    await writer.put(Note(id=1), table=written)

    def rival():
        return writer.put(Note(id=2, text="emma"), table=written)

    assert (await town.race(reader, lambda: read.count(text="emma"), rival))[0] == 1
    assert await town.cost_of_other_write(reader, writer) == UNDISTURBED


# -- lifetimes --------------------------------------------------------------------------------------------------


@pytest.fixture(params=["declared", "leftover"])
async def expiring(request, town):
    """A reader, a writer, and a function that lets the one book with the title "emma" expire."""
    first = await town.join(ttl_s=3600)
    await first.put(Book(title="emma"))
    await town.leave(first)
    reader, writer = [await town.join(ttl_s=86_400 if request.param == "declared" else None) for _ in range(2)]
    await town.settle(writer)

    async def expire():
        """Delete the znode as the cell would."""
        await town.cell.delete(CellStore(town.cell, NAME).layout.key_path("/books/a/1"))

    assert await reader.books.count(title="emma") == 1
    return reader, writer, expire


async def test_a_commit_notices_that_a_record_of_its_query_has_expired(town, expiring):
    """An expiry advances no guard."""
    reader, _, expire = expiring
    assert (await counted(town, reader, {"title": "emma"}, expire))[0] == 0


async def test_an_early_check_of_a_query_does_not_hide_a_later_expiry(town, expiring, monkeypatch):
    """A transaction that keeps reading is checked on its way."""
    reader, _, expire = expiring
    monkeypatch.setattr(Transaction, "_check_at", 11)  # after the query, at the next repeated read
    runs = []

    async def handler():
        runs.append(await reader.books.count(title="emma"))
        note = await reader.notes.put(Note(id=next(town.numbers)))
        await reader.notes.get(note.id)
        if len(runs) == 1:
            await expire()

    await reader.run(handler)
    assert runs == [1, 0]


async def test_a_commit_notices_a_write_that_replaces_an_expired_record(town, expiring):
    """That writer has seen the expiry, but cannot see the values of the expired record."""
    reader, writer, expire = expiring

    async def replace():
        await expire()
        await writer.put(Book(title="other"))

    assert (await counted(town, reader, {"title": "emma"}, replace, is_late=True))[0] == 0


# -- the copy ---------------------------------------------------------------------------------------------------


async def count_and_write(town, reader, table, **filters):
    async def handler():
        await reader.notes.put(Note(id=next(town.numbers)))
        return await table.count(**filters)

    return await reader.run(handler)


async def test_a_query_needs_a_barrier_only_if_the_copy_lacks_a_write_to_its_value(town, pair):
    reader, writer = pair
    for _ in range(2):  # the first commit creates the guards
        assert await count_and_write(town, reader, reader.books, title="emma") == 0
    await writer.put(Book(id=1, title="other"))
    town.barriers = 0
    assert (await count_and_write(town, reader, reader.books, title="emma"), town.barriers) == (0, 0)
    await writer.put(Book(id=2, title="emma"))
    assert (await count_and_write(town, reader, reader.books, title="emma"), reader.runs) == (1, 1)


async def test_the_barrier_of_one_table_does_not_vouch_for_another(town, pair, monkeypatch):
    """While a query waits, the copy reads only a portion of the changes to other tables."""
    reader, writer = pair
    for table, filters in [(reader.books, {"title": "emma"}), (reader.papers, {"text": "emma"})]:
        assert await count_and_write(town, reader, table, **filters) == 0
    monkeypatch.setattr(_copy_feed, "_SHARED_PORTION_PAGES", 0)
    await writer.put(Book(title="emma"))
    await writer.put(Note(id=1, text="emma"), table=writer.papers)
    assert await count_and_write(town, reader, reader.papers, text="emma") == 1
    assert await count_and_write(town, reader, reader.books, title="emma") == 1


async def test_a_single_query_does_not_return_half_of_a_commit(town, pair, monkeypatch):
    """One book always has the title. It moves on just before the copy reads the changed keys, also for a repeat."""
    reader, writer = pair
    read, moves, counts = _feed_marks.Marks.read, [(1, 2), (2, 3)], []

    async def read_late(marks, keys):
        if moves:
            loser, winner = moves.pop(0)
            await writer.put(Book(id=loser), Book(id=winner, title="emma"))
        return await read(marks, keys)

    async def count():
        counts.append(await reader.books.count(title="emma"))
        return counts[-1]

    await writer.put(Book(id=1, title="emma"))
    assert await reader.books.count(title="emma") == 1
    await writer.put(Book(id=1, title="emma", pages=1))
    monkeypatch.setattr(_feed_marks.Marks, "read", read_late)
    assert (await reader.run(count), counts[0]) == (1, 0)
