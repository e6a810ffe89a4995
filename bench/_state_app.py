"""The counter that `bench.state` loads, once for each store: `python -m bench._state_app APP NAME PORT CELL STORE`.

`POST /items/KEY/add` adds one to the key's counter, and responds with the new value once the store has acknowledged it.
Every handler is a coroutine, so that none pays for a thread.
"""

import asyncio
import json
import os
import pkgutil
import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any, Final, NamedTuple

import uvicorn
import uvloop
from fastapi import FastAPI
from fastapi.responses import JSONResponse

import synod

RESPONSE_KEPT_S: Final = "SYNOD_BENCH_RESPONSE_KEPT_S"
"""An environment variable that shortens the lifetime of stored responses, so that a short run includes their deletion."""

PADDING_BYTES: Final = "SYNOD_BENCH_PADDING_BYTES"
"""An environment variable that makes each state larger."""

SERVICE_MS: Final = "SYNOD_BENCH_SERVICE_MS"
"""An environment variable with the duration of a request to `slow`."""

POOL_SIZE: Final = 10
"""As many connections as state on PostgreSQL uses."""

_UPSERT: Final = (
    "INSERT INTO {} AS t VALUES ($1, 1) ON CONFLICT (sku) DO UPDATE SET count = t.count + 1 RETURNING count"
)

type Add = Callable[[str], Awaitable[int]]


class Setup(NamedTuple):
    """The name of an application, which separates its data from that of the others, and the addresses of its servers."""

    name: str
    cell: str
    store: str

    @property
    def postgres_url(self) -> str:
        return f"postgresql://postgres@{self.store}/postgres"


def counter_api(add: Add) -> FastAPI:
    api = FastAPI()

    @api.post("/items/{sku}/add")
    async def write(sku: str) -> JSONResponse:
        return JSONResponse({"count": await add(sku)})

    return api


def _service(setup: Setup, add: Add, **options: Any) -> synod.Service:  # noqa: ANN401 -- any option of Service
    return synod.Service(setup.name, counter_api(add), key="/items/{sku}", cell=setup.cell, **options)


async def in_dict(setup: Setup) -> object:
    counts: Counter[str] = Counter()

    async def add(sku: str) -> int:
        counts[sku] += 1
        return counts[sku]

    return _service(setup, add)


async def state(setup: Setup, **options: bool) -> object:
    """`synod.state()`: on PostgreSQL if there is a store, otherwise in the cell."""
    padding = "x" * int(os.environ.get(PADDING_BYTES, "0"))
    if RESPONSE_KEPT_S in os.environ:
        from synod.framework.state.commit import _store

        assert _store.RESPONSE_KEPT_S, "the constant that this replaces must exist"
        _store.RESPONSE_KEPT_S = float(os.environ[RESPONSE_KEPT_S])

    async def add(_sku: str) -> int:
        item = synod.state()
        item["count"] = item.get("count", 0) + 1
        if padding:
            item["padding"] = padding
        return item["count"]

    return _service(setup, add, state=setup.postgres_url if setup.store else True, fenced=True, **options)


async def pipelined(setup: Setup) -> object:
    return await state(setup, pipelined=True)


async def slow(_setup: Setup) -> object:
    """A server that handles two requests at a time. It sleeps, so that several such servers do not compete for the CPU."""
    counts: Counter[str] = Counter()
    workers, seconds = asyncio.Semaphore(2), int(os.environ[SERVICE_MS]) / 1_000

    async def add(sku: str) -> int:
        async with workers:
            await asyncio.sleep(seconds)
        counts[sku] += 1
        return counts[sku]

    return counter_api(add)


async def postgres_pool(setup: Setup) -> Any:  # noqa: ANN401 -- asyncpg has no annotations
    import asyncpg

    async def no_reset(_connection: object) -> None:
        """Save the round trip with which asyncpg resets a connection after each use."""

    return await asyncpg.create_pool(setup.postgres_url, min_size=POOL_SIZE, max_size=POOL_SIZE, reset=no_reset)


