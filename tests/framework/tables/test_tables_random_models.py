"""A record of any ordinary model comes back, is found by its values, fits its schema and survives an export, or is refused clearly."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

import asyncio
import copy
import itertools
import random

import pydantic
import pytest
from pydantic.alias_generators import to_camel

import synod
from framework.state.state_commands import run
from framework.state.state_databases import server, url
from framework.state.state_stores import few_shards, options
from framework.tables.library_world import in_both
from framework.tables.random_models import OF_PYDANTIC, STANDARD, RandomModel

_MODELS = len(STANDARD | OF_PYDANTIC)
_RECORDS = 4


class Case:
    """A table of a generated model, and the records that it has accepted."""

    def __init__(self, rng, app, number):
        self.model = RandomModel(rng, number)
        self.table = app.table(f"/table{number}/{{id}}", self.model.cls, index=self.model.index)
        self.given = [self.model.draw(rng) for _ in range(_RECORDS)]
        self.records = {}

    async def fill(self, transact):
        for number, given in enumerate(self.given):
            record, refusal = self.model.cls(id=number, **copy.deepcopy(given)), None
            try:
                await transact(self.table.add, copy.deepcopy(record))
            except synod.UserError as error:
                refusal = str(error)
            if refusal is None:
                self.records[number] = record
            else:
                names = [name for name, kind in self.model.kinds.items() if kind.may_be_refused]
                assert any(name in refusal or to_camel(name) in refusal for name in names), refusal

    async def check_records(self):
        found = await self.table.find(order_by="id")
        assert [record.id for record in found] == [*self.records]
        for record, name in itertools.product(found, self.model.kinds):
            loaded, saved = getattr(record, name), getattr(self.records[record.id], name)
            assert loaded == saved, name
            has_zones = "extra" not in getattr(record, "model_config", {})  # such a class gets a warning instead
            assert exact_form(loaded, has_zones) == exact_form(saved, has_zones), (name, loaded, saved)

    async def empty(self):
        await self.table.migrate(dict.clear)
        assert await self.table.count() == 0

    async def check_queries(self):
        """The value that a record was made from finds it, and so does the value that it shows."""
        for name, kind in self.model.kinds.items():
            for number, record in self.records.items() if kind.filter else ():
                shown, given = getattr(record, name), self.given[number][name]
                pairs = zip(shown, given, strict=True) if kind.filter == "contains" else [(shown, given)]
                for own, as_given in pairs:
                    expected = [
                        one.id for one in self.records.values() if matches(getattr(one, name), own, kind.filter)
                    ]
                    for value in (own, as_given):
                        found = await self.table.find(order_by="id", **{f"{name}__{kind.filter}": value})
                        assert [one.id for one in found] == expected, (name, value)

    async def answers(self):
        """Return what the queries for each given value find."""
        found = []
        for name, kind in self.model.kinds.items():
            for given in [self.given[number][name] for number in self.records] if kind.filter else ():
                for value in given if kind.filter == "contains" else [given]:
                    records = await self.table.find(**{f"{name}__{kind.filter}": value})
                    found.append((name, value, [record.id for record in records]))
        return found

    async def check_own_changes(self, rng, transact):
        """Of the loaded records, one gets the fields of another, one is replaced, and one is deleted."""

        async def change():
            records = await self.table.find()
            assert await self.answers() == before
            source = self.model.cls(id=records[-1].id, **copy.deepcopy(self.given[rng.choice([*self.records])]))
            for name in rng.sample([*self.model.kinds], 2):
                object.__setattr__(records[0], name, copy.deepcopy(getattr(source, name)))
            await self.table.delete(rng.choice(records))
            await self.table.put(source)
            return await self.answers()

        if self.records:
            before = await self.answers()
            assert await transact(change) == await self.answers()


def matches(field, value, suffix):
    return value in field if suffix == "contains" else field == value


def exact_form(value, has_zones):
    """Return what `==` ignores: types, the digits of a decimal, and time zones."""
    if hasattr(value, "__dataclass_fields__") or isinstance(value, pydantic.BaseModel):
        return type(value), exact_form(vars(value), has_zones)
    if isinstance(value, dict):
        return {repr(key): exact_form(item, has_zones) for key, item in value.items()}
    if isinstance(value, set):
        return sorted(map(repr, value))
    if hasattr(value, "__reversed__") or isinstance(value, tuple):
        return type(value), [exact_form(item, has_zones) for item in value]
    return type(value), str(value), has_zones and getattr(getattr(value, "tzinfo", None), "key", None)


async def for_each(cases, check):
    failures = []
    for case in cases:
        try:
            await check(case)
        except (AssertionError, synod.SynodError, ValueError) as error:
            failures.append(f"{case.model}: {error!r:.600}")
    assert not failures, "\n\n".join(failures)


@in_both
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.thorough) for seed in range(1, 30))])
def test_a_record_of_a_random_model_is_kept_and_found_or_refused(options, seed, tmp_path):
    rng, app = random.Random(seed), synod.Service("zoo", **options)
    cases = [Case(rng, app, number) for number in range(_MODELS)]
    database = ["--database", options["state"]] if options else []

    @app.transaction
    async def transact(function, *arguments):
        return await function(*arguments)

    async def run_steps(connection, *steps):
        async with connection:
            for step in steps:
                await for_each(cases, step)

    asyncio.run(run_steps(app, lambda case: case.fill(transact), Case.check_records, Case.check_queries))
    run("state", "zoo", "--check", *database)
    (export := tmp_path / "export").write_text(run("state", "zoo", "--export", *database).stdout, encoding="utf-8")
    asyncio.run(run_steps(app.connect(), Case.empty))
    run("state", "zoo", "--import", str(export), *database)  # no instance runs, so the published schemas check it
    asyncio.run(run_steps(app.connect(), Case.check_records))


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.thorough) for seed in range(1, 30))])
async def test_a_query_in_a_transaction_equals_that_query_after_the_commit(synod_cell, seed):
    rng, app = random.Random(seed), synod.Service("zoo")
    cases = [Case(rng, app, number) for number in range(_MODELS)]

    @app.transaction
    async def transact(function, *arguments):
        return await function(*arguments)

    async with app.connect():
        await for_each(cases, lambda case: case.fill(transact))
        await for_each(cases, lambda case: case.check_own_changes(rng, transact))
