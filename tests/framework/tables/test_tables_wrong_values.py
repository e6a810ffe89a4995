"""A release that would show or store wrong values is refused before it serves, and a correct one starts."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

import dataclasses
import datetime as dt
from decimal import Decimal
from typing import Annotated, Literal
from uuid import UUID, uuid4

import pytest
from pydantic import AfterValidator, AliasChoices, BaseModel, Field, create_model

import synod
from framework.state.state_databases import server, url
from framework.state.state_stores import few_shards, options
from framework.tables.library_world import in_both, in_cell
from synod.framework.service.instance import _model_check
from synod.framework.state.location import LocatedStore

OPTIONAL = (str | None, None)


def model(**fields):
    return create_model("Wallet", **{"id": str} | fields)


def part(**fields):
    return create_model("Part", **fields)


def plain(**fields):
    return dataclasses.make_dataclass("Wallet", [("id", str), *((name, *rest) for name, rest in fields.items())])


class Bank:
    def __init__(self, options, kind):
        self.app = synod.Service("bank", **options)
        self.wallets = self.app.table("/wallets/{id}", kind)

        @self.app.transaction
        async def add(name="A", **fields):
            await self.wallets.add(kind(id=name, **fields))

        self.add = add


@pytest.fixture(autouse=True)
def enough_time(monkeypatch):
    monkeypatch.setattr(_model_check, "CHECK_S", 120)


async def store(options, kind, **fields):
    async with (old := Bank(options, kind)).app:
        await old.add(**fields)


RENAMES = {
    "number": (model(credits=(int, 0)), {"credits": 500}, model(balance=(int, 0))),
    "dataclass": (plain(credits=(int, 0)), {"credits": 500}, plain(balance=(int, 0))),
    "retyped": (model(credits=int), {"credits": 500}, model(balance=(Decimal, Decimal(0)))),
    "optional": (model(nick=OPTIONAL), {"nick": "ann"}, model(name=OPTIONAL)),
    "optional retyped": (model(until=(dt.date | None, None)), {"until": "2099-01-01"}, model(end=(dt.datetime | None, None))),
    "optional moved out": (
        model(home=part(zip=OPTIONAL, x=int)), {"home": {"zip": "1", "x": 1}}, model(home=part(x=int), code=(int, 0))
    ),
    "list": (model(tags=(list[str], [])), {"tags": ["a"]}, model(labels=(list[str], Field(default_factory=list)))),
    "nested": (model(parts=list[part(n=int)]), {"parts": [{"n": 1}]}, model(parts=list[part(count=(int, 0))])),
    "moved out": (model(home=part(zip=str, x=int)), {"home": {"zip": "1", "x": 1}}, model(home=part(x=int), zip=(str, ""))),
    "extras": (model(credits=int), {"credits": 5}, create_model("W", __config__={"extra": "allow"}, id=str, b=(int, 0))),
    "alias dropped": (
        model(balance=(int, Field(0, validation_alias=AliasChoices("credits", "balance")))),
        {"balance": 500},
        model(balance=(int, 0)),
    ),
}  # fmt: skip


@in_cell
@pytest.mark.parametrize(("old", "fields", "new"), RENAMES.values(), ids=RENAMES)
async def test_a_renamed_field_with_a_default_is_refused(options, old, fields, new):
    await store(options, old, **fields)
    with pytest.raises(synod.UserError, match=r"does not read the stored .* shows the default of"):
        await Bank(options, new).app.start()


@in_both
async def test_a_refused_rename_starts_with_an_alias_or_after_a_migration(options):
    await store(options, model(credits=(int, 0)), credits=500)
    with pytest.raises(synod.UserError, match="AliasChoices"):
        await Bank(options, model(balance=(int, 0))).app.start()
    aliased = model(balance=(int, Field(0, validation_alias=AliasChoices("credits", "balance"))))
    async with (new := Bank(options, aliased)).app:
        assert (await new.wallets.get("A")).balance == 500
    async with (script := Bank(options, model(balance=(int, 0)))).app.connect():
        await script.wallets.migrate(lambda data: "credits" in data and data.update(balance=data.pop("credits")))
    async with (new := Bank(options, model(balance=(int, 0)))).app:
        assert (await new.wallets.get("A")).balance == 500


@in_cell
async def test_a_rename_is_refused_if_only_a_script_has_written_the_table(options):
    async with (script := Bank(options, model(credits=int))).app.connect():
        await script.add(credits=500)
    with pytest.raises(synod.UserError, match="stored credits"):
        await Bank(options, model(balance=(int, 0))).app.start()
    async with Bank(options, model(name=(str, ""))).app:
        pass


@in_cell
@pytest.mark.parametrize(
    "releases",
    [[model(), model(language=OPTIONAL)], [model(fax=OPTIONAL, tel=OPTIONAL), model(tel=OPTIONAL)]],
    ids=["drop first", "add first"],
)  # fmt: skip
async def test_a_removal_and_an_unrelated_new_field_start(options, releases):
    await store(options, model(fax=OPTIONAL), fax="555")
    for release in releases:
        async with (new := Bank(options, release)).app:
            assert await new.wallets.count() == 1


@in_cell
async def test_a_view_is_refused_if_it_both_drops_and_adds_a_field(options):
    def release(**fields):
        app = synod.Service("bank", **{"state": True, "atomic": True} | options)
        app.view("/wallets/{name}", part(**fields))

        @app.writes(key="/wallets/{name}")
        async def deposit(name: str):
            synod.state()["credits"] = 500

        return app, deposit

    app, deposit = release(credits=(int, 0))
    async with app:
        await deposit("A")
    with pytest.raises(synod.UserError, match=r"the view .* stored credits"):
        await release(balance=(int, 0))[0].start()
    for fields in {"credits": (int, 0), "seen": (bool, False)}, {"seen": (bool, False)}:
        async with release(**fields)[0]:
            pass


@in_both
async def test_a_field_is_not_dropped_beside_a_release_that_depends_on_it(options):
    old = model(credits=(int, 0), tel=OPTIONAL, parts=(list[part(n=int, m=int)], []))
    moved = (int, Field(0, validation_alias=AliasChoices("balance", "credits")))
    smaller = model(tel=OPTIONAL, parts=(list[part(n=int)], []))
    async with Bank(options, old).app:
        with pytest.raises(synod.UserError, match=r"drops credits, parts\.m from the table /wallets/\{id\}"):
            await Bank(options, smaller).app.start()
        with pytest.raises(synod.UserError, match=r"stores credits of the table .* as balance"):
            await Bank(options, create_model("Wallet", __base__=old, credits=moved)).app.start()
    async with Bank(options, smaller).app:
        pass


@in_cell
async def test_a_member_of_a_union_is_removed_beside_a_running_release(options):
    card = create_model("Card", kind=Literal["card"], number=str, holder=str)
    check = create_model("Check", kind=Literal["check"], bank=str, holder=str)
    shorter_card = create_model("Card", kind=Literal["card"], holder=str)
    async with Bank(options, model(payment=card | check)).app:
        with pytest.raises(synod.UserError, match=r"drops payment\.number from"):
            await Bank(options, model(payment=shorter_card)).app.start()
        async with (new := Bank(options, model(payment=card))).app:
            await new.add(payment={"kind": "card", "number": "1", "holder": "ann"})
            assert await new.wallets.count() == 1


@in_cell
async def test_a_field_is_not_dropped_until_every_instance_does_without_it(options):
    async with Bank(options, model(fax=OPTIONAL)).app:
        pass
    async with Bank(options, model(fax=str)).app, Bank(options, model(fax=OPTIONAL)).app:
        with pytest.raises(synod.UserError, match="unfinished deploy"):
            await Bank(options, model()).app.start()


@dataclasses.dataclass
class Stamped:
    id: str
    token: str | None = None

    def __post_init__(self):
        self.token = self.token or uuid4().hex


GENERATED = {
    "uuid": model(token=(UUID, Field(default_factory=uuid4))),
    "today": model(since=(dt.date, Field(default_factory=dt.date.today))),
    "dataclass": plain(token=(UUID, dataclasses.field(default_factory=uuid4))),
    "post_init": Stamped,
    "nested": model(parts=(list[part(n=int, token=(UUID, Field(default_factory=uuid4)))], [])),
}


@in_both
@pytest.mark.parametrize("new", GENERATED.values(), ids=GENERATED)
async def test_a_generated_default_is_refused_until_a_migration_has_stored_it(options, new):
    """The record that an old instance adds after the migration must not prevent the deploy."""
    is_nested = "parts" in getattr(new, "model_fields", ())
    kind, fields = (model(parts=list[part(n=int)]), {"parts": [{"n": 1}]}) if is_nested else (model(), {})
    async with (old := Bank(options, kind)).app:
        await old.add(**fields)
        with pytest.raises(synod.UserError, match=r"is not stored.*migrate\(\)"):
            await Bank(options, new).app.start()
        async with (script := Bank(options, new)).app.connect():
            await script.wallets.migrate()
        await old.add("B", **fields)
        async with (release := Bank(options, new)).app:
            assert await release.wallets.get("A") == await release.wallets.get("A")


@in_cell
async def test_a_validator_that_changes_a_stored_id_is_refused(options):
    lowercase = model(id=Annotated[str, AfterValidator(str.lower)])
    await store(options, model())
    with pytest.raises(synod.UserError, match="another ID"):
        await Bank(options, lowercase).app.start()
    async with (old := Bank(options, model())).app:
        await old.add("a")
        await old.wallets.migrate(lambda data: data["id"] == "A" and data.clear())
    async with Bank(options, lowercase).app:
        pass


@in_cell
async def test_only_a_restart_begins_without_a_check(options, monkeypatch):
    async def fail(*_arguments):
        raise synod.Unavailable("the store is down")
        yield

    await store(options, model(credits=int), credits=500)
    monkeypatch.setattr(LocatedStore, "keys", fail)
    with pytest.raises(synod.Unavailable, match="the store is down"):
        await Bank(options, model(balance=(int, 0))).app.start()
    async with Bank(options, model(credits=int)).app:
        pass
