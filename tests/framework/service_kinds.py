"""One shop in each kind of service, so that a test of requests runs against keyed state and against tables.

A service with only tables has its own path for a request. `WithTables` must therefore declare no key, no keyed function, no
view and no `atomic=True`. A test takes the class as `kind`, and keeps a dict for each item with the methods of its instance.
"""

import asyncio
from typing import Any

import pytest
from pydantic import BaseModel

import synod

_TEMPLATE = "/items/{sku}"

_SESSION_TIMEOUT_MS = 20_000
"""A busy machine must not cost a service its keys."""


class Shop:
    """What both kinds have in common. In a keyed service, `sku` must be that of the calling request or function."""

    has_tables = False
    is_atomic = False
    """Whether the functions that a write awaits join its commit."""

    async def bump(self, sku="a", count=1):
        """Add to the item's number `n`, and return the sum."""
        item = await self.item(sku)
        item["n"] = item.get("n", 0) + count
        return item["n"]

    def bump_blocking(self, sku="a", count=1):
        return asyncio.run(self.bump(sku, count))

    def declare_credit(self):
        """Declare and return a function that adds one to an item."""

        async def credit(sku: str):
            await self.bump(sku)

        return self.function(credit)

    async def values(self, skus):
        """Run the sent calls, and return the stored number of each item."""
        await self.service.run_calls()
        return [(await self.stored(sku)).get("n", 0) for sku in skus]


class WithKeys(Shop):
    """Each item is the state of a key."""

    def __init__(self, api, name="shop", template=_TEMPLATE, **options):
        self._template = template
        options = {"state": True, "atomic": self.is_atomic, "session_timeout_ms": _SESSION_TIMEOUT_MS} | options
        self.service = synod.Service(name, api, key=template, **options)

    def function(self, function):
        """Declare a function that changes the item `sku`, and that can be awaited or sent."""
        return self.service.writes(key=self._template)(function)

    async def item(self, sku="a"):
        """Return the dict whose changes the calling write saves."""
        return synod.state()

    async def read(self, sku="a"):
        """Return the dict that the calling request sees."""
        return synod.state()

    async def stored(self, sku="a"):
        """Return the committed dict, outside a request."""
        return await self.service.state_of(self._template.partition("{")[0] + sku)

    async def bump_in_stream(self, sku="a"):
        """Change an item in a response that may have begun. The end of the stream saves the change."""
        return await self.bump(sku)


class WithAtomicKeys(WithKeys):
    is_atomic = True


class Item(BaseModel):
    sku: str
    data: dict[str, Any] = {}


class WithTables(Shop):
    """Each item is a record of a table."""

    has_tables = is_atomic = True

    def __init__(self, api, name="shop", template=_TEMPLATE, **options):
        self.service = synod.Service(name, api, **{"session_timeout_ms": _SESSION_TIMEOUT_MS} | options)
        self.items = self.service.table(template.partition("{")[0] + "{sku}", Item)

        @self.service.transaction
        async def bump_in_stream(sku: str = "a"):
            """Once the response has begun, each call commits separately."""
            return await self.bump(sku)

        self.bump_in_stream = bump_in_stream

    def function(self, function):
        return self.service.transaction(function)

    async def item(self, sku="a"):
        return (await self.items.get(sku) or await self.items.add(Item(sku=sku))).data

    async def read(self, sku="a"):
        record = await self.items.get(sku)
        return {} if record is None else record.data

    stored = read


KEYS = pytest.param(WithKeys, id="keys")
ATOMIC = pytest.param(WithAtomicKeys, id="atomic")
TABLES = pytest.param(WithTables, id="tables")

both_kinds = pytest.mark.parametrize("kind", [KEYS, TABLES])
atomic_kinds = pytest.mark.parametrize("kind", [ATOMIC, TABLES])
all_kinds = pytest.mark.parametrize("kind", [KEYS, ATOMIC, TABLES])
