"""Shared by the tests of stored calls: a service whose function `count` adds one to a key."""

import asyncio
import contextlib

from fastapi import FastAPI, HTTPException

from _waiting import wait_until
from framework.service_kinds import WithKeys
from framework.state.state_world import serving

LATER_S = 1000
"""A delay after which only the test itself delivers a call."""


class World:
    """`POST /k/KEY?to=OTHER` sends `count(OTHER)`, which also awaits `hooks[OTHER]()`."""

    def __init__(self, api=None, kind=WithKeys, **options):
        self.api = api or FastAPI()
        self.items = items = kind(self.api, "calls", template="/k/{k}", **options)
        self.app = items.service
        self.runs = []
        self.hooks = {}

        @items.function
        async def count(k: str, padding=""):
            self.runs.append(k)
            await items.bump(k)
            if k in self.hooks:
                await self.hooks[k]()

        def send(k: str, to: str, delay: float = LATER_S, times: int = 1, size: int = 0, status: int = 200):
            if size:
                asyncio.run(items.item(k))["padding"] = "x" * size
            for _ in range(times):
                count.send_after(delay, to, "x" * size)
            if status != 200:
                raise HTTPException(status)

        self.count = count
        if isinstance(self.api, FastAPI):
            self.api.post("/k/{k}")(send)

    @contextlib.asynccontextmanager
    async def running(self):
        async with serving(self.app, raise_app_exceptions=False) as client:
            self.outbox = self.app._instance.storage.outbox
            self.store = self.app._instance.storage.store.store
            yield client

    async def pending(self):
        return await self.outbox.calls.read(await self.outbox.calls.names())

    async def applied(self, k):
        return (await self.items.stored(k)).get("n", 0)

    async def wait_for(self, k, n=1):
        async def is_applied():
            return await self.applied(k) >= n

        await wait_until(is_applied, f"{n} calls of {k}", every_s=0.02)
