"""State by key, since 0.3.0: the spellings of keys, a lifetime, stored responses, an export and a backup."""

import json
import uuid
from dataclasses import dataclass, replace

from fastapi import FastAPI, Response

import synod
from stored.services import TTL_S_MAX, ServiceKind, forwarded, post, seen, serving

ORDER = "abababab-abab-abab-abab-abababababab"
PATHS = {
    "/items/caf%C3%A9": "/items/café",
    "/items/007": "/items/007",
    "/items/...": "/items/...",
    f"/orders/{'AB' * 16}": f"/orders/{ORDER}",
}
"""The key of each path."""
ARGUMENTS = {"plain": "/items/plain", "a/b": "/items/a%2Fb", "100%": "/items/100%"}
"""The key of each argument of a function."""
KEYS = sorted([*PATHS.values(), *ARGUMENTS.values(), "/items/large", "/shelves/05", "/shelves/5"])
NOTE = "\0 é\n"


@dataclass
class Item:
    count: int = 0


def count():
    state = synod.state()
    state.update(count=state.get("count", 0) + 1, note=NOTE)
    return state["count"]


def create(store):
    api = FastAPI()
    app = store.service(api, key=["/items/{sku}", "/orders/{order}"], atomic=False, fenced=True)

    @api.post("/items/{sku}", status_code=201)
    async def add(sku: str, response: Response, padding: int = 0):
        response.headers["Written-By"] = synod.__version__
        return [count(), "x" * padding]

    @api.post("/orders/{order}", status_code=201)
    async def pay(order: uuid.UUID, response: Response):
        return await add("", response)

    @app.writes(key="/items/{sku}")
    async def restock(sku: str):
        return count()

    @app.writes(key="/shelves/{number}")
    async def fill(number: int):
        return count()

    async def call_all():
        """An annotation does not spell a function's key."""
        return [await restock(sku) for sku in ARGUMENTS] + [await fill(number) for number in ("05", 5)]

    return app, call_all


def create_carts(store):
    api = FastAPI()

    @api.post("/carts/{name}")
    async def add(name: str):
        return count()

    return store.service(api, key="/carts/{name}", atomic=False, fenced=True, state_ttl_s=TTL_S_MAX)


def carts_of(store):
    return replace(store, name="carts")


LARGE = "/items/large?padding=5000"
"""Its response is too large to be stored."""


class StateByKey(ServiceKind):
    since = "0.3.0"

    async def write(self, sample):
        store = self.store(sample, "shop")
        app, call_all = create(store)
        async with serving(app) as http:
            for path in PATHS:
                assert seen(await post(http, path, "first")) == (201, [1, ""], False)
            assert (await post(http, LARGE, "first")).status_code == 201
            assert await call_all() == [1] * 5
        store.keep_export()
        if not store.url:
            sample.synod("backup", "shop.synod")
        async with serving(carts := create_carts(carts_of(store))):
            assert seen(await forwarded(carts, "/carts/ann")) == (200, 1, False)
        carts_of(store).keep_export()

    async def check(self, sample):
        store = self.store(sample, "shop")
        assert store.kept_export() == [{"key": key, "state": {"count": 1, "note": NOTE}} for key in KEYS]
        imported = store.check_export()
        if not store.url:
            query = "SELECT key, count FROM shelves ORDER BY key"
            rows = json.loads(store.command("--from=shop.synod", "--json", "--sql", query).stdout)["rows"]
            assert rows == [{"key": "/shelves/05", "count": 1}, {"key": "/shelves/5", "count": 1}]

        app, call_all = create(store)
        items = app.view("/items/{sku}", Item, index=["count"])
        async with serving(app) as http:
            page = await items.find(count=1)
            assert page.items == [(key, Item(1)) for key in KEYS if key.startswith("/items/")]
            await check_responses(http, sample.version)
            await check_writes(http, call_all)
            assert (await post(http, "/items/large")).json() == [2, ""]
        assert store.export() == [{"key": key, "state": {"count": 2, "note": NOTE}} for key in KEYS]

        app, call_all = create(imported)
        async with serving(app) as http:
            await check_writes(http, call_all)

        carts_of(store).check_export()
        async with serving(carts := create_carts(carts_of(store))) as http:
            assert seen(await forwarded(carts, "/carts/ann")) == (200, 1, True)
            assert (await post(http, "/carts/ann")).json() == 2


async def check_responses(http, version):
    """The records of 0.3.0 have no hash of the request alone, and do not say whether a request has finished."""
    for path in PATHS:
        retry = await post(http, path, "first")
        assert (*seen(retry), retry.headers["Written-By"]) == (201, [1, ""], True, version)

    withheld = await post(http, "/items/007", "first", user="bob")
    assert (withheld.status_code, withheld.json()["applied"]) == (422, "perhaps"), withheld.text
    reused = await post(http, "/items/007?padding=1", "first")
    assert (reused.status_code, reused.json()["applied"]) == (422, "perhaps" if version == "0.3.0" else "no")
    large = await post(http, LARGE, "first")
    assert (large.status_code, large.json()["applied"]) == (409, "perhaps" if version == "0.3.0" else "yes")


async def check_writes(http, call_all):
    for path in PATHS:
        assert seen(await post(http, path, "second")) == (201, [2, ""], False)
    assert await call_all() == [2] * 5


class CallersOfResponses(ServiceKind):
    """A stored response has a hash of the credentials in custom headers, and so has the record of a response that is too large."""

    since = "0.12.0"

    RANDOM_KEY = "5d0c1b0e-7a43-4c55-9f3a-2f6f3c1f8b21"
    """Nobody can guess it, so its sender may refresh a token."""

    @staticmethod
    async def post_as(http, path, idempotency_key, *, tenant="acme", token="old"):
        return await post(http, path, idempotency_key, headers={"X-Tenant": tenant, "X-Auth-Token": token})

    async def write(self, sample):
        app, _ = create(self.store(sample, "tenants"))
        async with serving(app) as http:
            for path, key in [("/items/a", "first"), ("/items/b", self.RANDOM_KEY), (LARGE, "first")]:
                assert (await self.post_as(http, path, key)).status_code == 201

    async def check(self, sample):
        app, _ = create(self.store(sample, "tenants"))
        async with serving(app) as http:
            for path, key, other in [
                ("/items/a", "first", {"tenant": "rival"}),
                ("/items/a", "first", {"token": "new"}),
                ("/items/b", self.RANDOM_KEY, {"tenant": "rival"}),
                (LARGE, "first", {"tenant": "rival"}),
            ]:
                withheld = await self.post_as(http, path, key, **other)
                assert (withheld.status_code, withheld.json()["applied"]) == (422, "perhaps"), withheld.text
            assert seen(await self.post_as(http, "/items/a", "first")) == (201, [1, ""], True)
            assert seen(await self.post_as(http, "/items/b", self.RANDOM_KEY, token="new")) == (201, [1, ""], True)
            large = await self.post_as(http, LARGE, "first")
            assert (large.status_code, large.json()["applied"]) == (409, "yes")
