"""`get_many`, `find(offset=)` and `sum` see the changes of their transaction, are checked by its commit, and see whole commits."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

import asyncio
import dataclasses
import random
from decimal import Decimal
from types import SimpleNamespace

import pytest
from pydantic import AliasChoices, BaseModel, Field

import synod
from framework.state.state_databases import server, url
from framework.state.state_stores import few_shards, options
from framework.tables.library_world import Library, Loan, Member, in_both, in_cell, library, rival
from synod.framework.state import BadQuery
from synod.framework.state.cell import _moment
from synod.framework.state.cell._batches import Batches
from synod.framework.state.postgres import PostgresStore
from synod.framework.tables import Schema, _table
from synod.framework.tables._search import TableSearch


class Line(BaseModel):
    id: int
    units: int | None = None
    price: Decimal | None = None
    weight: float | None = None
    paid: bool = False
    sizes: list[int] = []
    offset: int | None = 0
    field: str = ""


def with_lines(options, model=Line):
    library = Library(**options)
    library.lines = library.app.table("/lines/{id}", model)
    return library


async def add(library, *lines):
    await library.transact(lambda: asyncio.gather(*map(library.lines.add, lines)))


# -- get_many -----------------------------------------------------------------------------------------


@in_both
async def test_get_many_returns_what_exists_under_the_given_ids(library):
    await library.put(Member(name="ann"), Member(name="bob"), Loan("ann", 1), Loan("ann", 2))

    async def check():
        names = ["bob", "nobody", "", None, ["ann"], "x" * 5000, "\ud800", "ann", "bob"]
        found = await library.members.get_many(name for name in names)
        assert [(name, member.name) for name, member in found.items()] == [("bob", "bob"), ("ann", "ann")]
        loans = await library.loans.get_many([("ann", "02"), ("ann", "x"), ("ann", 1), ("bob", 1)])
        assert list(loans.items()) == [(("ann", "02"), Loan("ann", 2)), (("ann", 1), Loan("ann", 1))]
        assert await library.members.get_many([]) == {}

    await check()
    await library.transact(check)


@in_cell
async def test_get_many_refuses_what_is_no_list_of_ids(library, monkeypatch):
    for wrong in ("ann", b"ann", 5, None, Member(name="ann")):
        with pytest.raises(synod.UserError, match="takes a list of IDs"):
            await library.members.get_many(wrong)
    for wrong in (("ann", 1), [["ann", 1]], [Loan("ann", 1)]):
        with pytest.raises(synod.UserError, match="consists of member, book"):
            await library.loans.get_many(wrong)
    with pytest.raises(synod.UserError, match="as a tuple"):
        await library.loans.get_many([["ann", 1]])
    monkeypatch.setattr(_table, "IDS_MAX", 3)
    assert await library.members.get_many(["a", "b", "c"]) == {}
    with pytest.raises(BadQuery, match="at most 3 IDs"):
        await library.members.get_many(iter(str, None))


@in_both
async def test_get_many_is_one_request(library, monkeypatch):
    names, requests = [f"m{number}" for number in range(40)], []
    await library.put(*[Member(name=name) for name in names])
    for owner, method in (Batches, "_send_reads"), (PostgresStore, "_read_all"):
        original = getattr(owner, method)
        monkeypatch.setattr(owner, method, lambda *args, call=original: requests.append(repr(args)) or call(*args))
    assert list(await library.members.get_many(names)) == names
    assert sum("members" in one or "PostgresStore" in one for one in requests) == 1


@in_both
async def test_get_many_shares_the_records_of_its_transaction(library):
    await library.put(*[Member(name=name) for name in "abc"])

    async def handler():
        members = library.members
        first, added = await members.get("a"), await members.add(Member(name="d"))
        await members.delete("b")
        found = await members.get_many(["d", "c", "b", "a"])
        assert [*map(id, found.values())] == [id(added), id(await members.get("c")), id(first)]
        found["c"].credit = 5

    await library.transact(handler)
    assert await library.credits() == {"a": 0, "c": 5, "d": 0}


@in_cell
@pytest.mark.parametrize("change", ["update", "move"])
async def test_get_many_in_several_requests_sees_whole_commits(library, monkeypatch, change):
    """A commit follows each of the first requests. A record that moves between two IDs always leaves the next request."""
    await library.put(*[Member(name=name) for name in ("abc" if change == "update" else "bc")])
    turns = []

    async def commit():
        if change == "update":
            for name in "ac":
                (await library.members.get(name)).credit += 1
        else:
            old, new = "ca" if len(turns) % 2 else "ac"
            await library.members.delete(old)
            await library.members.add(Member(name=new))

    async def read_and_commit(paths):
        found = await batches.read(paths)
        turns.append(paths)
        if len(turns) <= 4:
            await library.apart(commit)
        return found

    async def read_at_one_moment(given, paths):
        nonlocal batches
        batches = given
        return await _moment.read_at_one_moment(SimpleNamespace(read=read_and_commit), paths)

    batches = None
    monkeypatch.setattr(_moment, "_PATHS_MAX", 2)
    monkeypatch.setattr(_moment, "_PATIENCE_S", 600)
    monkeypatch.setattr("synod.framework.state.cell._cell_store.read_at_one_moment", read_at_one_moment)
    found = await library.members.get_many(["a", "b", "c"])
    assert found["a"].credit == found["c"].credit if change == "update" else len(found) == 2


@in_cell
async def test_get_many_without_a_whole_moment_fails_and_works_in_a_transaction(library, monkeypatch):
    names, read_parts = ["a", "b", "c"], _moment._read_parts
    await library.put(*[Member(name=name) for name in names])

    async def raise_credits():
        for member in (await library.members.get_many(names)).values():
            member.credit += 1

    async def read_and_commit(batches, paths):
        found = await read_parts(batches, paths)
        await library.apart(raise_credits)
        return found

    monkeypatch.setattr(_moment, "_PATHS_MAX", 2)
    monkeypatch.setattr(_moment, "_PATIENCE_S", 0)
    monkeypatch.setattr(_moment, "_read_parts", read_and_commit)
    with pytest.raises(synod.Unavailable, match="in a transaction"):
        await library.members.get_many(names)
    assert list(await library.apart(lambda: library.members.get_many(names))) == names


@in_cell
async def test_get_many_reads_more_than_a_frame_holds(library):
    names = [f"m{number}" for number in range(90)]
    for start in range(0, 90, 10):
        await library.put(*[Member(name=name, tags=["x" * 60_000]) for name in names[start : start + 10]])
    absent = [f"{number:0200}" for number in range(6000)]
    assert list(await library.members.get_many([*absent, *names])) == names


# -- offset -------------------------------------------------------------------------------------------


@in_both
async def test_an_offset_is_a_slice_with_the_changes_of_its_transaction(library):
    await library.put(*[Loan("ann", book) for book in range(0, 40, 2)])
    loans, rng = library.loans, random.Random(1)

    async def handler(offset, order_by):
        books = set(range(0, 40, 2))
        for book in rng.sample(range(-2, 42), 7):
            if book not in books:
                books.add((await loans.add(Loan("ann", book))).book)
            elif book % 3 == 0:
                await loans.get("ann", book)
            else:
                books.remove(book)
                await (loans.delete("ann", book) if book % 3 == 1 else loans.put(Loan("ann", book, "b")))
        found = await loans.find(shelf="a", order_by=order_by, offset=offset, limit=3)
        assert [loan.book for loan in found] == sorted(books, reverse="-" in order_by)[offset : offset + 3]
        raise LookupError

    for offset in range(27):
        with pytest.raises(LookupError):
            await library.transact(lambda offset=offset: handler(offset, ("book", "-book")[offset % 2]))


@in_both
async def test_an_offset_has_any_depth_and_loads_only_its_result(library, monkeypatch):
    await library.put(*[Loan("ann", book) for book in range(10)])
    load, loaded = Schema.load, []
    monkeypatch.setattr(Schema, "load", lambda *args: loaded.append(args[1]) or load(*args))
    monkeypatch.setattr(_table, "FIND_MAX", 3)
    assert [loan.book for loan in await library.loans.find(offset="7")] == [7, 8, 9]
    assert len(loaded) == 3
    assert await library.loans.find(offset=10) == await library.loans.find(offset=10**30) == []
    assert await library.loans.find(offset=None, limit=1) == [Loan("ann", 0)]
    for wrong in (-1, "-1", "", "x", 1.0, True, [1]):
        with pytest.raises(BadQuery, match="offset must be a non-negative integer"):
            await library.loans.find(offset=wrong)
    with pytest.raises(synod.UserError, match=r"Only find\(\) has offset="):
        await library.loans.page(offset=1)
    with pytest.raises(synod.UserError, match=r"only page\(\) has after="):
        await library.loans.find(offset=1, after="")


@in_cell
async def test_a_field_named_offset_keeps_its_filter(options):
    async with (library := with_lines(options)).app:
        await add(library, Line(id=1, offset=0), Line(id=2, offset=None), Line(id=3, offset=-1))
        for offset, expected in (0, 1), (None, 2), (-1, 3):
            [line] = await asyncio.to_thread(library.lines.blocking.find, offset=offset)
            assert line.id == (await library.lines.first(offset=offset)).id == expected
        assert len(await asyncio.to_thread(library.lines.blocking.find)) == 3


# -- sum ----------------------------------------------------------------------------------------------


@in_both
async def test_a_sum_is_exact(options):
    digits = "1234567890" * 5
    lines = [
        Line(id=1, units=2**63 - 1, price=Decimal(f"{digits}.10"), weight=1e20),
        Line(id=2, units=2**63 - 1, price=Decimal("1E-40"), weight=0.5),
        Line(id=3, units=-(10**30), price=Decimal("1.10"), weight=-1e20, field="x"),
        Line(id=4),
    ]
    expected = [2**64 - 2 - 10**30, Decimal(f"{digits[:-1]}1.2{1:039}"), 0.5, 10]

    async def check():
        sums = [await library.lines.sum(name) for name in ("units", "price", "weight", "id")]
        assert repr(sums) == repr(expected)
        assert repr(await library.lines.sum("price", field="x")) == "Decimal('1.10')"
        for filters in {"id": 4}, {"id": 5}:
            sums = [await library.lines.sum(name, **filters) for name in ("units", "price", "weight")]
            assert repr(sums) == "[0, Decimal('0'), 0.0]"

    async def add_and_check():
        await add(library, *lines[1:])
        await check()

    async with (library := with_lines(options)).app:
        await add(library, lines[0])
        await library.transact(add_and_check)
        await check()
        await library.transact(check)


@in_both
async def test_a_sum_reads_old_records_as_the_model_does(options):
    class New(BaseModel):
        id: int
        amount: int | None = Field(None, validation_alias=AliasChoices("amount", "units"))
        fee: Decimal = Decimal("0.25")

    async with (old := with_lines(options)).app:
        await add(old, Line(id=1, units=2), Line(id=2))
    async with (new := with_lines(options, New)).app.connect():
        await add(new, New(id=3, amount=5, fee=Decimal(1)))
        assert (await new.lines.sum("amount"), await new.lines.sum("fee")) == (7, Decimal("1.50"))


@in_both
async def test_a_sum_refuses_what_is_no_number(options):
    async with (library := with_lines(options)).app:
        for wrong in ("paid", "sizes", "field", "missing", "price__gt", None, ["price"]):
            with pytest.raises(synod.UserError, match="Line has id, units, price, weight, offset"):
                await library.lines.sum(wrong)
        await add(library, Line(id=1, field="many"), Line(id=2, field=" 1_000"))
    model = dataclasses.make_dataclass("Retyped", [("id", int), ("field", int)])
    async with (retyped := with_lines(options, model)).app.connect():
        assert await retyped.lines.sum("field", id=2) == 1000
        with pytest.raises(synod.UserError, match="not a finite int"):
            await retyped.lines.sum("field")


@in_both
async def test_a_sum_refuses_a_record_whose_value_only_the_model_knows(options):
    class New(BaseModel):
        id: int
        units: int | None
        gross: int = Field(default_factory=lambda data: data["units"] or 0)
        fee: Decimal | None = Field(default_factory=lambda: Decimal(7))
        tip: int | None = None

    class Renamed(BaseModel):
        id: int
        amount: int | None

    async def sum_beside_a_read():
        await renamed.lines.delete(2)
        with pytest.raises(synod.UserError):
            await renamed.lines.get(1)
        return await renamed.lines.sum("amount")

    async with (old := with_lines(options)).app:
        await add(old, Line(id=1, units=2), Line(id=2))
    async with (renamed := with_lines(options, Renamed)).app.connect():
        for attempt in lambda: renamed.lines.sum("amount"), lambda: renamed.transact(sum_beside_a_read):
            with pytest.raises(synod.UserError, match=r"without that field.*Table\.migrate"):
                await attempt()
    async with (new := with_lines(options, New)).app.connect():  # an instance would refuse to start
        await add(new, New(id=3, units=5, fee=None))
        for name in "gross", "fee":
            with pytest.raises(synod.UserError, match=r"without that field.*Table\.migrate"):
                await new.lines.sum(name)
        assert [await new.lines.sum(name, id=3) for name in ("gross", "fee")] == [5, 0]
        assert [await new.lines.sum(name) for name in ("units", "tip")] == [7, 0]
        await new.lines.migrate()
        assert [await new.lines.sum(name) for name in ("gross", "fee")] == [7, 14]


@in_both
async def test_a_sum_refuses_a_stored_list_or_dict(options):
    nested = dataclasses.make_dataclass("Nested", [("id", int), ("units", list[int]), ("price", dict[str, int])])
    async with (old := with_lines(options, nested)).app:
        await add(old, nested(1, [1], {"net": 1}))
    async with (new := with_lines(options)).app.connect():
        for name in "units", "price":
            with pytest.raises(synod.UserError, match="not a finite"):
                await new.lines.sum(name)


@in_cell
async def test_a_sum_blames_an_unsaved_value_on_its_transaction(library):
    await library.put(Member(name="a"), Member(name="b"))

    async def handler():
        for name in "ab":
            (await library.members.get(name)).credit = 2.5
        await library.members.sum("credit")

    with pytest.raises(synod.UserError, match="this transaction's record /members/a") as raised:
        await library.transact(handler)
    assert "migrate" not in str(raised.value)


@in_both
async def test_a_sum_includes_the_changes_of_its_transaction(library):
    await library.put(*[Member(name=name, credit=10**place) for place, name in enumerate("abcd")])

    async def handler():
        (await library.members.get("a")).credit = 2
        await library.members.delete("b")
        (await library.members.get("c")).email = "gone"
        await library.members.add(Member(name="e", credit=50))
        return await library.members.sum("credit", email=None)

    assert (await library.request(handler)).json() == 1052


# -- conflicts ----------------------------------------------------------------------------------------


async def credit_of(library):
    return await library.members.sum("credit", name__lt="log")


async def third(library):
    return await library.members.find(offset=2, limit=1)


async def some(library):
    return await library.members.get_many(["a", "b"])


CONFLICTS = [
    (credit_of, lambda members: members.put(Member(name="b", credit=2)), 2),
    (credit_of, lambda members: members.add(Member(name="a", credit=2)), 2),
    (credit_of, lambda members: members.delete("b"), 2),
    (credit_of, lambda members: members.put(Member(name="b", credit=1, tags=["new"])), 1),
    (third, lambda members: members.add(Member(name="a")), 2),
    (third, lambda members: members.delete("b"), 2),
    (third, lambda members: members.put(Member(name="e", credit=2)), 1),
    (some, lambda members: members.add(Member(name="a")), 2),
    (some, lambda members: members.put(Member(name="b", credit=2)), 2),
    (some, lambda members: members.delete("c"), 1),
]


async def reset(library):
    await library.apart(lambda: library.members.delete("a"))
    await library.put(*[Member(name=name, credit=1) for name in "bcde"])


@in_both
@pytest.mark.parametrize("ending", ["write", "read"])
async def test_a_request_runs_again_only_if_its_result_has_changed(library, rival, ending):
    for number, (read, change, runs) in enumerate(CONFLICTS):
        await reset(library)

        async def handler(read=read, change=change, number=number):
            result = repr(await read(library))
            if library.runs == 1:
                await rival.apart(lambda: change(rival.members))
            if ending == "write":
                await library.loans.put(Loan("log", number))
            return result

        assert (await library.request(handler)).json() == repr(await read(library)), number
        assert library.runs == runs or (ending == "read" and library.runs == 2), number


@in_cell
async def test_a_write_in_the_same_group_of_commits_is_noticed(library, monkeypatch):
    """The store cannot check that, because it gets the group as one commit."""
    run, searches = TableSearch.run, []
    monkeypatch.setattr(TableSearch, "run", lambda search: searches.append(search) or run(search))
    await reset(library)
    await library.transact(lambda: credit_of(library))
    await library.transact(lambda: third(library))
    summed, skipping = searches[-2:]
    one, tagged, two = b'{"credit":1}', b'{"credit":1,"tags":["x"]}', b'{"credit":2}'
    assert [summed.is_hit("/members/b", one, new) for new in (two, b"{}", tagged)] == [True, True, False]
    assert [summed.is_hit(f"/members/{name}", b"{}", one) for name in "az"] == [True, False]
    assert [skipping.is_hit(f"/members/{name}", b"{}", one) for name in "az"] == [True, False]


@in_both
async def test_the_methods_work_in_a_blocking_script(options):
    script = Library(**options)
    members = script.members.blocking

    def read():
        names = (member.name for name in "cb" if (member := members.get(name)))
        return list(members.get_many(names)), [one.name for one in members.find(offset=3)], members.sum("credit")

    async with script.app.connect():
        assert await asyncio.to_thread(read) == ([], [], 0)
        assert await script.members.get_many(["a"]) == {}
        await reset(script)
        assert await asyncio.to_thread(read) == (["c", "b"], ["e"], 4)
