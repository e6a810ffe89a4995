"""`add` does not read a key whose ID a default has just drawn at random. The commit checks that it is absent."""

# ruff: noqa: F401, F811 -- imported fixtures

import contextlib
import dataclasses
import functools
import itertools
from contextvars import ContextVar
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel, Field, create_model

import synod
from framework.state.state_databases import server, url
from framework.state.state_stores import few_shards, needing, options
from framework.tables.library_world import Library, Member
from synod.framework.state.commit import Committer

pytestmark = pytest.mark.parametrize("options", ["cell", needing("postgres")], indirect=True)


class Card(BaseModel):
    id: UUID = Field(default_factory=uuid4)
    code: str | None = None
    uses: int = 0


class DeclinedError(Exception):
    pass


@pytest.fixture
async def library(options):
    library = Library(**options)
    library.cards = library.app.table("/cards/{id}", Card, unique=["code"])
    async with library.app, library.http:
        yield library


async def stored(library, **fields):
    """Save a card, and return another object with its ID, which still counts as generated."""
    card = Card(**fields)
    twin = card.model_copy(update={"uses": 1})
    await library.apart(lambda: library.cards.add(card))
    return twin


async def test_only_a_generated_id_is_not_read(library, monkeypatch):
    read, keys = Committer.read, []
    monkeypatch.setattr(Committer, "read", lambda committer, key: keys.append(key) or read(committer, key))
    generated, given = Card(), Card(id=uuid4())
    for card in (generated, given):
        await library.apart(lambda card=card: library.cards.add(card))
    assert (keys, await library.cards.count()) == ([f"/cards/{given.id}"], 2)


TENANT = ContextVar("tenant")


def model_with(factory):
    return create_model("Order", id=(str, Field(default_factory=factory)))


def uuid7():
    digits = uuid4().hex
    return str(UUID(f"{digits[:12]}7{digits[13:]}"))


async def test_a_generated_id_is_not_read_in_any_spelling(options, monkeypatch):
    library, prefix = Library(**options), uuid4()
    factories = [lambda: str(uuid4()), lambda: uuid4().hex.upper(), lambda: f"ord_{uuid4().hex}", uuid7]
    models = [*map(model_with, [*factories, lambda: f"{prefix}.{uuid4()}"])]
    tables = {model: library.app.table(f"/orders{number}/{{id}}", model) for number, model in enumerate(models)}
    read, keys = Committer.read, []
    monkeypatch.setattr(Committer, "read", lambda committer, key: keys.append(key) or read(committer, key))
    async with library.app:
        for model in models * 3:
            await library.apart(lambda model=model: tables[model].add(model()))
        assert len(keys) == len(models)  # the first ID of each factory
        assert [await table.count() for table in tables.values()] == [3] * len(models)


async def test_add_does_not_call_the_factory_of_an_id(options):
    library, numbers = Library(**options), itertools.count()
    model = model_with(lambda: f"{next(numbers)}-{uuid4()}")
    orders = library.app.table("/orders/{id}", model)
    async with library.app:
        await library.apart(lambda: orders.add(model()))  # the first save examines the model
        made, before = [model(), model(), model()], next(numbers)
        for order in made:
            await library.apart(lambda order=order: orders.add(order))
    assert next(numbers) == before + 1


async def duplicates_that_pass_add(options, model, make, *, first=()):
    """One instance adds `first`, and another stores the record of `make`. Return how often the former then gets past `add`."""
    instances, passed = [Library(**options), Library(**options)], []
    here, there = (instance.app.table("/orders/{id}", model) for instance in instances)

    async def add_duplicate():
        await here.add(make())
        passed.append(True)

    async with instances[0].app, instances[1].app.connect():
        for order in first:
            await instances[0].transact(lambda order=order: here.add(order))
        await instances[1].transact(lambda: there.put(make()))
        for _ in range(3):
            with pytest.raises(synod.Taken):
                await instances[0].transact(add_duplicate)
    return len(passed)


@pytest.mark.parametrize("default", ["constant", "context", "context that has ended", "dataclass"])
async def test_a_duplicate_of_an_existing_uuid_stops_at_add(options, default):
    existing = uuid4().hex
    model = make = model_with((lambda: f"ord_{existing}") if default == "constant" else TENANT.get)
    if default == "dataclass":
        model = dataclasses.make_dataclass("Order", [("id", str, dataclasses.field(default_factory=uuid7))])
        make = functools.partial(model, existing)
    token = TENANT.set(existing)
    if default == "context that has ended":
        make = model().model_copy
        TENANT.reset(token)
    assert await duplicates_that_pass_add(options, model, make) == 0


