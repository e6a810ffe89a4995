"""A field that holds pydantic's `MISSING` is omitted, and is missing again when it arrives."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

import dataclasses
import datetime as dt

import fastapi
import pytest
from pydantic import BaseModel, Field
from pydantic_core import MISSING

import synod
from framework.conversion.conversion_routes import ROUTES
from framework.state.state_databases import server, url
from framework.state.state_stores import few_shards, options, zookeeper
from synod.framework.conversion import Mismatch


class Patch(BaseModel):
    id: int = 1
    name: str | MISSING = MISSING
    born: dt.date | MISSING | None = Field(MISSING, alias="birthday")


@dataclasses.dataclass
class PlainPatch:
    id: int = 1
    name: str | MISSING = MISSING


class Counted(BaseModel):
    count: int | MISSING = 5


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize(
    "value", [Patch(), Patch(birthday=None), Patch(name=MISSING), PlainPatch(), PlainPatch(2, "Ann")]
)
def test_a_missing_field_stays_missing(route, value):
    assert route([value], list[type(value)]) == [value]


@pytest.mark.parametrize("route", ROUTES)
def test_a_missing_field_does_not_become_another_default(route):
    with pytest.raises((Mismatch, synod.NotApplied)):
        route(Counted(count=MISSING), Counted)


@pytest.mark.parametrize("model", [Patch, PlainPatch])
async def test_a_stored_field_can_become_missing(options, model):
    app = synod.Service("club", fastapi.FastAPI(), **options)
    people = app.table("/people/{id}", model)

    @app.transaction
    async def rename(name):
        person = await people.get(1) or await people.add(model())
        person.name = name or MISSING

    async with app:
        for name in (None, "Ann", None):
            await rename(name)
            assert await people.get(1) == model(name=name or MISSING)
