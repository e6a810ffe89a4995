"""Lists and table queries read a stored value as pydantic does, and a default that differs between starts adds no indexes."""

# ruff: noqa: F401, F811 -- imported fixtures

import datetime as dt
import json
import random
from uuid import uuid4

import pydantic
import pytest

import synod
from framework.state.queries.stored_spellings import SPELLINGS
from framework.state.state_databases import server, sql, url
from synod.framework.state import BadQuery
from synod.framework.state.location import read_schemas
from synod.framework.state.models._encoding import to_text
from synod.framework.state.postgres_views._view_postgres_sql import CREATE_FUNCTIONS, expression_of
from synod.framework.state.queries import TableSpec

Thing = pydantic.create_model(
    "Thing", id=(int, ...), **{name: (kind | None, None) for name, (kind, _) in SPELLINGS.items()}
)


def loaded(name, stored):
    return getattr(Thing.model_validate_json(json.dumps({"id": 0, name: stored})), name)


@pytest.fixture(params=["cell", pytest.param("postgresql", marks=[pytest.mark.requires("postgres"), pytest.mark.slow])])
def state(request):
    return request.param == "cell" or request.getfixturevalue("url")


async def test_filters_find_every_spelling_that_pydantic_loads(synod_cell, state):
    app = synod.Service("things", state=state, atomic=True)
    viewed = [name for name in SPELLINGS if name not in ("opens", "takes")]
    view = app.view("/things/{id}", Thing, index=viewed)
    records = [(name, stored) for name, (_, spellings) in SPELLINGS.items() for stored in spellings]

    @app.writes(key="/things/{number}")
    async def store(number: int, fields: dict):
        synod.state().update(fields)

    async with app:
        for number, (name, stored) in enumerate(records):
            await store(number, {"id": number, name: stored})
        for name in viewed:
            values = [loaded(name, stored) for stored in SPELLINGS[name][1]]
            if isinstance(values[0], list):
                for item in {item for items in values for item in items}:
                    assert await view.count(**{f"{name}__contains": item}) == sum(item in one for one in values)
                continue
            if name == "at":
                values = [value.replace(tzinfo=value.tzinfo or dt.UTC) for value in values]
            for value in values:
                assert await view.count(**{name: value}) == values.count(value), (name, value)
            page = await view.find(order_by=name, **{f"{name}__gte": min(values)})
            assert [values[SPELLINGS[name][1].index(records[thing.id][1])] for _, thing in page.items] == sorted(values)
        assert await view.count(at="2030-01-01T10:00:12.083412577Z") == 1
        with pytest.raises(BadQuery):
            await view.count(at__gte="2030")

    app = synod.Service("things", state=state, atomic=True)
    table = app.table("/things/{id}", Thing, index=["opens", "takes"])
    async with app:
        for number, (name, stored) in enumerate(records):
            if name in ("opens", "takes", "at"):
                assert number in [thing.id for thing in await table.find(**{name: loaded(name, stored)})], stored


@pytest.mark.slow
@pytest.mark.requires("postgres")
def test_postgresql_agrees_with_python_on_damaged_spellings_and_never_raises(url):
    sql(url, "".join(CREATE_FUNCTIONS.values()))
    noise, columns = random.Random(0), TableSpec("/things/{}", ("id",), Thing, []).columns
    texts = [str(stored) for _, spellings in SPELLINGS.values() for stored in spellings]
    values = [stored for _, spellings in SPELLINGS.values() for stored in spellings]
    values += [None, {}, [[]], "", "9" * 400, "9" * 401, "1e999", "1e-999", "P" + "9" * 390 + "Y", 10**18, "\0"]
    for text in noise.choices(texts, k=1500):
        at = noise.randrange(len(text) + 1)
        values.append(text[:at] + noise.choice(["", *"0169:-+.,_ eTZd\n"]) + text[at + noise.randrange(3) :])
    settings = "&options=-ctimezone%3DAsia/Tokyo%20-cdatestyle%3DGerman%20-cstandard_conforming_strings%3Doff"
    for name in SPELLINGS:
        column = columns[name]
        states = [{name: [value] if column.kind == "list" else value} for value in values]
        statement = f"SELECT {expression_of(column)} FROM unnest(%s::json[]) AS value"
        for state, [value] in zip(states, sql(url + settings, statement, list(map(to_text, states))), strict=True):
            assert (set(value) if column.kind == "list" else value) == column.of(state), state


def release(state, default):
    class Order(pydantic.BaseModel):
        status: str = "open"
        region: type(default) = default

    app = synod.Service("sales", state=state, atomic=True)

    @app.writes(key="/orders/{number}")
    async def place(number: int):
        synod.state()["status"] = "open"

    return app, place, app.view("/orders/{id}", Order, index=[("status", "region")])


@pytest.mark.parametrize(
    "generate", [uuid4, lambda: dt.datetime.now(dt.UTC), lambda: f"host-{uuid4()}"], ids=["id", "time", "setting"]
)
async def test_a_default_that_differs_between_starts_is_settled_with_a_warning(synod_cell, state, generate, caplog):
    defaults, published, indexes = [], [], []
    for start in range(4):
        defaults.append(generate())
        app, place, orders = release(state, defaults[-1])
        caplog.clear()
        async with app, synod.connect() as cell:
            await place(1)
            assert await orders.count(region=defaults[min(start, 1)]) == 1
            published.append((await read_schemas(cell, "sales"))[0])
        assert ("the default of Order.region differs between starts" in caplog.text) == (start > 0)
        assert "Order.status" not in caplog.text
        indexes.append(state is True or sorted(sql(state, "SELECT index FROM synod_state_views")))
    assert (published[1:], indexes[1:]) == ([published[1]] * 3, [indexes[1]] * 3)
    assert published[0].accepted == published[1].accepted
    assert published[1].models[0].fields()["region"]["x-varies"]


async def test_each_release_that_edits_a_default_gets_its_own(synod_cell, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(f"{__name__}.__file__", str(source := tmp_path / "models.py"))
    for region in ("eu", "us", "asia", "eu"):
        source.write_text(f"region: str = {region!r}")
        app, place, orders = release(True, region)
        async with app:
            await place(1)
            assert await orders.count(region=region) == 1
    assert "differs between starts" not in caplog.text
