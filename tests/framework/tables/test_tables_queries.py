"""Everything that a transaction has read is still true at its commit, and its queries see its own changes."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

import asyncio
from contextvars import Context
from typing import Annotated

import fastapi
import pytest
from pydantic import AfterValidator, BaseModel

import synod
from framework.state.state_databases import server, url
from framework.state.state_stores import few_shards, options
from framework.tables.library_world import Loan, Member, in_both, in_cell, library, rival
from synod.framework.tables import _table


@in_both
async def test_queries_include_the_changes_of_their_transaction(library):
    await library.put(*[Loan("ann", book) for book in range(1, 6)])

    async def handler():
        loans = library.loans
        (await loans.get("ann", 1)).shelf = "b"
        await loans.delete("ann", 2)
        await loans.add(Loan("ann", 10))
        await loans.add(Loan("ann", 0))
        page = await loans.page(shelf="a", limit=2)
        rest = await loans.page(shelf="a", limit=5, after=page.next)
        found = page, rest, await loans.find(shelf="a", order_by="-book"), [await loans.first(shelf__ne="a")]
        return [[loan.book for loan in one] for one in found], rest.next, await loans.count(shelf="a")

    assert (await library.request(handler)).json() == [[[0, 3], [4, 5, 10], [10, 5, 4, 3, 0], [1]], None, 5]


READS = {
    "absent": (lambda library: library.loans.get("bob", 2), Loan("bob", 2)),
    "get": (lambda library: library.loans.get("ann", 1), Loan("ann", 1, "b")),
    "first": (lambda library: library.loans.first(shelf="b"), Loan("bob", 2, "b")),
    "found": (lambda library: library.loans.find(shelf="a"), Loan("ann", 1, notes=["new"])),
    "count": (lambda library: library.loans.count(shelf="a"), Loan("bob", 2)),
}


@in_both
@pytest.mark.parametrize("ending", ["write", "read", "rejection"])
async def test_a_request_runs_again_if_what_it_has_read_has_changed(library, rival, ending):
    for name, (read, change) in READS.items():
        await library.apart(lambda: library.loans.delete("bob", 2))
        await library.put(Loan("ann", 1))
        results = []

        async def handler(read=read, change=change, results=results):
            results.append(repr(await read(library)))
            if library.runs == 1:
                await rival.put(change)
            if ending == "rejection":
                raise fastapi.HTTPException(409)
            if ending == "write":
                await library.members.put(Member(name="log", tags=results[-1:]))

        assert (await library.request(handler)).status_code == (409 if ending == "rejection" else 200)
        assert len(results) == len(set(results)) == 2, name


@in_both
async def test_other_writes_to_a_table_restart_nothing(library, rival):
    await library.put(Loan("ann", 1), Loan("ann", 2), Loan("ann", 3, "c"))

    async def handler():
        first = await library.loans.first(shelf="a")
        first.notes.append(str(await library.loans.count(shelf="c")))
        await rival.put(Loan("bob", 1, "b"), Loan("ann", 2, notes=["behind"]), Loan("ann", 3, "c", ["counted"]))

    await library.request(handler)
    assert (library.runs, (await library.loans.get("ann", 1)).notes) == (1, ["1"])


@in_both
async def test_each_free_record_is_taken_once(library, rival):
    await library.put(*[Loan("none", book, "free") for book in range(8)])

    def taking(instance):
        async def take():
            await instance.loans.get("none", 0)  # perhaps from a commit that is still waiting
            if (loan := await instance.loans.first(shelf="free")) is None:
                return None
            assert loan.shelf == "free"
            loan.shelf = "taken"
            return loan.book

        return instance.apart(take)

    taken = await asyncio.gather(*[taking(instance) for instance in (library, rival) * 6])
    assert sorted(taken, key=str) == [*range(8), *[None] * 4]


@in_both
async def test_a_unique_value_is_taken_once(library, rival):
    def adding(instance, name):
        return instance.apart(lambda: instance.members.add(Member(name=name, email="same")))

    outcomes = await asyncio.gather(*map(adding, (library, rival) * 3, "abcdef", strict=False), return_exceptions=True)
    assert [outcome.fields for outcome in outcomes if isinstance(outcome, synod.Taken)] == [("email",)] * 5
    assert len(await library.credits()) == 1


@in_cell
async def test_taken_names_its_fields_and_changes_nothing(library):
    await library.put(Member(name="ann", email="a"), Member(name="bob"), Member(name="cat"))

    async def handler():
        await library.members.add(Member(name="dan", email="d"))
        (await library.members.get("cat")).email = "c"
        add, put, fields = library.members.add, library.members.put, []
        for change, name, email in [(add, "ann", None), (add, "eve", "a"), (put, "bob", "d"), (put, "bob", "c")]:
            with pytest.raises(synod.Taken) as taken:
                await change(Member(name=name, email=email, credit=1))
            fields += taken.value.fields
        return fields

    assert (await library.request(handler)).json() == ["name", "email", "email", "email"]
    assert await library.credits() == {"ann": 0, "bob": 0, "cat": 0, "dan": 0}
    assert (await library.request(lambda: library.members.add(Member(name="ann")))).status_code == 409


@in_both
async def test_unique_values_can_be_swapped_and_a_clash_at_the_commit_is_final(library):
    await library.put(Member(name="ann", email="a"), Member(name="bob", email="b"))

    async def swap():
        ann, bob = await library.members.find()
        ann.email, bob.email = bob.email, ann.email

    async def clash():
        (await library.members.get("ann")).email = "a"

    assert (await library.request(swap)).status_code == 200
    first = await library.request(clash, key="once")
    await library.apart(lambda: library.members.delete("bob"))
    again = await library.request(clash, key="once")
    assert (first.status_code, again.status_code, again.text, library.runs) == (409, 409, first.text, 0)
    assert (await library.members.get("ann")).email == "b"


@in_both
@pytest.mark.parametrize("status", [None, 401, 409], ids=["success", "unstored rejection", "stored rejection"])
async def test_an_attempt_gets_the_response_of_its_faster_twin(library, rival, status):
    await library.put(Member(name="ann"))

    async def twin():
        (await rival.members.get("ann")).credit += 1
        return "twin"

    async def handler():
        await asyncio.create_task(rival.request(twin, key="once"), context=Context())
        if status is None:
            await library.members.add(Member(name="bob"))
        elif (await library.members.get("ann")).credit:
            raise fastapi.HTTPException(status)

    assert (await library.request(handler, key="once")).json() == "twin"
    assert await library.credits() == {"ann": 1}


@in_cell
async def test_a_mistake_in_a_filter_is_a_500_and_a_bad_value_a_400(library, caplog):
    for method in ("GET", "POST"):
        assert (await library.request(lambda: library.loans.find(book="one"), method)).status_code == 400
        assert (await library.request(lambda: library.loans.page(limit=0), method)).status_code == 400
        assert (await library.request(lambda: library.loans.find(title="x"), method)).status_code == 500
    assert "title" in caplog.text


@in_cell
async def test_find_is_complete_or_raises(library, monkeypatch):
    monkeypatch.setattr(_table, "FIND_MAX", 3)
    await library.put(*[Loan("ann", book) for book in range(4)])
    assert len(await library.loans.find(book__gt=0)) == len(await library.loans.find(limit=3)) == 3
    with pytest.raises(synod.UserError, match=r"page\(\)"):
        await library.loans.find()
    with pytest.raises(synod.UserError, match=r"page\(\)"):
        await library.transact(library.loans.find)


async def test_a_value_is_stored_as_its_validator_makes_it(synod_cell):
    class User(BaseModel):
        name: str
        email: Annotated[str, AfterValidator(str.lower)]

    app = synod.Service("users")
    users = app.table("/users/{name}", User, unique=["email"])

    @app.transaction
    async def set_email(name, email):
        (await users.get(name) or await users.add(User(name=name, email=name))).email = email

    async with app:
        await set_email("ann", "Ann@Example.com")
        assert (await users.first(email="ann@example.com")).name == "ann"
        with pytest.raises(synod.Taken):
            await set_email("bob", "ANN@example.com")


async def test_a_query_omits_an_expiring_key_that_its_transaction_has_found_absent(synod_cell):
    """The key may be absent again at the commit, which would then not notice the difference."""
    app = synod.Service("users")
    members, seen = app.table("/members/{name}", Member, ttl_s=60), []

    @app.transaction
    async def join():
        await members.put(Member(name="ann"))

    @app.transaction
    async def look():
        found = await members.get("ann")
        await asyncio.create_task(join(), context=Context())
        seen.append((found is not None, await members.count()))

    async with app:
        await look()
    assert seen == [(False, 0), (True, 1)]
