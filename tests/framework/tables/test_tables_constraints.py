"""The constraints of a plain dataclass hold, and a record that already violates one stays usable and repairable."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

import contextlib
import dataclasses
from typing import Annotated, TypedDict

import fastapi
import pytest
from click.testing import CliRunner
from pydantic import AfterValidator, BeforeValidator, Field, NonNegativeInt, PositiveInt
from starlette.testclient import TestClient

import synod
from framework.state.state_databases import server, url
from framework.state.state_stores import few_shards, options
from framework.tables.library_world import in_both, in_cell
from synod.tools.cli.state._command import state


@dataclasses.dataclass
class Line:
    count: PositiveInt


class Limits(TypedDict):
    daily: PositiveInt


def no_spaces(text):
    if " " in text:
        raise ValueError("must have no space")
    return text


@dataclasses.dataclass
class Account:
    id: int
    balance: NonNegativeInt = 0
    email: Annotated[str, Field(max_length=20), AfterValidator(no_spaces)] = ""
    lines: list[Line] = dataclasses.field(default_factory=list)
    limits: Limits | None = None
    tags: Annotated[list[str], BeforeValidator(lambda text: text.split(","))] = dataclasses.field(default_factory=list)
    branch: PositiveInt = 0


@dataclasses.dataclass
class OldAccount:
    id: int
    balance: int
    lines: list[dict[str, int]]


@contextlib.asynccontextmanager
async def release(options, model=Account):
    app = synod.Service("bank", **options)
    accounts = app.table("/accounts/{id}", model)

    @app.transaction
    async def change(**fields):
        account = await accounts.get(1) or await accounts.add(model(id=1, **fields))
        for name, value in fields.items():
            setattr(account, name, value)

    async with app:
        yield accounts, change


@in_both
async def test_a_violation_is_not_saved(options):
    violations = [
        {"balance": -1},
        {"email": "a" * 21},
        {"email": "a b"},
        {"lines": [Line(1), Line(0)]},
        {"limits": {"daily": 0}},
    ]
    async with release(options) as (accounts, change):
        for expected in None, Account(1, tags=["a"]):
            for fields in violations:
                with pytest.raises(synod.UserError, match=f"cannot be saved as Account: {next(iter(fields))}"):
                    await change(**fields)
            assert await accounts.get(1) == expected
            await change(tags=["a"])
        with pytest.raises(synod.UserError, match="balance: Input should be greater"):
            await accounts.migrate(lambda data: data.update(balance=-1))


@in_both
async def test_an_old_violation_stays_usable_and_excuses_no_other(options):
    async with release(options, OldAccount) as (_, change):
        await change(balance=-20, lines=[{"count": 0}])
    async with release(options) as (accounts, change):
        await change(email="Ann", balance=-15, lines=[Line(1), Line(0)])
        assert await accounts.migrate(lambda data: data.update(email="ann")) == 1
        await accounts.migrate()
        for fields in {"email": "a b"}, {"lines": [Line(0), Line(0)]}:
            with pytest.raises(synod.UserError, match="cannot be saved"):
                await change(**fields)
        assert await accounts.get(1) == Account(1, -15, "ann", [Line(1), Line(0)])
        await change(balance=0)
        with pytest.raises(synod.UserError, match="balance"):
            await change(balance=-1)


@in_cell
def test_an_edit_adds_no_violation_but_an_import_restores_an_old_one(options, tmp_path):
    def command(*words, code=0):
        result = CliRunner().invoke(state, ["bank", *words], catch_exceptions=False)
        assert result.exit_code == code, result.output
        return result.stderr if code else result.stdout

    app, old = (synod.Service("bank", fastapi.FastAPI(), **options) for _ in range(2))
    accounts = app.table("/accounts/{id}", Account).blocking
    old.table("/accounts/{id}", OldAccount)
    with TestClient(old):
        command("/accounts/1", "--set", '{"balance": -20, "lines": []}')
    with TestClient(app):
        (export := tmp_path / "bank.jsonl").write_text(command("--export"))
        command("/accounts/1", "--set", '{"balance": -20, "email": "ann"}')
        assert accounts.get(1) == Account(1, -20, "ann")
        assert "balance: Input should be greater" in command("/accounts/2", "--set", '{"balance": -1}', code=2)
        accounts.migrate(lambda data: data.clear())
        command("--import", str(export))
        assert accounts.find() == [Account(1, -20)]


@in_cell
async def test_a_call_is_refused_for_its_own_constraints_but_not_for_those_of_a_record(options):
    app = synod.Service("bank", **{"state": True, "atomic": True} | options)

    @app.writes(key="/accounts/{name}")
    async def withdraw(name: str, amount: PositiveInt, account: Account) -> PositiveInt:
        return account.balance - amount

    async with app:
        with pytest.raises(synod.UserError, match=r"amount: .* The function was not called"):
            await withdraw("ann", -5, Account(1))
        assert await withdraw("ann", 5, Account(1, -20)) == -25
