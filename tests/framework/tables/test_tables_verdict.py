"""`synod state --check --app` gives the verdict of the start, and the advice of each refusal lets the release start."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

import contextlib
import datetime as dt
from dataclasses import make_dataclass
from typing import Annotated, Any
from uuid import UUID, uuid4

import pytest
from pydantic import AfterValidator, AliasChoices, Field, create_model

import synod
from framework.conversion.generic_types import Page
from framework.state.state_databases import server, url
from framework.state.state_stores import few_shards, options
from framework.tables.library_world import accept, in_both, in_cell
from synod.framework.service.instance import _model_check
from synod.framework.state.admin import StateAdmin
from synod.framework.state.postgres import Database
from synod.tools.cli.state import _check

LOWER = Annotated[str, AfterValidator(str.lower)]
FIRST = {"email": (str, "Ann@x"), "city": (str, "Bonn"), "note": (str, "Hi"), "plan": (str, "casual")}
FIRST |= {"blocked": (dt.date | None, None)}
STORED = {"email": "Ann@x", "city": "Bonn", "note": "Hi", "plan": "member", "blocked": dt.date(2099, 1, 1)}


class Release:
    """The first release, with some other fields. None drops a field."""

    def __init__(self, options, template="/riders/{id}", unique=("email",), index=("city",), **changes):
        fields = {name: field for name, field in (FIRST | changes).items() if field is not None}
        self.options, self.model = options, create_model("Rider", id=int, **fields)
        self.app = synod.Service("rides", **options)
        self.riders = self.app.table(template, self.model, unique=[*unique], index=[*index])

        @self.app.transaction
        async def add(number, **values):
            await self.riders.add(self.model(id=number, **STORED | values))

        self.add = add

    async def migrate(self, *change):
        async with self.app.connect():
            await self.riders.migrate(*change)


@pytest.fixture(autouse=True)
def enough_time(monkeypatch):
    monkeypatch.setattr(_model_check, "CHECK_S", 120)


@pytest.fixture
def check(options):
    async def check(app, *, passes):
        database = Database(options["state"]) if isinstance(options.get("state"), str) else None
        with contextlib.closing(database) if database else contextlib.nullcontext():
            async with synod.connect() as cell:
                document, text = await _check.check(app, StateAdmin(cell, "rides", database))
        assert document["passed"] == passes, text
        return document

    return check


@pytest.fixture
def refusal(check):
    async def refusal(app):
        """Return why the check and the start refuse a release."""
        reason = (await check(app, passes=False))["refusal"]
        with pytest.raises(synod.UserError) as refused:
            await app.start()
        assert str(refused.value).startswith(reason)
        return str(refused.value)

    return refusal


@pytest.fixture
def deploy(check):
    async def deploy(app):
        await check(app, passes=True)
        async with app:
            pass

    return deploy


REFUSED = {
    "Field required": {"age": int},
    "shows the default of until": {"blocked": None, "until": (dt.datetime | None, None)},
    "drops note": {"note": None},
    "generated anew": {"token": (UUID, Field(default_factory=uuid4))},
    "email shows another value": {"email": LOWER},
    "city shows another value": {"city": LOWER},
    "have changed from /riders": {"template": "/members/{id}"},
}


@in_both
async def test_the_check_and_the_start_agree(options, refusal, deploy):
    async with (old := Release(options)).app:
        await old.add(1)
        for reason, changes in REFUSED.items():
            assert reason in await refusal(Release(options, **changes).app)
        for changes in {}, {"age": (int, 0)}, {"age": (int, 0), "note": LOWER}:
            await deploy(Release(options, **changes).app)


@in_both
async def test_stopping_all_instances_is_advised_only_if_that_is_enough(options, refusal, deploy):
    renamed = {"plan": None, "tariff": (str, "casual")}
    async with (old := Release(options)).app:
        await old.add(1)
        assert "Or stop all instances before" in await refusal(Release(options, plan=None).app)
        text = await refusal(Release(options, **renamed).app)
        assert ("Stopping all instances is not enough" in text, "Or stop" in text) == (True, False)
    assert "Or stop all instances, and convert" in await refusal(Release(options, **renamed).app)
    await Release(options, **renamed).migrate(lambda data: "plan" in data and data.update(tariff=data.pop("plan")))
    await deploy(Release(options, **renamed).app)
    async with (new := Release(options, **renamed)).app:
        assert (await new.riders.get(1)).tariff == "member"


@in_cell
async def test_an_alias_and_separate_releases_deploy_beside_the_previous_release(options, deploy):
    aliased = {"plan": None, "tariff": (str, Field("casual", validation_alias=AliasChoices("plan", "tariff")))}
    async with (old := Release(options)).app:
        await old.add(1)
        await deploy(Release(options, **aliased).app)
    async with Release(options, blocked=None, **aliased).app:
        await deploy(Release(options, blocked=None, language=(str, "en"), **aliased).app)


@in_cell
async def test_the_check_passes_an_accepted_release(options, deploy):
    async with (old := Release(options)).app:
        await old.add(1)
        await accept(Release(options, age=int).app)
        await deploy(Release(options, age=int).app)


@in_both
async def test_a_validator_of_a_unique_field_needs_a_migration_before_each_deploy(options, refusal, deploy):
    async with (old := Release(options)).app:
        await old.add(1)
        await Release(options, email=LOWER).migrate(lambda data: None)
        assert "migrate()" in await refusal(Release(options, email=LOWER).app)
        await Release(options, email=LOWER).migrate()
        await old.add(2, email="Bob@x")
        await deploy(Release(options, email=LOWER).app)
    await Release(options, email=LOWER).migrate()
    async with (rolled_back := Release(options)).app:
        await rolled_back.add(3, email="Cy@x")
        await refusal(Release(options, email=LOWER).app)
        await Release(options, email=LOWER).migrate()
        await rolled_back.add(4, email="Di@x")
        await deploy(Release(options, email=LOWER).app)


@in_cell
async def test_an_earlier_warning_excuses_no_unique_field(options, refusal):
    async with (old := Release(options)).app:
        await old.add(1)
    async with Release(options, note=LOWER).app:
        assert "email shows another value" in await refusal(Release(options, note=LOWER, email=LOWER).app)


@in_cell
async def test_the_check_finds_an_edited_helper_that_a_start_overlooks(options, check, monkeypatch):
    checked = Annotated[str, AfterValidator(lambda text: helper(text))]
    async with (old := Release(options, email=checked)).app:
        await old.add(1)
    await check(Release(options, email=checked).app, passes=True)
    monkeypatch.setitem(globals(), "helper", str.lower)
    assert (await check(Release(options, email=checked).app, passes=False))["changed"] == 1


def helper(text):
    return text


@in_both
@pytest.mark.parametrize("name", ["Item", "StockItem"])
async def test_a_changed_view_is_refused_until_the_keys_fit(options, refusal, deploy, name):
    def release(name="Item", **fields):
        app = synod.Service("rides", **{"state": True, "atomic": True} | options)
        app.view("/items/{sku}", create_model(name, stock=int, **fields), index=["stock"])

        @app.writes(key="/items/{sku}")
        async def write(sku: str, values: dict):
            synod.state().update(values)

        return app, write

    old, write = release()
    async with old:
        await write("tea", {"stock": 2})
        text = await refusal(release(name, supplier=str)[0])
        assert ("supplier: Field required" in text, "migrate" in text) == (True, False)
        await write("tea", {"supplier": "Lee"})
        await deploy(release(name, supplier=str)[0])


@in_cell
@pytest.mark.parametrize("fields", [{"sold": (int, 0)}, {"sold": int}, {"sold": (int, 0), "shelf": int}])
async def test_a_view_does_not_replace_an_unrelated_one(options, deploy, fields):
    def release(model):
        app = synod.Service("rides", **{"state": True, "atomic": True} | options)
        app.view("/items/{sku}", model)

        @app.writes(key="/items/{sku}")
        async def write(sku: str):
            synod.state().update(stock=2, shelf=1)

        return app, write

    old, write = release(create_model("Low", stock=int, shelf=int))
    async with old:
        await write("tea")
        await deploy(release(create_model("Sold", **fields))[0])


@in_both
@pytest.mark.parametrize("other_changes", [{}, {"age": (int, 0)}])
async def test_a_new_index_of_a_changed_field_needs_a_migration(options, refusal, deploy, other_changes):
    async with (old := Release(options)).app:
        await old.add(1)
    async with Release(options, note=LOWER).app:
        for lookup in {"unique": ["email", "note"]}, {"index": ["city", "note"]}:
            new = Release(options, note=LOWER, **lookup, **other_changes)
            assert "note shows another value" in await refusal(new.app)
        await deploy(Release(options, note=LOWER, index=["city", "plan"]).app)
        await Release(options, note=LOWER, **lookup, **other_changes).migrate()
        await deploy(Release(options, note=LOWER, **lookup, **other_changes).app)


@in_cell
async def test_a_rollback_may_bring_an_index_back(options, refusal, deploy):
    async with (old := Release(options)).app:
        await old.add(1)
    lowered = {"email": LOWER, "city": LOWER}
    await accept(Release(options, **lowered).app)
    for lookups in {}, {"unique": [], "index": []}, {"unique": [], "index": []}, {}:
        await deploy(Release(options, **lowered, **lookups).app)
    assert "city shows another value" in await refusal(Release(options, **lowered, unique=["city"]).app)


@in_both
async def test_a_function_may_convert_the_values_for_a_validator(options, deploy):
    async with (old := Release(options)).app:
        await old.add(1)
        await old.add(2, email="bob@x")
        new = {"email": LOWER, "note": LOWER, "age": (int, 0)}
        await Release(options, **new).migrate(lambda data: data.update(email=data["email"].lower()))
        await old.add(3, email="Cy@x")
        await deploy(Release(options, **new).app)


class Crawls:
    def __init__(self, options, argument):
        self.model = make_dataclass("Crawl", [("id", int), ("page", Page[argument]), ("runs", int, 0)])
        self.app = synod.Service("rides", **options)
        self.table = self.app.table("/crawls/{id}", self.model)

        @self.app.transaction
        async def add(number, item):
            await self.table.add(self.model(number, Page(item)))

        @self.app.transaction
        async def change(number, **values):
            crawl = await self.table.get(number)
            crawl.runs += 1
            vars(crawl.page).update(values)

        self.add, self.change = add, change


@in_both
@pytest.mark.parametrize("item", [None, 1.5, "7", True, {"text": "a"}])
async def test_a_stored_misfit_of_a_type_argument_stays_usable_and_excuses_no_other(options, item):
    async with (crawls := Crawls(options, int)).app:
        async with (unchecked := Crawls(options, Any)).app.connect():
            await unchecked.add(1, item)
        await crawls.change(1, more=[2])
        await crawls.table.migrate(lambda data: data.update(runs=5))
        assert repr(await crawls.table.get(1)) == repr(crawls.model(1, Page(item, [2]), 5))
        for write in crawls.add(2, item), crawls.change(1, item="x"), crawls.change(1, more=[item]):
            with pytest.raises(synod.UserError, match="is not a valid int"):
                await write


@in_cell
async def test_a_release_is_refused_if_a_changed_argument_would_load_as_plain_json(options, refusal):
    before, after = make_dataclass("Search", [("text", str)]), make_dataclass("Search", [("text", str), ("n", int)])
    async with (old := Crawls(options, before)).app:
        await old.add(1, before("mugs"))
        assert "page.item.n: Field required" in await refusal(Crawls(options, after).app)
