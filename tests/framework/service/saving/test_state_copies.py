"""A write that changes a result of `state_of` as if that would save it fails, and saves nothing."""

import copy
from dataclasses import dataclass

import fastapi
import pytest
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
        async def write():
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


@pytest.mark.parametrize("use", ["hide", "label", "deep copy", "own state", "function"])
def test_a_copy_may_build_a_response_or_be_passed_on(atomic, use):
    async def handler():
        bob = await bank.app.state_of("/accounts/bob")
        if use == "hide":
            synod.state()["city"] = "Oslo"  # as in a repeated request, that is no change
            del bob["balance"]
        elif use == "label":
            synod.state()["city"], bob["city"] = "Rome", "***"
        elif use == "deep copy":
            copy.deepcopy(bob)["balance"] = 0
        else:
            bob["balance"] += 1
            synod.state().update(bob) if use == "own state" else await bank.store("bob", bob)

    bank = Bank(atomic)
    status, _, bob = bank.post(handler)
    assert (status, bob) == (200, STORED | {"balance": 100 + (use == "function")})
