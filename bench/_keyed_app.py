"""One instance of the service that `bench.keys` loads: `python -m bench._keyed_app WAY SERVERS PORT`.

Each way excludes writes to one key as its documentation says, around the same application, which does nothing: a plain
ASGI function, or with `FASTAPI` in the environment a route of FastAPI.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, MutableMapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager
from typing import Any, Final

import uvicorn
import uvloop

import synod
from synod.service import KeyedRequests

SERVICE: Final = "bench"
TEMPLATE: Final = "/items/{sku}"
LOCK_S: Final = 10.0
"""How long a lock in Redis lives without its holder; synod's and kazoo's sessions have the same timeout."""

FASTAPI: Final = "SYNOD_BENCH_FASTAPI"

THREADS: Final = 40
"""For handlers that block, as many as Starlette has."""

Receive = Callable[[], Awaitable[MutableMapping[str, Any]]]
Send = Callable[[MutableMapping[str, Any]], Awaitable[None]]
Way = Callable[[str], AbstractAsyncContextManager[Any]]
"""Takes the addresses of the servers that exclude, and provides the application."""


async def answer(scope: MutableMapping[str, Any], receive: Receive, send: Send) -> None:
    """Read the body and answer: the smallest write."""
    assert scope["type"] == "http", "this application has no lifespan"
    while (await receive()).get("more_body"):
        pass
    await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"2")]})
    await send({"type": "http.response.body", "body": b"{}"})


def application() -> Callable[[MutableMapping[str, Any], Receive, Send], Awaitable[None]]:
    """Return the application that all ways run."""
    if FASTAPI not in os.environ:
        return answer
    from fastapi import FastAPI

    app = FastAPI()

    @app.post(TEMPLATE)
    async def write(sku: str) -> dict[str, str]:
        return {"sku": sku}

    return app


@contextlib.asynccontextmanager
async def bare(_servers: str) -> AsyncIterator[Any]:
    """No exclusion."""
    yield application()


@contextlib.asynccontextmanager
async def keyed_requests(servers: str) -> AsyncIterator[Any]:
    """A lock in the cell for each write."""
    async with synod.Cell(servers) as cell:
        yield KeyedRequests(application(), cell, key=lambda scope: scope["path"], namespace="bench")


@contextlib.asynccontextmanager
async def service(_servers: str) -> AsyncIterator[Any]:
    """Instances that own keys."""
    yield synod.Service(SERVICE, application(), key=TEMPLATE)


@contextlib.asynccontextmanager
async def redis_py(servers: str) -> AsyncIterator[Any]:
    """The lock of redis-py."""
    from redis.asyncio import Redis

    app = application()
    async with Redis.from_url(f"redis://{servers}") as redis:

        async def locked(scope: MutableMapping[str, Any], receive: Receive, send: Send) -> None:
            async with redis.lock(f"lock:{scope['path']}", timeout=LOCK_S):
                await app(scope, receive, send)

        yield locked


@contextlib.asynccontextmanager
async def kazoo(servers: str) -> AsyncIterator[Any]:
    """The lock of kazoo, which blocks: like a plain `def` handler, the work runs in a thread."""
    from kazoo.client import KazooClient

    app = application()
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(THREADS))
    client = KazooClient(servers, timeout=LOCK_S)
    await asyncio.to_thread(client.start)

    def work(path: str) -> None:
        with client.Lock(f"/locks{path}"):
            pass

    async def locked(scope: MutableMapping[str, Any], receive: Receive, send: Send) -> None:
        await asyncio.to_thread(work, scope["path"])
        await app(scope, receive, send)

    try:
        yield locked
    finally:
        await asyncio.to_thread(client.stop)


WAYS: Final[dict[str, Way]] = {
    "bare": bare,
    "Service": service,
    "KeyedRequests": keyed_requests,
    "redis-py": redis_py,
    "kazoo": kazoo,
}


async def main(way: str, servers: str, port: str) -> None:
    """Serve until the process is ended."""
    async with WAYS[way](servers) as app:
        await uvicorn.Server(uvicorn.Config(app, port=int(port), access_log=False, log_level="warning")).serve()


if __name__ == "__main__":
    uvloop.run(main(*sys.argv[1:]))