async def _pool_with_table(setup: Setup) -> Any:  # noqa: ANN401 -- asyncpg has no annotations
    pool = await postgres_pool(setup)
    await pool.execute(f"CREATE TABLE {setup.name} (sku TEXT PRIMARY KEY, count INT)")
    return pool


async def upsert(setup: Setup) -> object:
    """One statement, which is atomic by itself. With a cell, it runs in a `Service` all the same."""
    pool, statement = await _pool_with_table(setup), _UPSERT.format(setup.name)

    async def add(sku: str) -> int:
        return await pool.fetchval(statement, sku)

    return _service(setup, add) if setup.cell else counter_api(add)


async def fenced(setup: Setup) -> object:
    pool, statement = await _pool_with_table(setup), _UPSERT.format(setup.name)

    async def add(sku: str) -> int:
        async with pool.acquire() as connection, synod.fenced(connection) as write:
            if not write.is_repeat:
                write.answer = await connection.fetchval(statement, sku)
        return write.answer

    return _service(setup, add, fenced=True)


async def redis(setup: Setup) -> object:
    """`INCR`; or with a cell, `GET` and `SET` of a JSON object in a `Service`, which works for any change."""
    from redis.asyncio import Redis

    client = Redis.from_url(f"redis://{setup.store}")

    async def increment(sku: str) -> int:
        return await client.incr(f"{setup.name}:{sku}")

    async def get_and_set(sku: str) -> int:
        item = json.loads(await client.get(f"{setup.name}:{sku}") or "{}")
        item["count"] = item.get("count", 0) + 1
        await client.set(f"{setup.name}:{sku}", json.dumps(item))
        return item["count"]

    return _service(setup, get_and_set) if setup.cell else counter_api(increment)


async def pysyncobj(setup: Setup) -> object:
    """One of three Raft nodes, whose name is the path of its journal. Its own address is the first."""
    from pysyncobj import SyncObj, SyncObjConf, replicated

    own, *others = setup.store.split(",")

    class Counters(SyncObj):
        def __init__(self) -> None:
            # With the default periods of 100 and 50 ms, the callers would mostly wait for a timer.
            periods = {"appendEntriesPeriod": 0.01, "autoTickPeriod": 0.005}
            files = {"journalFile": f"{setup.name}.journal", "fullDumpFile": f"{setup.name}.dump"}
            super().__init__(own, others, SyncObjConf(bindAddress=own, connectionRetryTime=0.5, **periods, **files))
            self.counts: Counter[str] = Counter()

        @replicated
        def add(self, sku: str) -> int:
            self.counts[sku] += 1
            return self.counts[sku]

    counters, loop = Counters(), asyncio.get_running_loop()

    async def add(sku: str) -> int:
        done: asyncio.Future[tuple[int, int]] = loop.create_future()
        counters.add(sku, callback=lambda *result: loop.call_soon_threadsafe(done.set_result, result))
        count, error = await done
        if error:
            raise RuntimeError(f"PySyncObj failed with reason {error}")
        return count

    return counter_api(add)


async def restate(_setup: Setup) -> object:
    """A virtual object. Callers send their requests to Restate's server, which calls this application."""
    from restate import VirtualObject, app

    items = VirtualObject("items")

    @items.handler()
    async def add(context: Any) -> dict:  # noqa: ANN401 -- Restate is optional
        count = (await context.get("count") or 0) + 1
        context.set("count", count)
        return {"count": count}

    return app([items], protocol="request_response")


APPS: Final = {
    app.__name__: app for app in (in_dict, state, pipelined, slow, upsert, fenced, redis, pysyncobj, restate)
}


async def main(app: str, name: str, port: str, cell: str, store: str) -> None:
    """Serve until the process is ended."""
    made = await (APPS.get(app) or pkgutil.resolve_name(app))(Setup(name, cell, store))
    config = uvicorn.Config(made, host="127.0.0.1", port=int(port), access_log=False, log_level="warning")
    await uvicorn.Server(config).serve()


if __name__ == "__main__":
    uvloop.run(main(*sys.argv[1:]))
