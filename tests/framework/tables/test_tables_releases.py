"""A release is checked against the stored records, and publishes its schemas. The check never locks a team out."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

import asyncio
import contextlib
import dataclasses
from typing import Literal

import fastapi
import pytest
from pydantic import AliasChoices, BaseModel, Field, create_model, field_validator, model_validator

import synod
from _waiting import wait_until
from framework.state.state_databases import server, url
from framework.state.state_stores import few_shards, options
from framework.tables.library_world import accept, in_both, in_cell
from synod.formats.state import Schemas
from synod.framework.service.instance import _model_check
from synod.framework.state.location import read_schemas, write_schemas


class Line(BaseModel):
    sku: str


class Order(BaseModel):
    id: int
    cents: int = 5
    status: Literal["open", "paid"] = "open"
    note: str = Field("hi", alias="Note")
    lines: list[Line] = [Line(sku="a")]


class Priced(Order):
    currency: str


class Tagged(Order):
    tags: list[str] = Field(default_factory=list)


class Validated(Order):
    @field_validator("cents")
    @classmethod
    def is_even(cls, cents):
        assert cents % 2 == 0
        return cents


class Log(BaseModel):
    id: int


class Shop:
    def __init__(self, options, model=Order, view=None, **table):
        self.app = app = synod.Service("shop", fastapi.FastAPI(), **options)
        self.orders, logs = app.table("/orders/{id}", model, **table), app.table("/logs/{id}", Log)
        if view is not None:
            app.view("/orders/{id:int}", view)

        @app.transaction
        async def put(*records):
            for record in records:
                await (logs if isinstance(record, Log) else self.orders).put(record)

        self.put = put


@pytest.fixture(autouse=True)
def quick_rechecks(monkeypatch):
    monkeypatch.setattr(_model_check, "RECHECK_S", 0.05)
    monkeypatch.setattr(_model_check, "CHECK_S", 120)


async def published():
    async with synod.connect() as cell:
        return (await read_schemas(cell, "shop"))[0]


async def until(condition, what):
    async with synod.connect() as cell:

        async def holds():
            return condition((await read_schemas(cell, "shop"))[0])

        await wait_until(holds, what)


def add_currency(data):
    data.setdefault("currency", "EUR")


@in_both
async def test_a_refused_release_changes_nothing_and_starts_after_a_migration(options):
    async with (old := Shop(options, unique=["note"], ttl_s=600)).app:
        await old.put(Order(id=1, Note="a"), Order(id=2, Note="b"))
        before = (await published()).models
        assert before[0][:4] == ("/orders/{id}", "/orders/{}", True, "Order")
        assert (before[0].ids, before[0].unique, before[0].ttl_s) == (("id",), (("Note",),), 600)
        with pytest.raises(synod.UserError, match=r"/orders/\d': currency: Field required.*Table\.migrate"):
            await Shop(options, Priced).app.start()
        assert ((await published()).models, (await published()).refused[0].model) == (before, "Priced")
        await old.put(Order(id=3))

        async with (script := Shop(options, Priced)).app.connect():
            await script.orders.migrate(add_currency)
        await until(lambda schemas: not schemas.refused, "the old instance to notice the repair")
        async with Shop(options, Priced).app:
            assert (await published()).models[0].model == "Priced"
        await until(lambda schemas: schemas.models == before, "the remaining instance to publish its models again")


@in_cell
async def test_each_kind_of_change_names_its_field(options):
    changes = {
        "note": {"note": (int, Field(0, alias="Note"))},
        "amount": {"amount": (int, ...)},
        "cents": {"cents": (int, Field(9, gt=5))},
        "status": {"status": (Literal["paid"], "paid")},
        r"lines\.0\.size": {"lines": (list[create_model("Line", sku=str, size=int)], [])},
    }
    models = {field: create_model("Order", __base__=Order, **change) for field, change in changes.items()}
    models |= {"cents: Assertion": Validated, "due": dataclasses.make_dataclass("Order", [("id", int), ("due", int)])}
    async with (old := Shop(options)).app:
        await old.put(Order(id=1))
        for field, model in models.items():
            with pytest.raises(synod.UserError, match=f"(?i)'/orders/1': {field}"):
                await Shop(options, model).app.start()
        async with Shop(options, Tagged).app:
            assert not (await published()).refused


class Renamed(BaseModel):
    id: int
    amount: int = 0
    status: str = "open"
    note: str = Field("hi", alias="Note")
    lines: list[Line] = []


@in_both
async def test_an_accepted_rename_is_a_warning_until_the_records_are_migrated(options, caplog):
    def move(data):
        if "cents" in data:
            data["amount"] = data.pop("cents")

    async with (old := Shop(options)).app:
        await old.put(Order(id=1), Order(id=2))
    await accept(Shop(options, Renamed).app)
    async with (new := Shop(options, Renamed)).app:
        assert "does not read the stored cents, and shows the default of amount. If you renamed" in caplog.text
        assert (await published()).models[0].misfit.is_rename
        await new.orders.migrate(move)
        await until(lambda schemas: not schemas.models[0].misfit, "the repair")
    assert caplog.text.count("does not read") == 1


@in_cell
async def test_only_a_lost_value_counts_as_a_rename_at_any_depth(options, caplog):
    class Aliased(Renamed):
        amount: int = Field(0, validation_alias=AliasChoices("amount", "cents"))

    class Converting(Renamed):
        @model_validator(mode="before")
        @classmethod
        def convert(cls, data):
            return {"amount": data.get("cents", 5) - 5} | data

    class Nested(Order):
        lines: list[create_model("Line", code=(str, ""))] = []

    async with (old := Shop(options)).app:
        await old.put(Order(id=1))
    async with (new := Shop(options, Tagged)).app:
        await new.put(Tagged(id=2, tags=["new"]))
    for model in Order, Aliased, Converting, Log:
        async with Shop(options, model, view=create_model("Part", cents=int, seen=(bool, False))).app:
            assert not any(model.misfit for model in (await published()).models)
    assert "does not read" not in caplog.text
    async with Shop(options, Nested).app:
        assert "Line does not read the stored sku, and shows the default of code" in caplog.text


@in_cell
async def test_a_renamed_field_does_not_hide_a_record_that_fails_to_load(options, monkeypatch):
    class Paid(Renamed):
        status: Literal["paid"]

    monkeypatch.setattr(_model_check, "_PAGE", 2)
    async with (old := Shop(options)).app:
        await old.put(*(Order(id=number, status="open" if number == 17 else "paid") for number in range(40)))
    with pytest.raises(synod.UserError, match="'/orders/17': status"):
        await Shop(options, Paid).app.start()


@in_both
async def test_a_sample_reaches_a_small_table_beside_a_large_one(options, monkeypatch):
    class Wider(Log):
        text: str = ""

    monkeypatch.setattr(_model_check, "RECORDS_MAX", 5)
    monkeypatch.setattr(_model_check, "_PAGE", 2)
    async with (old := Shop(options)).app:
        await old.put(*(Log(id=number) for number in range(300)), Order(id=1))
    monkeypatch.setitem(globals(), "Log", Wider)
    with pytest.raises(synod.UserError, match="currency"):
        await Shop(options, Priced).app.start()


@in_both
async def test_one_misfit_among_many_is_found(options):
    async with (old := Shop(options)).app:
        await old.put(*(Order(id=number, cents=2 + (number == 377)) for number in range(500)))
    with pytest.raises(synod.UserError, match="/orders/377"):
        await Shop(options, Validated).app.start()


@in_cell
async def test_a_restart_and_a_rollback_only_warn_and_so_does_a_release_that_is_not_the_cause(options, caplog):
    class Any(BaseModel):
        id: int
        cents: int | str

    async def write(cents):
        async with (script := Shop(options, Any)).app.connect():
            await script.put(Any(id=1, cents=cents))

    async with Shop(options, Validated).app:
        await write(3)  # only the validator rejects this, which the published schema lacks
    async with Shop(options, Validated).app:
        await until(lambda schemas: schemas.models[0].misfit, "the example")
    assert "'/orders/1': cents: Assertion failed" in caplog.text
    async with Shop(options).app:
        assert not (await published()).models[0].misfit
    async with Shop(options, Validated).app, Shop(options).app:
        await write("many")
    async with Shop(options, Tagged).app:
        await until(lambda schemas: schemas.models[0].misfit, "the example")


@in_cell
async def test_an_accepted_release_repairs_the_records_and_the_example_clears(options, caplog):
    async with (old := Shop(options)).app:
        await old.put(Order(id=1), Order(id=2))
    await accept(Shop(options, Priced).app)
    async with (new := Shop(options, Priced)).app:
        await until(lambda schemas: schemas.models[0].misfit, "the example")
        first = (await published()).models[0].misfit.key
        await new.put(Priced(id=int(first[-1]), currency="EUR"))
        await until(lambda schemas: schemas.models[0].misfit.key != first, "another example")
        await new.orders.migrate(add_currency)
        await until(lambda schemas: not schemas.models[0].misfit, "the repair")
    assert caplog.text.count("currency: Field required. Loading them fails") == 1


@in_cell
async def test_records_that_the_old_release_writes_during_the_deploy_are_reported(options):
    async with contextlib.AsyncExitStack() as later:
        async with (old := Shop(options)).app:
            await later.enter_async_context(Shop(options, Priced).app)
            await old.put(Order(id=1))
        await until(lambda schemas: schemas.models[0].misfit, "the example")


@in_both
async def test_a_first_view_only_warns_and_a_rollback_clears_its_example(options, caplog):
    async with (old := Shop(options)).app:
        await old.put(Order(id=1))
        async with Shop(options, view=Priced).app:
            assert "the view /orders/{id:int} do not fit Priced, such as '/orders/1': currency" in caplog.text
            assert (await published()).models[2].misfit.key == "/orders/1"
        await until(lambda schemas: len(schemas.models) == 2, "the rollback")


@in_cell
async def test_a_store_that_is_too_slow_does_not_hold_up_the_start(options, monkeypatch, caplog):
    async with (old := Shop(options)).app:
        await old.put(Order(id=1))
    monkeypatch.setattr(_model_check, "CHECK_S", 0.2)
    monkeypatch.setattr(_model_check.ModelCheck, "_first", lambda *_: asyncio.Event().wait())
    async with Shop(options, Priced).app:
        assert "a sample of 0 records" in caplog.text
        assert (await published()).models[0].model == "Priced"


class Even(Order):
    cents: int = Field(2, multiple_of=2)


@in_cell
async def test_a_release_that_returns_after_its_rollback_is_checked_and_can_be_accepted(options):
    for model in Order, Even, Order:
        async with Shop(options, model).app:
            pass
    async with (old := Shop(options)).app:
        await old.put(Order(id=1))
        await accept(Shop(options, Even).app)
        async with Shop(options, Even).app:
            assert (await published()).models[0].misfit.key == "/orders/1"


@in_cell
async def test_a_rollback_is_never_refused_however_often_it_happens(options):
    async with Shop(options, Even).app:
        pass
    for _ in range(2):
        async with (new := Shop(options)).app:
            await new.put(Order(id=1))
        async with Shop(options, Even).app:
            assert (await published()).models[0].misfit.key == "/orders/1"


@in_cell
async def test_no_restart_in_a_mixed_fleet_is_refused(options):
    async with (old := Shop(options)).app:
        async with Shop(options, Even).app:
            await old.put(Order(id=1))
        await until(lambda schemas: schemas.models[0].model == "Order", "the old instance to publish its models")
        async with Shop(options, Even).app, Shop(options).app, Shop(options, Even).app:
            pass


@in_cell
async def test_nothing_is_withdrawn_by_an_order_that_0_6_0_has_not_recorded(options):
    for model in Even, Order, Even:
        async with Shop(options, model).app:
            pass
    async with synod.connect() as cell:
        schemas, version = await read_schemas(cell, "shop")
        await write_schemas(cell, "shop", Schemas(schemas.models, schemas.accepted), version)
    async with (new := Shop(options)).app:
        await new.put(Order(id=1))
    async with Shop(options, Even).app:
        pass


@in_cell
async def test_a_schema_from_0_6_0_excuses_only_a_field_that_the_new_model_rejects_too(options):
    async with (old := Shop(options)).app:
        await old.put(Order(id=1))
    async with synod.connect() as cell:
        schemas, version = await read_schemas(cell, "shop")
        wrong = schemas.models[0]._replace(schema={"properties": {"cents": {"type": "string"}}})
        await write_schemas(cell, "shop", Schemas((wrong,), schemas.accepted), version)
    with pytest.raises(synod.UserError, match="currency"):
        await Shop(options, Priced).app.start()
    async with Shop(options, Even).app:
        pass
