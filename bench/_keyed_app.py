"""One instance of the application that `bench.keys` loads: `python -m bench._keyed_app WAY SERVERS PORT NAME`.

Each way excludes writes to one key as its documentation says, around the same route of FastAPI. A `Service` is served by the
command with which `synod run` starts its instances. The other ways get uvicorn with the same options and the same
setting of the garbage collector, and nothing of synod's.

`synod run` makes the garbage collector run less often, which speeds up any FastAPI application. With the same setting in all ways,
the ratios show only the cost of the exclusion. No way has an access log.
"""

import asyncio
import contextlib
import gc
import os
import socket
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, MutableMapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager
from typing import Any, Final

import uvicorn
import uvloop

SERVICE: Final = "bench"
TEMPLATE: Final = "/items/{sku}"
LOCK_S: Final = 10.0
"""How long a lock in Redis lives without its holder; synod's and kazoo's sessions have the same timeout."""
RETRY_S: Final = 0.01
"""Between two attempts to take a lock in Redis. With the default of 0.1 s, the callers of a busy key would mostly sleep."""

PLAIN: Final = "SYNOD_BENCH_PLAIN"
"""An environment variable that replaces FastAPI by a plain ASGI function."""
TLS: Final = "SYNOD_BENCH_TLS"
"""An environment variable that makes instances on loopback encrypt their traffic, as those on several machines do."""
YOUNG_OBJECTS: Final = "SYNOD_BENCH_YOUNG_OBJECTS"
"""An environment variable with the garbage collector's first threshold, for the ways that `synod run` does not serve."""

THREADS: Final = 40
"""For handlers that block, as many as Starlette has."""
KEPT_S: Final = 100
"""How long an idle connection stays open, as with `synod run`."""

type Receive = Callable[[], Awaitable[MutableMapping[str, Any]]]
type Send = Callable[[MutableMapping[str, Any]], Awaitable[None]]
type Way = Callable[[str], AbstractAsyncContextManager[Any]]
"""Takes the addresses of the servers that exclude, and provides the application."""


async def answer(scope: MutableMapping[str, Any], receive: Receive, send: Send) -> None:
    """Read the body, yield to the event loop, and respond: the smallest write."""
    assert scope["type"] == "http", "this application has no lifespan"
    while (await receive()).get("more_body"):
        pass
    await asyncio.sleep(0)
    await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"2")]})
    await send({"type": "http.response.body", "body": b"{}"})


def application() -> Callable[[MutableMapping[str, Any], Receive, Send], Awaitable[None]]:
    """Return the application that all ways run."""
    if PLAIN in os.environ:
        return answer
    from fastapi import FastAPI

    app = FastAPI()

    @app.post(TEMPLATE)
    async def write(sku: str, change: dict[str, int]) -> dict[str, int]:
        await asyncio.sleep(0)  # as any handler that does I/O; otherwise no write would ever wait for its key
        return {sku: change["count"]}

    return app


@contextlib.asynccontextmanager
async def bare(_servers: str) -> AsyncIterator[Any]:
    """No exclusion."""
    yield application()


@contextlib.asynccontextmanager
async def keyed_requests(servers: str) -> AsyncIterator[Any]:
    """A lock in the cell for each write."""
    from synod import Cell
    from synod.service import KeyedRequests

    async with Cell(servers) as cell:
        yield KeyedRequests(application(), cell, key=lambda scope: scope["path"], namespace="locks")


@contextlib.asynccontextmanager
async def redis_py(servers: str) -> AsyncIterator[Any]:
    """The lock of redis-py."""
    from redis.asyncio import Redis

    app = application()
    async with Redis.from_url(f"redis://{servers}") as redis:

        async def locked(scope: MutableMapping[str, Any], receive: Receive, send: Send) -> None:
            async with redis.lock(f"lock:{scope['path']}", timeout=LOCK_S, sleep=RETRY_S):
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


WAYS: Final[dict[str, Way]] = {way.__name__: way for way in (bare, keyed_requests, redis_py, kazoo)}


async def serve(way: str, servers: str, listening: socket.socket) -> None:
    """Serve with uvicorn alone."""
    gc.set_threshold(int(os.environ[YOUNG_OBJECTS]))
    async with WAYS[way](servers) as app:
        config = uvicorn.Config(app, log_config=None, access_log=False, lifespan="off", timeout_keep_alive=KEPT_S)
        await uvicorn.Server(config).serve([listening])


def serve_service(name: str, cell: str, listening: socket.socket) -> None:
    """Serve as an instance of `synod run`."""
    from synod.framework.http.serving import _internal_port
    from synod.tools.cli._instance import instance

    if TLS in os.environ:
        assert _internal_port.needs_tls, "the function that this replaces must exist"
        _internal_port.needs_tls = lambda *_: True
    os.environ["SYNOD_CELL"] = cell
    instance(["bench._keyed_app:application", "--name", name, "--key", TEMPLATE, "--fd", str(listening.detach())])


def main(way: str, servers: str, port: str, name: str) -> None:
    """Serve until the process is ended."""
    listening = socket.create_server(("127.0.0.1", int(port)))
    if way == "service":
        serve_service(name, servers, listening)
    else:
        uvloop.run(serve(way, servers, listening))


if __name__ == "__main__":
    main(*sys.argv[1:])
