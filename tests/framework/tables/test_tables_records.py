"""A transaction saves the changes to its records, or none of them, and no change is lost silently."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

import asyncio
import enum
from dataclasses import dataclass, make_dataclass
from datetime import date
from uuid import UUID, uuid4

import fastapi
import pytest
from pydantic import BaseModel

import synod
from _waiting import wait_until
from framework.state.state_databases import server, url
from framework.state.state_stores import few_shards, options, zookeeper
from framework.tables.library_world import Loan, Member, in_both, in_cell, library, rival
from synod.service import BadQuery


@in_both
async def test_a_request_saves_what_it_has_changed_added_and_deleted(library):
    await library.put(Member(name="ann"), Member(name="bob"))

    async def handler():
        ann = await library.members.get("ann")
        assert ann is await library.members.get("ann") is await library.members.first(name="ann")
        ann.tags.append("new")
        (await library.members.add(Member(name="cat"))).credit = 3
        library.mail.send("cat")
        return [await library.members.delete("bob"), await library.members.delete("nobody")]

    response = await library.request(handler)
    assert response.json() == [True, False]
    assert "fencing-token" not in response.headers
    assert await library.members.find() == [Member(name="ann", tags=["new"]), Member(name="cat", credit=3)]
    await wait_until(lambda: library.mails == ["cat"])


@in_cell
@pytest.mark.parametrize("failure", [fastapi.HTTPException(402), ValueError(), None], ids=["402", "error", "invalid"])
async def test_a_failed_request_saves_and_sends_nothing(library, failure):
    await library.put(Member(name="ann"))

    async def handler():
        await library.members.add(Member(name="bob"))
        library.mail.send("bob")
        (await library.members.get("ann")).credit = 1 if failure else -1
        if failure:
            raise failure

    assert (await library.request(handler)).status_code == getattr(failure, "status_code", 500)
    assert (await library.credits(), await library.app.run_calls(), library.mails) == ({"ann": 0}, 0, [])


@in_both
async def test_save_keeps_a_change_of_a_request_that_is_then_rejected(library, rival):
    await library.put(Member(name="ann"))

    async def handler():
        ann = await library.members.get("ann")
        ann.credit += 1
        await synod.current_run().save()
        await rival.put(Member(name="ann", credit=ann.credit + 10))
        ann.credit = 1000
        raise fastapi.HTTPException(401)

    assert (await library.request(handler)).status_code == 401
    assert await library.credits() == {"ann": 11}


async def test_a_request_that_has_saved_does_not_run_again_after_a_conflict(library, rival):
    await library.put(Member(name="ann"), Member(name="bob"))
    rivals = [Member(name="bob", credit=10)]

    async def handler():
        (await library.members.get("ann")).credit += 1
        await synod.current_run().save()
        (await library.members.get("bob")).credit += 1
        if rivals:
            await rival.put(rivals.pop())

    response = await library.request(handler)
    assert (response.status_code, response.json()["applied"]) == (503, "perhaps")
    assert await library.credits() == {"ann": 1, "bob": 10}


@in_cell
async def test_a_nested_transaction_that_raises_is_undone_in_place(library):
    await library.put(Member(name="ann"), Member(name="bob"), Member(name="cat"), Member(name="dan"))

    async def half():
        (await library.members.get("ann")).tags.append("half")
        (await library.members.get("bob")).credit = 9
        await library.members.delete("cat")
        await library.members.put(Member(name="dan", credit=9))
        await library.members.add(Member(name="eve"))
        library.mail.send("half")
        raise ValueError

    async def handler():
        ann, cat, dan = [await library.members.get(name) for name in ("ann", "cat", "dan")]
        ann.credit = 1
        library.mail.send("whole")
        with pytest.raises(ValueError):
            await library.transact(half)
        cat.credit, dan.credit = 3, 4
        return ann.tags

    assert (await library.request(handler)).json() == []
    assert await library.credits() == {"ann": 1, "bob": 0, "cat": 3, "dan": 4}
    await library.app.run_calls()
    assert library.mails == ["whole"]


@in_cell
async def test_a_nested_transaction_that_cannot_be_undone_alone_fails_its_caller(library):
    await library.put(Member(name="ann"), Member(name="bob"))
    has_begun, is_disturbed = asyncio.Event(), asyncio.Event()

    async def half():
        (await library.members.get("ann")).credit = 1
        has_begun.set()
        await is_disturbed.wait()
        raise ValueError

    async def beside():
        await has_begun.wait()
        (await library.members.get("bob")).credit = 1
        is_disturbed.set()

    async def handler():
        await asyncio.gather(library.transact(half), beside(), return_exceptions=True)

    response = await library.request(handler)
    assert (response.status_code, await library.credits()) == (500, {"ann": 0, "bob": 0})
    assert "cannot be told from" in response.text


@in_cell
async def test_concurrent_nested_transactions_run_one_at_a_time(library):
    await library.put(Member(name="ann", credit=1))

    async def spend():
        ann = await library.members.get("ann")
        if may_spend := ann.credit > 0:
            await library.members.count()
            ann.credit -= 1
        return may_spend

    response = await library.request(lambda: asyncio.gather(library.transact(spend), library.transact(spend)))
    assert response.json() == [True, False]


@in_cell
async def test_a_task_of_a_rejected_request_applies_no_half(library):
    is_rejected, leftovers = asyncio.Event(), []

    async def later():
        await is_rejected.wait()
        await library.transact(lambda: library.members.add(Member(name="bob")))

    async def handler():
        await library.members.add(Member(name="ann"))
        leftovers.append(asyncio.create_task(later()))
        raise fastapi.HTTPException(409)

    await library.request(handler)
    is_rejected.set()
    with pytest.raises(synod.NotApplied, match="was rejected"):
        await leftovers[0]
    assert await library.credits() == {}


@in_cell
@pytest.mark.parametrize("source", ["get", "find", "transaction"])
async def test_a_change_fails_its_get(library, source, caplog):
    await library.put(Member(name="ann"))

    async def handler():
        if source == "find":
            [ann] = await library.members.find()
        else:
            ann = await (
                library.members.get("ann") if source == "get" else library.transact(lambda: library.members.get("ann"))
            )
        ann.tags.append("lost")

    response = await library.request(handler, "GET")
    assert response.status_code == 500
    assert "cannot be changed here" in response.text
    assert "@app.transaction" in caplog.text


@in_cell
async def test_a_get_sees_the_transaction_that_it_calls_and_may_decorate_a_record(library):
    await library.put(Loan("ann", 1))

    async def move():
        (await library.loans.get("ann", 1)).shelf = "b"

    async def handler():
        before = await library.loans.get("ann", 1)
        assert before == await library.loans.get("ann", "01")
        before.label = "not a field"
        await library.transact(move)
        return [before.shelf, (await library.loans.get("ann", 1)).shelf]

    assert (await library.request(handler, "GET")).json() == ["a", "b"]


@in_cell
async def test_only_a_transaction_can_add_delete_and_send(library):
    for change in (library.members.add(Member(name="ann")), library.members.delete("ann")):
        with pytest.raises(synod.UserError, match=r"outside a transaction.*@app.transaction"):
            await change
    with pytest.raises(synod.UserError, match=r"@app\.transaction"):
        library.mail.send("ann")
    with pytest.raises(synod.UserError, match=r"mail\.send"):
        await library.transact(lambda: library.mail("ann"))
    with pytest.raises(synod.UserError, match="await"):
        bool(library.members.get("ann"))


@in_both
async def test_any_text_is_an_id_and_an_impossible_id_is_absent(library):
    names = ["a/b", "a%2Fb", "a%252Fb", "..", "a\0b", "é 😀", "%", "A/B"]
    await library.put(*[Member(name=name) for name in names])
    assert sorted(await library.credits()) == sorted(names)
    assert [(await library.members.get(name)).name for name in names] == names
    for impossible in ("", None, "x" * 5000, "\ud800", ["a"]):
        assert await library.members.get(impossible) is None
    assert await library.loans.get("ann", "one") is None
    assert (await library.request(lambda: library.members.add(Member(name="")))).status_code == 400
    with pytest.raises(synod.UserError, match="consists of member, book"):
        await library.loans.get("ann")


@in_cell
async def test_an_id_cannot_change(library):
    await library.put(Member(name="ann"))

    async def rename():
        (await library.members.get("ann")).name = "bob"

    with pytest.raises(synod.UserError, match="the ID of the record /members/ann was changed"):
        await library.transact(rename)


class Color(enum.Enum):
    RED = "red"


class Typed(BaseModel):
    id: UUID
    day: date
    color: Color
    path: str


async def test_ids_are_parsed_by_their_types(synod_cell):
    app = synod.Service("typed")
    table = app.table("/typed/{id}/{day}/{color}/{path:path}", Typed)
    record = Typed(id=uuid4(), day=date(2030, 1, 2), color=Color.RED, path="a/b")
    async with app:
        await app.transaction(table.add.__wrapped__)(table, record)
        assert await table.get(record.id.hex.upper(), "2030-01-02", "red", "a/b") == record
        assert await table.get(record.id, record.day, "blue", "a/b") is None
        assert await table.get(record.id, record.day, Color.RED, "a//b") is None


@pytest.mark.parametrize(
    ("template", "options", "message"),
    [
        ("/{name}", {}, "starts with a name"),
        ("/members/<name>", {}, "needs a template"),
        ("/people/{id}", {}, "Add the field id"),
        ("/people/{tags}", {}, "cannot be an ID"),
        ("/members/me", {}, "could have the same keys"),
        ("/people/{name}", {"unique": ("name", "email")}, "must be a list"),
        ("/people/{name}", {"unique": ["tags"]}, "cannot be unique"),
        ("/people/{name}", {"index": ["age"]}, "age"),
        ("/people/{name}", {"ttl_s": 0.1}, "ttl_s"),
    ],
)
def test_a_wrong_declaration_is_refused(template, options, message):
    app = synod.Service("library")
    app.table("/members/{name}", Member)
    with pytest.raises(synod.UserError, match=message):
        app.table(template, Member, **options)


def test_tables_refuse_pipelining():
    with pytest.raises(synod.UserError, match="pipelined"):
        synod.Service("library", state=True, pipelined=True).table("/members/{name}", Member)


@pytest.mark.sampled(every=2)
async def test_a_commit_has_room_for_a_thousand_records_and_names_its_limit(library):
    async def add(count, note):
        for book in range(count):
            await library.loans.add(Loan(str(uuid4()), book, notes=[note]))

    await library.transact(lambda: add(1000, "x" * 300))
    with pytest.raises(synod.UserError, match="a commit may have 900,000 bytes"):
        await library.transact(lambda: add(20, "x" * 50_000))

    async def move():
        for loan in await library.loans.find():
            loan.shelf = "b"

    await library.transact(move)
    assert (await library.loans.count(), await library.loans.count(shelf="b")) == (1000, 1000)


@pytest.mark.parametrize("declaration", ["table", "view"])
def test_an_unresolved_annotation_is_named_instead_of_a_valid_field(declaration):
    model = make_dataclass("Order", [("id", str), ("note", str), ("buyer", "Customer")])
    app = synod.Service("shop", state=True, key="/orders/{id}")
    with pytest.raises(synod.UserError, match="of Order cannot be resolved: name 'Customer'"):
        getattr(app, declaration)("/orders/{id}", model, index=["note"])
