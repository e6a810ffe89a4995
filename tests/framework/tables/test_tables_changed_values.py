"""A release is told when its model shows other values than are stored, and `migrate()` ends that. Spellings do not count."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

import dataclasses
import datetime as dt
import itertools
from decimal import Decimal
from typing import Annotated, Any
from uuid import UUID, uuid4

import fastapi
import pytest
from pydantic import AfterValidator, Base64Bytes, BaseModel, Field, HttpUrl, PlainSerializer, create_model
from typing_extensions import TypedDict

import synod
from _waiting import wait_until
from framework.state.state_databases import server, url
from framework.state.state_stores import few_shards, options
from framework.tables.library_world import accept, in_cell
from synod.framework.service._internal import models_of
from synod.framework.service.instance import _model_check
from synod.framework.state.location import read_schemas
from synod.framework.state.models import encode

ABSENT = object()
Lower = Annotated[str, AfterValidator(str.lower)]
SALTS = itertools.count()
Salted = Annotated[
    str, AfterValidator(lambda text: text.rpartition("$")[2]), PlainSerializer(lambda text: f"{next(SALTS)}${text}")
]


class Address(BaseModel):
    city: Lower = "rome"
    since: dt.date = dt.date(2020, 1, 1)
    tags: list[str] = Field(default_factory=list)


class Device(BaseModel):
    token: UUID = Field(default_factory=uuid4)


class Point(TypedDict):
    x: int


@dataclasses.dataclass
class Trimmed:
    name: str

    def __post_init__(self):
        self.name = self.name.strip()


def holder(kind, default=...):
    return create_model("Holder", id=(str, ...), item=(kind, default))


def state_of(item):
    return {"id": "A"} if item is ABSENT else {"id": "A", "item": item}


def declare(model, **options):
    app = synod.Service("shop", fastapi.FastAPI(), **options)
    return app, app.table("/items/{id}", model)


def reason_of(model, state):
    [declared], data = models_of(declare(model)[0]), encode("/items/A", state)
    assert declared.check("/items/A", data) is None
    return declared.changed("/items/A", data)


CHANGES = [
    (holder(Lower), "Ann", "item shows another value than queries see"),
    (holder(UUID, Field(default_factory=uuid4)), ABSENT, "item shows another value at each load"),
    (holder(dt.date, Field(default_factory=dt.date.today)), ABSENT, "item shows"),
    (holder(HttpUrl), "https://EXAMPLE.com", "item shows"),
    (holder(list[Lower]), ["A"], "item shows"),
    (holder(Annotated[str | None, AfterValidator(lambda text: text or None)]), "", "item shows"),
    (holder(list[Address]), [{"city": "Oslo"}], "item.0.city shows"),
    (holder(dict[Lower, int]), {"A": 1}, "item shows"),
    (holder(Point), {"x": 1, "unknown": 1}, "item shows"),
    (holder(Annotated[dict, AfterValidator(lambda _: {})]), {"a": 1}, "item shows"),
    (holder(Annotated[set[str], AfterValidator(lambda tags: tags - {""})] | dict), ["", "a"], "item shows"),
    (holder(Device), {}, "item.token shows another value at each load"),
    (holder(Device, Field(default_factory=Device)), ABSENT, "item.token shows"),
    (holder(Trimmed), {"name": " a"}, "item.name shows"),
]


@pytest.mark.parametrize(("model", "item", "reason"), CHANGES)
def test_a_changed_value_is_named(model, item, reason):
    assert reason_of(model, state_of(item)).startswith(reason)


def test_a_changed_id_is_named_with_its_own_cure():
    assert "id shows another ID than the key has" in reason_of(create_model("Holder", id=Lower), {"id": "A"})


@pytest.mark.parametrize(
    ("kind", "item"),
    [
        (int, "5"),
        (float, 5),
        (Decimal, 1.5),
        (bool, "yes"),
        (UUID, str(UUID(int=0xABC)).upper()),
        (dt.datetime, "2020-01-02T03:04:05Z"),
        (dt.datetime, "2020-01-02"),
        (dt.time, "10:00"),
        (dt.timedelta, "PT1H"),
        (set[str], ["b", "a", "b"]),
        (Base64Bytes, "YQ=="),
        (bytes, {"$base64": "YQ=="}),
        (Salted, "7$secret"),
        (Address, {"unknown": 1}),
    ],
)
def test_a_spelling_is_no_change_at_any_depth(kind, item):
    assert reason_of(holder(kind), state_of(item)) is None
    assert reason_of(holder(create_model("Inner", part=kind)), state_of({"part": item})) is None


@pytest.mark.parametrize(
    ("kind", "default"),
    [
        (int, 5),
        (str | None, None),
        (float, float("inf")),
        (list[str], Field(default_factory=list)),
        (dict[str, int], Field(default_factory=lambda: {"a": 1})),
        (Address, Address()),
        (Address, Field(default_factory=Address)),
    ],
)
def test_a_constant_default_is_no_change_at_any_depth(kind, default):
    assert reason_of(holder(kind, default), state_of(ABSENT)) is None
    assert reason_of(holder(create_model("Inner", part=(kind, default))), state_of({})) is None


@in_cell
async def test_a_release_starts_with_a_warning_that_a_migration_ends(options, caplog, monkeypatch):
    monkeypatch.setattr(_model_check, "RECHECK_S", 0.05)
    monkeypatch.setattr(_model_check, "CHECK_S", 120)
    stored = {f"item{at}": item for at, (_, item, _) in enumerate(CHANGES) if item is not ABSENT}
    old = create_model("Old", id=str, **dict.fromkeys(stored, Any))
    fields = {f"item{at}": model.model_fields["item"] for at, (model, _, _) in enumerate(CHANGES)}
    new = create_model("New", id=str, **{name: (field.annotation, field) for name, field in fields.items()})
    app, items = declare(old, **options)

    @app.transaction
    async def add():
        await items.add(old(id="A", **stored))

    async with app:
        await add()
    await accept(declare(new, **options)[0])
    app, items = declare(new, **options)
    async with app, synod.connect() as cell:

        async def published():
            return (await read_schemas(cell, "shop"))[0].models[0]

        async def is_cured():
            return (await published()).changed is None

        assert "such as '/items/A', item0 shows another value than queries see; item1" in caplog.text
        assert ((await published()).changed.key, (await published()).misfit) == ("/items/A", None)
        assert await items.migrate() == 1
        await wait_until(is_cured, "the example to clear")
    assert caplog.text.count("blocking.migrate()") == 1