async def test_a_default_that_begins_to_repeat_itself_is_mistaken_only_once(options):
    model = model_with(lambda: TENANT.get(uuid4().hex))
    first, passed = model(), []
    instances = [Library(**options), Library(**options)]
    here, there = (instance.app.table("/orders/{id}", model) for instance in instances)

    async def add_duplicate():
        await here.add(model())
        passed.append(True)

    async with instances[0].app, instances[1].app.connect():
        await instances[0].transact(lambda: here.add(first))
        for _ in range(3):
            TENANT.set(uuid4().hex)
            await instances[1].transact(lambda: there.put(model()))
            with pytest.raises(synod.Taken):
                await instances[0].transact(add_duplicate)
    assert len(passed) == 1


async def test_an_id_that_was_added_recently_is_read(options):
    order = (model := model_with(uuid7))()
    assert await duplicates_that_pass_add(options, model, order.model_copy, first=[order]) == 0


@pytest.mark.parametrize("fields", [{}, {"code": "x"}], ids=["plain", "with-its-unique-value"])
async def test_a_generated_id_that_is_stored_is_taken(library, fields):
    """The second run reads the key."""
    twin = await stored(library, **fields)
    response = await library.request(lambda: library.cards.add(twin))
    assert (response.status_code, "this id" in response.text, library.runs <= 2) == (409, True, True)
    assert (await library.cards.get(twin.id)).uses == 0


async def test_a_generated_id_is_taken_within_its_transaction(library):
    async def handler():
        twin = (await library.cards.add(Card())).model_copy(update={"uses": 1})
        with pytest.raises(synod.Taken):
            await library.cards.add(twin)

    assert ((await library.request(handler)).status_code, library.runs) == (200, 1)
    assert [card.uses for card in await library.cards.find()] == [0]


async def test_a_key_is_read_after_save(library):
    """The handler cannot run again then, so `add` itself must raise."""
    twin = await stored(library)

    async def handler():
        await library.members.add(Member(name="ann"))
        await synod.current_run().save()
        with pytest.raises(synod.Taken):
            await library.cards.add(twin)

    assert ((await library.request(handler)).status_code, library.runs) == (200, 1)


async def test_a_record_with_a_generated_id_can_change_after_save(library):
    async def handler():
        card = await library.cards.add(Card(code="x"))
        await synod.current_run().save()
        card.uses += 1

    assert (await library.request(handler)).status_code == 200
    assert [card.uses for card in await library.cards.find(code="x")] == [1]


@pytest.mark.parametrize("ending", ["rejection", "rollback", "deletion"])
@pytest.mark.parametrize("is_stored", [False, True], ids=["new", "stored"])
async def test_a_presumed_absence_is_checked_although_nothing_is_added(library, ending, is_stored):
    """The outcome must not say that a stored ID was free. For a new ID, the check costs no second run."""
    card, seen = await stored(library) if is_stored else Card(), []

    async def add():
        try:
            await library.cards.add(card.model_copy())
        except synod.Taken:
            seen.append("taken")
            return
        seen.append("added")
        if ending != "deletion":
            raise DeclinedError
        await library.cards.delete(card.id)

    async def handler():
        with contextlib.suppress(DeclinedError):
            await library.transact(add)
        await library.members.put(Member(name="ann"))

    with contextlib.suppress(DeclinedError):
        await library.apart(add if ending == "rejection" else handler)
    assert seen == (["added", "taken"] if is_stored else ["added"])
    assert [card.uses for card in await library.cards.find()] == [0] * is_stored


async def test_an_add_that_is_refused_for_a_unique_value_leaves_no_record(library):
    await stored(library, code="x")

    async def handler():
        with pytest.raises(synod.Taken):
            await library.cards.add(card := Card(code="x"))
        assert await library.cards.get(card.id) is None
        card.code = "y"
        await library.cards.add(card)

    assert ((await library.request(handler)).status_code, library.runs) == (200, 1)
    assert sorted(card.code for card in await library.cards.find()) == ["x", "y"]
