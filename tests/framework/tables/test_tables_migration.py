"""A second release: `Table.migrate`, and the changes of a model that need no migration."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

import asyncio
import contextlib
import logging
from datetime import date
from typing import Annotated
from uuid import UUID, uuid4

import fastapi
import pytest
from pydantic import AfterValidator, BaseModel, Field
from starlette.testclient import TestClient

import synod
from framework.state.state_databases import server, url
from framework.state.state_stores import few_shards, needing, options
from framework.tables.library_world import Library, Loan, Member, accept, in_both, in_cell, library
from synod.framework.state.bulk import _progress
from synod.framework.state.postgres import PostgresCommits
from synod.framework.tables import _migration


class Person(BaseModel):
    name: str
    cents: int
    email: str | None = None
    since: date | None = None


def release(options, model=Person, lifespan=None, **table):
    app = synod.Service("library", fastapi.FastAPI(lifespan=lifespan), **options)
    return app, app.table("/members/{name}", model, **table)


def to_cents(data):
    if "credit" in data:
        data["cents"], data["since"] = data.pop("credit") * 100, date(2020, 1, 2)


def members(count):
    return [Member(name=f"m{number}", credit=number) for number in range(count)]


@in_both
async def test_an_interrupted_migration_continues_and_repairs_each_record_once(options, library):
    await library.put(*members(25), Loan("m1", 1))
    app, people = release(options)

    def interrupt(checked, changed):
        assert checked == changed == 10
        raise ConnectionError

    async with app.connect():
        with pytest.raises(synod.UserError, match=r"Table\.migrate"):
            await people.get("m1")
        with pytest.raises(ConnectionError, match="has saved 10 records"):
            await people.migrate(to_cents, batch=10, progress=interrupt)
        assert await people.migrate(to_cents, batch=10) == 15
        assert await people.migrate(to_cents) == 0
        assert sorted(person.cents for person in await people.find()) == [*range(0, 2500, 100)]
        stored = {"name": "m3", "cents": 300, "email": None, "since": "2020-01-02", "tags": []}
        assert await app.state_of("/members/m3") == stored


@in_both
async def test_a_migration_keeps_concurrent_writes_and_finds_records_that_were_added_behind_it(options, library):
    await library.put(*members(6))
    added = []

    async def tag(data):
        if not data["tags"]:
            data["tags"].append("new")
            if data["name"] not in added and data["name"].startswith("m"):
                added.append(data["name"])
                await library.put(Member(name=data["name"], credit=77), Member(name="late-" + data["name"]))

    assert await library.members.migrate(tag, batch=4) == 12
    assert await library.members.count(tags__contains="new") == 12
    assert await library.members.count(credit=77) == 6


@in_cell
async def test_a_batch_is_halved_after_its_first_loss(library):
    await library.put(*members(8))
    sizes, writes = [], [lambda name: library.put(Member(name=name, credit=77))]

    async def tag(data):
        data["tags"] = ["new"]
        if writes:
            await writes.pop()(data["name"])

    assert await library.members.migrate(tag, batch=8, progress=lambda checked, _: sizes.append(checked)) == 8
    assert sizes[0] == 4


@in_both
async def test_migrations_visit_the_records_in_different_orders_so_that_they_share_the_work(library):
    await library.put(*members(40))

    async def order():
        names = []
        await library.members.migrate(lambda data: names.append(data["name"]))
        assert len(names) == len(set(names)) == 40
        return tuple(names)

    assert len({await order() for _ in range(8)}) > 1


@in_cell
async def test_a_table_with_more_keys_than_are_collected_at_once_is_checked_once_in_each_pass(library, monkeypatch):
    monkeypatch.setattr(_migration, "_KEYS_COLLECTED", 3)
    await library.put(*members(40))
    reports = []
    await library.members.migrate(
        lambda data: data.update(tags=["new"]), batch=2, progress=lambda *n: reports.append(n)
    )
    assert reports[-1] == (80, 40)


@pytest.mark.parametrize("options", [needing("postgres")], indirect=True)
async def test_a_batch_is_read_with_one_statement(library, monkeypatch):
    await library.put(*members(20))
    sizes, read = [], PostgresCommits.read

    async def counted(self, keys, **options):
        sizes.append(len(keys))
        return await read(self, keys, **options)

    monkeypatch.setattr(PostgresCommits, "read", counted)
    assert await library.members.migrate(lambda data: data.update(tags=["new"])) == 20
    assert set(sizes) == {20}


@in_both
async def test_a_batch_shrinks_to_fit_a_commit(library):
    await library.put(*members(20))
    assert await library.members.migrate(lambda data: data | {"tags": ["x" * 60_000]}) == 20


@in_both
async def test_a_migration_deletes_uses_other_tables_sends_and_keeps_values_unique(library):
    await library.put(*members(3))

    async def change(data):
        if not data["credit"]:
            data.clear()
        elif not data["email"]:
            data["email"] = data["name"]
            await library.loans.add(Loan(data["name"], 1))
            library.mail.send(data["name"])

    assert await library.members.migrate(change) == 3
    await library.app.run_calls()
    assert sorted(library.mails) == [loan.member for loan in await library.loans.find()] == ["m1", "m2"]
    with pytest.raises(synod.Taken, match="stopped at the record /members/m"):
        await library.members.migrate(lambda data: data.update(email="same"))
    assert await library.members.count(email="same") == 1


@in_cell
async def test_a_mistaken_function_is_refused_before_it_saves_anything(library):
    await library.put(Member(name="ann", credit=1))

    def as_model(member: Member):
        member.credit = 2

    for change, message in [
        (lambda data: data.update(credit=data["credit"] * 100), "changes /members/ann again.*mark the record"),
        (lambda data: library.mail.send("ann"), "sends a task again"),
        (lambda data: data.update(old=data.pop("old2" if "old" in data else "credit")), "fails for its own result"),
        (lambda data: data.update(credit=-1), "/members/ann still does not fit Member: .*credit"),
        (lambda data: data.update(name="bob"), "the ID of /members/ann"),
        (lambda data: data.setdefault("settings", {}), "return the whole record"),
        (as_model, r"Use data\['credit'\]"),
    ]:
        with pytest.raises((synod.UserError, AttributeError), match=message):
            await library.members.migrate(change)
    with pytest.raises(synod.UserError, match="cannot run in one"):
        await library.transact(lambda: library.members.migrate(to_cents))
    with pytest.raises(synod.UserError, match="batch must be"):
        await library.members.migrate(to_cents, batch=0)
    assert await library.app.state_of("/members/ann") == {"name": "ann", "email": None, "credit": 1, "tags": []}


@in_cell
async def test_only_a_changed_record_gets_a_new_lifetime(options, synod_cell):
    app, guests = release(options, Member, ttl_s=3600)

    @app.transaction
    async def add():
        for guest in members(2):
            await guests.add(guest)

    async with app:
        await add()
        synod_cell.clock.advance(minutes=40)
        assert await guests.migrate(lambda data: data.update(credit=0)) == 1
        synod_cell.clock.advance(minutes=40)
        assert [guest.name for guest in await guests.find()] == ["m1"]


@in_cell
@pytest.mark.parametrize("place", ["script", "job", "task"])
async def test_blocking_code_migrates_and_logs_its_progress(options, place, caplog, monkeypatch):
    monkeypatch.setattr(_progress, "REPORT_S", 0)
    caplog.set_level(logging.INFO, "synod.state")
    async with (library := Library(**options)).app:
        await library.put(*members(3))
    results = []

    def migrate():
        def change(data):
            assert people.blocking.get("nobody") is None
            to_cents(data)

        results.append(people.blocking.migrate(change))

    @contextlib.asynccontextmanager
    async def lifespan(_):
        async with synod.Jobs("library", synod.once(revision="2")(migrate)):
            yield

    def serve():
        with TestClient(app):
            pass

    app, people = release(options, lifespan=lifespan if place == "job" else None)
    if place == "script":
        await asyncio.to_thread(migrate)
    elif place == "job":
        await asyncio.to_thread(serve)
    else:
        task = app.task(migrate)
        send = app.transaction(lambda: task.send())
        await accept(release(options)[0])
        async with app:
            await asyncio.to_thread(send)
            await app.run_calls()
    assert results == [3]
    assert "migrating /members/{name}: records checked: 3, changed: 3" in caplog.text


@in_both
async def test_two_releases_with_different_fields_and_indexes_share_a_table(options, library):
    class Newer(BaseModel):
        name: str
        credit: int = 0
        tags: list[str] = []
        plan: str = "free"
        token: UUID = Field(default_factory=uuid4)

    app, newer = release(options, Newer, index=["plan"])

    @app.transaction
    async def upgrade():
        (ann := await newer.get("ann")).plan = "paid"
        return ann.token

    async def spend():
        (await library.members.get("ann")).credit -= 1

    async with app:
        await library.put(Member(name="ann", credit=5), Member(name="bob"))
        assert await newer.count(plan="free") == 2
        token = await upgrade()
        await library.transact(spend)
        assert await library.credits() == {"ann": 4, "bob": 0}
        await library.put(Member(name="ann", credit=3))
        assert (
            await newer.find(plan="paid")
            == await newer.find(token=token)
            == [Newer(name="ann", credit=3, plan="paid", token=token)]
        )
        assert await newer.migrate(lambda data: data.setdefault("token", uuid4())) == 1
        assert await newer.get("bob") == await newer.get("bob")


@in_cell
async def test_a_migration_stores_a_value_as_its_validator_makes_it(options, library):
    class Lowered(Member):
        mail: Annotated[str, AfterValidator(str.lower)] = ""

    await library.put(*members(2))
    app, people = release(options, Lowered, index=["mail"])
    async with app.connect():
        assert await people.migrate(lambda data: data.update(mail=f"{data['name']}@Example.com")) == 2
        assert (await people.first(mail="m1@example.com")).name == "m1"
        assert await people.migrate(lambda data: data.update(mail=f"{data['name']}@Example.com")) == 0
