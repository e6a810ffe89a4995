"""What a model would accept without a word: misspelled members, omitted fields, and numbers with too many digits."""

# ruff: noqa: F401, F811 -- imported fixtures

import contextlib
import json
from datetime import UTC, datetime
from decimal import Decimal
from typing import Literal

import pytest
from fastapi import FastAPI
from pydantic import BaseModel, Field, field_validator, model_validator
from starlette.testclient import TestClient

import synod
from framework.state import state_commands
from framework.state.admin.backups_world import hosts

pytestmark = pytest.mark.slow
live_or_not = pytest.mark.parametrize("is_live", [True, False], ids=["live", "stopped"])


class Address(BaseModel):
    kind: Literal["street"] = "street"
    postcode: str = ""


class Box(BaseModel, extra="allow"):
    kind: Literal["box"]


class Customer(BaseModel):
    id: int
    email: str = ""
    credit: Decimal = Decimal("0.00")
    joined: datetime = Field(default_factory=lambda: datetime.now(UTC))
    home: Address | None = None
    earlier: list[Address | Box] = []
    named: dict[str, Address] = {}
    notes: dict = {}

    @field_validator("email")
    @classmethod
    def lowercase(cls, email):
        return email.lower()


class Migrated(Customer):
    country: str


class Item(BaseModel):
    stock: int = 0


def state(*words, **named):
    return state_commands.run("state", "shop", *map(str, words), **named)


def stored():
    return json.loads(state("--export").stdout.splitlines()[0])["state"]


def set_to(record, **named):
    return state("/customers/1", "--set", json.dumps(record), **named).stderr


def imported(record, *words, **named):
    return state("--import", "-", *words, stdin=json.dumps({"key": "/customers/1", "state": record}), **named)


@contextlib.contextmanager
def started(*, is_live=True, model=Customer):
    app = synod.Service("shop", api := FastAPI(), key="/items/{sku}", state=True)
    api.post("/items/{sku}")(lambda sku: None)
    app.table("/customers/{id}", model)
    app.view("/items/{sku}", Item)
    with contextlib.ExitStack() as stack:
        stack.enter_context(TestClient(app))
        if not is_live:
            stack.close()
        yield


@live_or_not
def test_a_correction_cannot_introduce_a_member_and_an_import_warns_and_keeps_it(synod_cell, is_live):
    typo = {"postcod": "1"}
    typos = {"credti": "5", "home": typo, "earlier": [{}, typo], "named": {"work": typo}}
    listed = "credti (did you mean credit?), " + ", ".join(
        f"{name}.postcod (did you mean postcode?)" for name in ("earlier[]", "home", "named.work")
    )
    with started(is_live=is_live):
        assert not set_to({"id": 1, "earlier": [{"kind": "box", "number": 1}], "notes": {"any": {"thing": 1}}})
        before = stored()
        said = set_to(before | typos, code=2)
        assert f"Customer has no field {listed}." in said
        assert said.count("Nothing was changed") == 1
        assert stored() == before

        assert "also write the field" in imported(typos, "--overwrite", code=2).stderr
        assert stored() == before
        typo["postcode"] = "2"
        assert listed in imported(typos | {"credit": "0"}, "--overwrite").stderr
        assert not set_to(stored() | {"email": "a"})
        now = stored()
        assert [now["credti"], *(one["postcod"] for one in (now["home"], now["earlier"][1], now["named"]["work"]))] == [
            *"5111"
        ]
        for record, code in ('{"stok": 7}', 2), ('{"stok": 7, "stock": 1}', 0):
            assert "no field stok (did you mean stock?)" in state("/items/a", "--set", record, code=code).stderr


@live_or_not
def test_no_value_and_no_digit_is_lost_unseen(synod_cell, is_live):
    with started(is_live=is_live):
        set_to({"id": 1, "email": "", "credit": "5.10", "home": {"postcode": "2611"}})
        before = stored()
        said = set_to({"home": {}, "joined": "2026-01-01T00:00:00Z"}, code=2)
        assert 'leaves out home.postcode (was "2611"), credit (was "5.10").' in said
        assert stored() == before
        set_to(before | {"credit": "0"})
        imported({"id": 1}, "--overwrite")
        assert stored().get("home") != before["home"]
        long = '{"credit": 12345678901234567.89}'
        assert 'write "12345678901234567.89"' in state("/customers/2", "--set", long, code=2).stderr
        line = f'{{"key": "/customers/2", "state": {long}}}'
        assert 'write "12345678901234567.89"' in state("--import", "-", stdin=line, code=2).stderr
        assert "/customers/2" not in state("--export").stdout
        state("/customers/2", "--set", '{"credit": 1.50e3}')


def test_a_converted_value_is_reported_and_a_boolean_is_no_number(synod_cell):
    class Rated(Customer):
        scores: list[float] = []
        tags: set[str] = set()

    with started(model=Rated):
        assert not set_to({"scores": [1, 2.5], "tags": [*"fedcba"]}), "an equal value was not converted"
        before = stored()
        said = set_to(before | {"scores": [1, True]}, code=2)
        assert "scores[] is true, which would be saved as 1.0. Write a number. Nothing was changed." in said
        assert stored() == before
        assert 'email was saved as "a@b", not as "A@b"' in set_to(before | {"email": "A@b"})
        assert not imported(before | {"scores": [True]}, "--overwrite").stderr


def test_a_boolean_that_a_validator_replaces_is_reported_and_not_refused(synod_cell):
    class Derived(Customer):
        is_overdrawn: bool = False
        reminders: int = 0

        @field_validator("reminders", mode="before")
        @classmethod
        def expand(cls, reminders):
            return 3 if reminders is True else reminders

        @model_validator(mode="after")
        def derive(self):
            self.is_overdrawn = self.credit < 0
            return self

    with started(model=Derived):
        set_to({"credit": "-5"})
        assert "is_overdrawn was saved as false, not as true" in set_to(stored() | {"credit": "10"})
        assert "reminders was saved as 3, not as true" in set_to(stored() | {"reminders": True})


@pytest.mark.parametrize("record", [{"joined": "2026-01-01T00:00:00Z"}, {"email": "A@b", "credit": 5, "home": {}}])
def test_an_import_is_compared_as_it_would_be_stored(synod_cell, record):
    with started():
        imported(record)
        assert "1 unchanged" in imported(record).stdout
        for other in ({"email": "c"}, {"joined": "2020-01-01T00:00:00Z"}):
            assert "add --overwrite" in imported(record | other, code=2).stderr


@live_or_not
def test_a_restore_warns_of_old_members_and_names_the_way_past_a_new_field(hosts, tmp_path, is_live):
    restore = "/customers/1", "--restore", "--yes", "--from", tmp_path / "old.synod"
    with started(is_live=is_live):
        imported({"id": 1, "home": {"floor": 2}})
        state_commands.run("backup", str(tmp_path / "old.synod"))
        state("/customers/1", "--delete")
        assert "has no field home.floor" in state(*restore).stderr
        assert stored()["home"]["floor"] == 2
        state("/customers/1", "--delete")
    with started(is_live=is_live, model=Migrated):
        assert f"run `synod state shop --export --from {tmp_path / 'old.synod'}`" in state(*restore, code=2).stderr
