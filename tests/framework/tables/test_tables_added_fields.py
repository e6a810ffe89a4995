"""Records that only lack a field with a default are checked, migrated and imported without the general conversion."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

import datetime as dt

import fastapi
import pytest
from pydantic import BaseModel, Field

import synod
from framework.state.state_databases import server, url
from framework.state.state_stores import few_shards, options
from framework.tables.library_world import in_cell
from synod.framework.conversion import _load
from synod.framework.service._internal import models_of
from synod.framework.state.models import decode, encode
from synod.framework.tables import edited_record

STORED = {"id": 1, "joined": "2026-01-02T03:04:05+00:00"}


class Old(BaseModel):
    id: int
    joined: dt.datetime


class New(Old):
    credits: int = 0
    tags: list[str] = Field(default_factory=list)


def release(model, template="/users/{id}", **options):
    app = synod.Service("club", fastapi.FastAPI(), **options)
    return app, app.table(template, model)


@pytest.fixture
def conversions(monkeypatch):
    """The classes that the general conversion loads. It costs several times as much as pydantic's own."""
    kinds, load_as = [], _load.load_as
    monkeypatch.setattr(_load, "load_as", lambda form, kind, place: kinds.append(kind) or load_as(form, kind, place))
    return kinds


def test_a_check_and_an_edit_convert_nothing(conversions):
    app, users = release(New)
    [model], state = models_of(app), encode("/users/1", STORED)
    assert [check("/users/1", state) for check in (model.check, model.renamed, model.changed)] == [None] * 3
    assert decode(edited_record(users._schema, "/users/1", STORED)) == {**STORED, "credits": 0, "tags": []}
    assert New not in conversions


@in_cell
@pytest.mark.parametrize(("change", "credits"), [(None, 0), (lambda data: data.update(credits=5), 5)])
async def test_a_migration_converts_nothing(options, conversions, change, credits):  # noqa: A002 -- the field's name
    (old, before), (new, users) = release(Old, **options), release(New, **options)

    @old.transaction
    async def add():
        await before.add(Old(**STORED))

    async with old.connect():
        await add()
    async with new.connect():
        assert [await users.migrate(change), await users.migrate(change)] == [1, 0]
        assert await new.state_of("/users/1") == {**STORED, "credits": credits, "tags": []}
    assert New not in conversions


def test_an_edit_does_not_store_an_invalid_default():
    class Strict(Old):
        credits: int = Field(default=0, gt=0)

    assert decode(edited_record(release(Strict)[1]._schema, "/users/1", STORED)) == STORED
