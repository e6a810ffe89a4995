"""Shared by the tests of `synod state`: a shop, its export, and commands that are interrupted."""

import itertools

import pytest
from click.testing import CliRunner
from fastapi import FastAPI
from starlette.testclient import TestClient

import synod
from synod.framework.state.cell import _cell_rows
from synod.framework.state.location import Locator
from synod.framework.state.postgres import PostgresEdits, _postgres_tables
from synod.tools.cli._app import app

LINES = '{"key":"/items/a","state":{"z":1,"a":"苹果\u2028\\"\\\\"}}\n{"key":"/items/b","state":{"stock":2}}\n'


def shop(state=True, **options):
    api = FastAPI()

    @api.post("/items/{sku}")
    def change(sku: str):
        item = synod.state()
        item["stock"] = item.get("stock", 0) + 1
        return item

    return TestClient(synod.Service("shop", api, key="/items/{sku}", state=state, **options))


@pytest.fixture
def run(synod_cell):
    """A function that runs the command, checks its exit code, and returns its result."""

    def invoke(*words, stdin=None, code=0):
        result = CliRunner().invoke(app, ["state", *words], input=stdin, catch_exceptions=False)
        assert code in (None, result.exit_code), result.output
        return result

    return invoke


def exported(run, *words):
    return sorted(run("shop", "--export", *words).stdout.split("\n"))


def interrupt(monkeypatch, step):
    """Make a command fail after its change number `step`."""
    steps = itertools.count()

    def failing(method):
        async def call(*given, **named):
            await method(*given, **named)
            if next(steps) == step:
                raise synod.OutcomeUnknown("interrupted")

        return call

    for kind in (_cell_rows.CellRows, _postgres_tables.PostgresRows):
        for name in ("put", "clear"):
            monkeypatch.setattr(kind, name, failing(getattr(kind, name)))
    monkeypatch.setattr(PostgresEdits, "put", failing(PostgresEdits.put))
    monkeypatch.setattr(Locator, "record", failing(Locator.record))
