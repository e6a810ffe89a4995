"""Shared by the tests of stored calls: a service whose function `count` adds one to a key."""

import contextlib

from fastapi import FastAPI, HTTPException

import synod
from _waiting import wait_until
from framework.state.state_world import serving

LATER_S = 1000
"""A delay after which only the test itself delivers a call."""


class World:
    """`POST /k/KEY?to=OTHER` sends `count(OTHER)`, which also awaits `hooks[OTHER]()`."""

    def __init__(self, api=None, **options):
        self.api = api or FastAPI()
        options = {"state": True, "session_timeout_ms": 20_000} | options
        self.app = synod.Service("calls", self.api, key="/k/{k}", **options)
        self.runs = []
        self.hooks = {}

        @self.app.writes(key="/k/{k}")
        async def count(k: str, padding=""):
            self.runs.append(k)
            synod.state()["n"] = synod.state().get("n", 0) + 1
            if k in self.hooks:
                await self.hooks[k]()

        def send(k: str, to: str, delay: float = LATER_S, times: int = 1, size: int = 0, status: int = 200):
            if size:
                synod.state()["padding"] = "x" * size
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
            self.outbox = self.app._instance.stateful.outbox
            self.store = self.app._instance.stateful.store.store
            yield client

    async def pending(self):
        return await self.outbox.calls.read(await self.outbox.calls.names())

    async def applied(self, k):
        return (await self.app.state_of(f"/k/{k}")).get("n", 0)

    async def wait_for(self, k, n=1):
        async def is_applied():
            return await self.applied(k) >= n

        await wait_until(is_applied, f"{n} calls of {k}", every_s=0.02)
