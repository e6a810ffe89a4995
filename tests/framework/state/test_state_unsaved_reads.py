"""A read that is not awaited, or that would lack the calling write's own change, is refused."""

from dataclasses import dataclass

import fastapi
import pytest
from starlette.testclient import TestClient

import synod

pytestmark = pytest.mark.usefixtures("synod_cell")


@dataclass
class Item:
    stock: int = 0


class Shop:
    """A service whose routes run the steps that a test passes to `post`."""

    def __init__(self, *, atomic=True):
        api = fastapi.FastAPI()
        self.app = synod.Service("shop", api, key=["/items/{sku}", "/users/{name}"], state=True, atomic=atomic)
        self.items = self.app.view("/items/{sku}", Item, index=["stock"])
        self._handler = None

        @api.post("/items/{sku}")
        @api.post("/users/{name}")
        async def write():
            await self._handler()

        @self.app.writes(key="/items/{sku}")
        async def restock(sku: str, count: int = 1):
            synod.state(Item).stock += count
            if count < 0:
                raise ValueError(count)

        @self.app.writes(key="/users/{name}")
        async def visit(name: str):
            synod.state()["has_visited"] = True
            await self.items.count()

        self.restock, self.visit = restock, visit

    def post(self, path, handler):
        self._handler = handler
        with TestClient(self.app) as client:
            client.post(path).raise_for_status()

    async def states(self):
        return [key async for key, _ in self.app.states("/items/")]


READS = {
    "find": lambda shop: shop.items.find(),
    "count": lambda shop: shop.items.count(),
    "states": Shop.states,
}
each_read = pytest.mark.parametrize("read", READS.values(), ids=READS)


def refused():
    return pytest.raises(synod.UserError, match="would lack this write's change to the key '/items/a'")


@each_read
@pytest.mark.parametrize("change", ["function", "own model", "own dict", "own dict without atomic"])
def test_a_list_that_would_lack_a_change_is_refused(change, read):
    shop = Shop(atomic="without atomic" not in change)

    async def handler():
        if change == "function":
            await shop.restock("a")
        elif change == "own model":
            synod.state(Item).stock += 1
        else:
            synod.state()["stock"] = synod.state().get("stock", 0) + 1
        with refused():
            await read(shop)
        await synod.current_run().save()
        assert await read(shop)

    shop.post("/users/ann" if change == "function" else "/items/a", handler)


@pytest.mark.parametrize("atomic", [True, False])
def test_state_of_includes_the_change_of_the_own_key(atomic):
    shop = Shop(atomic=atomic)

    async def handler():
        synod.state(Item).stock = 5
        assert await shop.app.state_of("/items/a", Item) == Item(5)
        assert await shop.app.state_of("/items/a", hold=False) == {}

    shop.post("/items/a", handler)


def test_a_list_in_a_function_is_refused_for_the_change_of_its_caller():
    shop = Shop()

    async def handler():
        synod.state(Item).stock += 1
        with refused():
            await shop.visit("ann")

    shop.post("/items/a", handler)


@pytest.mark.parametrize("atomic", [True, False])
def test_a_read_that_lacks_nothing_is_allowed(atomic):
    shop = Shop(atomic=atomic)

    async def read_all():
        for read in READS.values():
            await read(shop)

    async def handler():
        synod.state(Item)
        await shop.visit("ann")  # not a key of the view
        with pytest.raises((ValueError, synod.service.CallFailed)):
            await shop.restock("b", -1)  # rolled back
        await read_all()
        synod.state(Item).stock += 1
        await shop.restock("b")
        if atomic:
            await shop.app.state_of("/items/a")  # includes the change
        await synod.current_run().save()
        synod.renew_state()
        shop.restock.send_after(3600, "c")
        await read_all()

    shop.post("/items/a", handler)


def test_the_truth_of_a_call_without_await_is_an_error_that_names_the_function():
    shop = Shop()
    calls = {
        "restock": shop.restock("a"),
        "Service.state_of": shop.app.state_of("/items/a"),
        "View.find": shop.items.find(),
        "View.count": shop.items.count(),
    }
    for name, call in calls.items():
        with pytest.raises(synod.UserError, match=rf"^{name}\(\) was tested for truth without being awaited"):
            bool(call)
