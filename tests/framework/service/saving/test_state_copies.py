"""A write that changes a result of `state_of` fails, and saves nothing. After the response, the state is read-only."""

import copy
import pathlib
from dataclasses import dataclass

import fastapi
import pytest
from pydantic import BaseModel
from starlette.testclient import TestClient

import synod

pytestmark = [pytest.mark.usefixtures("synod_cell"), pytest.mark.parametrize("atomic", [True, False])]

STORED = {"balance": 100, "city": "Oslo"}


@dataclass
class Account:
    balance: int = 0
    city: str | None = None


class Bank:
    def __init__(self, atomic):
        api = fastapi.FastAPI()
        self.app = synod.Service("bank", api, key="/accounts/{name}", state=True, atomic=atomic)

        @api.post("/accounts/{name}")
        async def write(background: fastapi.BackgroundTasks):
            self.background = background
            await self._handler()

        @self.app.writes(key="/accounts/{name}")
        async def store(name: str, account: dict):
            synod.state().update(account)

        self.store = store

    def post(self, handler):
        """Run a write of ann's key. Return its status, and the states of ann and bob."""
        self._handler = handler
        with TestClient(self.app) as client:
            for name in ("ann", "bob"):
                client.portal.call(self.store, name, STORED)
            status = client.post("/accounts/ann").status_code
            return status, *(client.portal.call(self.app.state_of, f"/accounts/{name}") for name in ("ann", "bob"))


@pytest.mark.parametrize("key", ["/accounts/ann", "/accounts/bob"])
@pytest.mark.parametrize("hold", [True, False])
def test_a_write_that_changes_only_a_copy_fails(atomic, key, hold):
    async def move():
        (await bank.app.state_of(key, Account, hold=hold)).city = "Rome"

    bank = Bank(atomic)
    assert bank.post(move) == (500, STORED, STORED)


def test_half_of_a_transfer_fails(atomic):
    async def transfer():
        synod.state()["balance"] -= 30
        (await bank.app.state_of("/accounts/bob"))["balance"] += 30

    bank = Bank(atomic)
    assert bank.post(transfer) == (500, STORED, STORED)


@pytest.mark.parametrize("what", ["an item", "a number"])
def test_half_of_a_transfer_fails_whatever_the_recipient_has(atomic, what):
    async def transfer():
        own, carl = synod.state(), await bank.app.state_of("/accounts/carl")
        if what == "an item":
            own["cards"] = []
            carl.setdefault("cards", []).append("ace")
        else:
            own["balance"] -= 30
            carl["balance"] = carl.get("balance", 0) + 30

    bank = Bank(atomic)
    assert bank.post(transfer) == (500, STORED, STORED)


@pytest.mark.parametrize("caller", ["handler", "function"])
def test_half_of_a_transfer_fails_beside_a_sent_call(atomic, caller):
    async def transfer(name: str):
        synod.state()["balance"] = 70
        (await bank.app.state_of("/accounts/bob"))["balance"] += 30
        bank.store.send("carl", {})

    async def call():
        with pytest.raises(synod.SynodError, match="changed the result of state_of"):
            await function("dora")
        assert await bank.app.state_of("/accounts/dora") == {}

    bank = Bank(atomic)
    function = bank.app.writes(key="/accounts/{name}")(transfer)
    if caller == "handler":
        assert bank.post(lambda: transfer("ann")) == (500, STORED, STORED)
    else:
        assert bank.post(call) == (200, STORED, STORED)


def test_a_copy_that_equals_the_own_state_by_chance_is_not_saved(atomic):
    async def reward():
        synod.state()["bonus"] = (await bank.app.state_of("/accounts/carl"))["bonus"] = 10

    bank = Bank(atomic)
    assert bank.post(reward) == (500, STORED, STORED)


@pytest.mark.parametrize("use", ["deep copy", "dict", "part", "model", "function"])
def test_a_change_that_is_saved_or_made_to_a_further_copy_succeeds(atomic, use):
    async def handler():
        bob = await bank.app.state_of("/accounts/bob")
        if use == "deep copy":
            copy.deepcopy(bob)["balance"] = 0
        elif use == "dict":
            bob["balance"] += 1
            synod.state().update(bob)
        elif use == "part":
            synod.state()["partner"] = bob
            bob["balance"] += 1
        elif use == "model":
            synod.set_state(account := await bank.app.state_of("/accounts/bob", Account))
            account.balance += 1
        else:
            await bank.store("bob", bob | {"balance": 101})

    bank, changed = Bank(atomic), STORED | {"balance": 101}
    ann = {"dict": changed, "model": changed, "part": STORED | {"partner": changed}}.get(use, STORED)
    assert bank.post(handler) == (200, ann, changed if use == "function" else STORED)


def test_reading_a_value_that_fills_a_cache_is_no_change(atomic):
    class Place(BaseModel):
        city: pathlib.Path

    async def handler():
        assert (await bank.app.state_of("/accounts/bob", Place)).city.name == "Oslo"

    bank = Bank(atomic)
    assert bank.post(handler) == (200, STORED, STORED)


@pytest.mark.parametrize("way", ["dict", "model", "earlier model", "set_state"])
def test_a_background_task_cannot_change_the_state(atomic, way):
    def later(account):
        assert synod.state()["balance"] == 70
        with pytest.raises(synod.UserError, match=r"cannot be changed here|after the response") as raised:  # noqa: PT012 -- one branch runs
            if way == "dict":
                synod.state()["balance"] = 0
            elif way == "set_state":
                synod.set_state(Account())
            else:
                (synod.state(Account) if way == "model" else account).balance = 0
        refusals.append(raised.value)

    async def handler():
        (account := synod.state(Account)).balance -= 30
        bank.background.add_task(later, account)

    bank, refusals = Bank(atomic), []
    assert (bank.post(handler), len(refusals)) == ((200, STORED | {"balance": 70}, STORED), 1)
