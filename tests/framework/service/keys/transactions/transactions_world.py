"""Shared by the tests of transactions: two instances whose handlers and functions run the code that a test passes."""

import asyncio
import contextlib
import itertools

import httpx2
from fastapi import BackgroundTasks, FastAPI, Request

import synod
from _waiting import wait_until
from client.client_systems import PATIENCE_S


def bump(n=1):
    synod.state()["n"] = synod.state().get("n", 0) + n
    return synod.state()["n"]


class Node:
    """One instance. A plan is an async function that takes the node on which it runs."""

    def __init__(self, plans, middleware=False, **options):
        api = FastAPI()
        options = {"state": True, "atomic": True, "session_timeout_ms": 20_000} | options
        app = self.app = synod.Service("bank", api, key="/k/{k}", **options)
        if middleware:
            api.middleware("http")(lambda request, call_next: call_next(request))

        @app.writes(key="/k/{k}", wait_s=PATIENCE_S)
        async def add(k: str, n: int = 1):
            return bump(n)

        @app.writes(key="/k/{k}", wait_s=PATIENCE_S)
        async def do(k: str, plan: int):
            return await plans[plan](self)

        @app.writes(key="/k/{k}", wait_s=0.05, run_s=0.05)
        async def hurry(k: str, plan: int):
            return await plans[plan](self)

        @app.writes(key="/k/{k}", busy="refuse")
        async def add_if_free(k: str):
            return bump()

        @api.post("/k/{k}/async/{plan}")
        @synod.writes(wait_s=PATIENCE_S)
        async def keyed(k: str, plan: int, request: Request):
            assert len(await request.body()) == int(request.headers["content-length"])
            return await plans[plan](self)

        @api.post("/k/{k}/def/{plan}")
        @synod.writes(wait_s=PATIENCE_S)
        def blocking(k: str, plan: int):
            return asyncio.run(plans[plan](self))

        @api.post("/k/{k}/background/{plan}")
        async def twice(k: str, plan: int, tasks: BackgroundTasks):
            await plans[plan](self)
            tasks.add_task(plans[plan], self)

        @api.post("/k/{k}/headers")
        async def headers(k: str, request: Request):
            return list(request.headers)

        @api.post("/k/{k}/replace")
        @synod.writes(busy="replace")
        async def replace(k: str):
            return synod.current_run().idempotency_key

        @api.post("/free/{plan}")
        async def keyless(plan: int):
            return await plans[plan](self)

        self.add, self.do, self.hurry, self.add_if_free = add, do, hurry, add_if_free


class World:
    def __init__(self, **options):
        self.plans = []
        self.nodes = [Node(self.plans, **options) for _ in range(2)]
        self.first = self.nodes[0]
        transport = httpx2.ASGITransport(self.first.app, raise_app_exceptions=False)
        self.http = httpx2.AsyncClient(transport=transport, base_url="http://test")

    def plan(self, function):
        self.plans.append(function)
        return self.plans.index(function)

    async def post(self, key, function, how="async", once=None, body=b""):
        path = f"/k/{key}/{how}" if key else "/free"
        headers = {"Idempotency-Key": once} if once else {}
        return await self.http.post(f"{path}/{self.plan(function)}", content=body, headers=headers)

    async def values(self, keys):
        return [(await self.first.app.state_of(f"/k/{key}")).get("n", 0) for key in keys]

    def key_at(self, node, prefix):
        """Return a key that one of the nodes owns."""
        instance = self.nodes[node].app._instance
        keys = (f"{prefix}{n}" for n in itertools.count())
        return next(key for key in keys if instance.ownership.directory.owner_of(f"/k/{key}").name == instance.name)

    @contextlib.asynccontextmanager
    async def holding(self, key):
        """Keep a key busy."""
        held, done = asyncio.Event(), asyncio.Event()

        async def hold(_):
            held.set()
            await done.wait()

        request = asyncio.create_task(self.post(key, hold))
        await held.wait()
        try:
            yield
        finally:
            done.set()
            await request

    @property
    def is_balanced(self):
        shards = [node.app._instance.ownership.shards for node in self.nodes]
        return all(2 * sum(shard.queue.is_open for shard in own) == len(own) for own in shards)


@contextlib.asynccontextmanager
async def running(**options):
    world = World(**options)
    async with contextlib.AsyncExitStack() as stack, world.http, asyncio.timeout(2 * PATIENCE_S):
        await asyncio.gather(*(stack.enter_async_context(node.app) for node in world.nodes))  # so no keys must move
        await wait_until(lambda: world.is_balanced, patience_s=2 * PATIENCE_S, every_s=0.02)
        yield world
