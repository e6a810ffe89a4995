"""The application of `bench.outage`, its callers, and the audit of their writes."""

import asyncio
import contextlib
import json
import random
import re
import time
from collections import Counter
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from ._join_load import PORT, exchange

APP: Final = """
import asyncio, socket
import synod
from starlette.applications import Starlette
from starlette.responses import JSONResponse, PlainTextResponse
from starlette.routing import Route

HOST = socket.gethostname()

async def item(request):
    if request.method == "GET":
        return JSONResponse(synod.state().get("writes", []))
    number = int(request.query_params["number"])
    await asyncio.sleep(0.005)
    synod.state().setdefault("writes", []).append(number)
    if "to" in request.query_params:
        await credit(request.query_params["to"], number)
    return PlainTextResponse(HOST)

async def count(request):
    state = synod.state()
    state["count"] = state.get("count", 0) + 1
    return PlainTextResponse(HOST)

routes = [Route("/items/{sku}", item, methods=["GET", "POST"]), Route("/items/{sku}/count", count, methods=["POST"])]
app = synod.Service("shop", Starlette(routes=routes), key="/items/{sku}", state=True, %s)

@app.writes(key="/items/{sku}")
async def credit(sku: str, number: int) -> None:
    synod.state().setdefault("writes", []).append(number)
"""

TABLES_APP: Final = """
import asyncio, socket
from dataclasses import dataclass, field
import synod
from starlette.applications import Starlette
from starlette.responses import JSONResponse, PlainTextResponse
from starlette.routing import Route

@dataclass
class Item:
    sku: str
    writes: list[int] = field(default_factory=list)
    count: int = 0

async def load(sku):
    return await items.get(sku) or await items.add(Item(sku))

async def item(request):
    if request.method == "GET":
        return JSONResponse((await items.get(request.path_params["sku"])).writes)
    number, first = int(request.query_params["number"]), await load(request.path_params["sku"])
    await asyncio.sleep(0.005)
    first.writes.append(number)
    if "to" in request.query_params:
        (await load(request.query_params["to"])).writes.append(number)
    return PlainTextResponse("")

async def count(request):
    (await load(request.path_params["sku"])).count += 1
    return PlainTextResponse(socket.gethostname())

routes = [Route("/items/{sku}", item, methods=["GET", "POST"]), Route("/items/{sku}/count", count, methods=["POST"])]
app = synod.Service("shop", Starlette(routes=routes), %s)
items = app.table("/items/{sku}", Item)
"""

KEYS: Final = range(60)
"""Transfers use the upper half. A write of one key therefore never waits behind a transfer."""

RATE: Final = 50
"""Requests per second."""

RESPONSE_S: Final = 20.0
"""Time after which a request counts as failed."""


@dataclass
class Write:
    """A write of one key, or a transfer between two keys. `status` is 0 without a response."""

    keys: Sequence[int]
    has_idempotency_key: bool
    began: float = 0.0
    ended: float = 0.0
    status: int = 0


class SteadyCallers:
    """Start writes at a fixed rate, whatever happens to earlier writes, and never retry."""

    def __init__(self, addresses: Sequence[str]) -> None:
        self.writes: list[Write] = []
        self.lag_s = 0.0
        """The longest time by which this process has started a write too late."""
        self._addresses = addresses

    @contextlib.asynccontextmanager
    async def calling(self) -> AsyncIterator[None]:
        """Write during the block. At its end, wait for the responses."""
        async with asyncio.TaskGroup() as group:
            starter = group.create_task(self._start_writes(group))
            yield
            starter.cancel()

    async def _start_writes(self, group: asyncio.TaskGroup) -> None:
        half = len(KEYS) // 2
        while True:
            number = len(self.writes)
            keys = random.sample(KEYS[half:], 2) if number % 5 == 0 else [random.choice(KEYS[:half])]
            self.writes.append(Write(keys, has_idempotency_key=number % 2 == 0))
            group.create_task(self._send(number))
            due = time.monotonic() + 1 / RATE
            await asyncio.sleep(1 / RATE)
            self.lag_s = max(self.lag_s, time.monotonic() - due)

    async def _send(self, number: int) -> None:
        write, address = self.writes[number], random.choice(self._addresses)
        path = f"/items/{write.keys[0]}?number={number}" + "".join(f"&to={key}" for key in write.keys[1:])
        headers = [f"Idempotency-Key: write-{number}"] if write.has_idempotency_key else []
        write.began = time.monotonic()
        with contextlib.suppress(OSError, EOFError):
            write.status, _ = await exchange(address, "POST", path, *headers, limit_s=RESPONSE_S)
        write.ended = time.monotonic()

    async def stored(self) -> dict[int, list[int]]:
        """Return the numbers of the writes that each key has applied."""
        stored = {}
        for key in KEYS:
            status, body = await exchange(self._addresses[0], "GET", f"/items/{key}", limit_s=RESPONSE_S)
            assert status == 200, f"the read of key {key} got {status} {body!r}"
            stored[key] = json.loads(body)
        return stored


def audit(writes: Sequence[Write], stored: Mapping[int, Sequence[int]]) -> None:
    """Check that an acknowledged write has changed each of its keys once, and any other write at most once."""
    counts = {key: Counter(numbers) for key, numbers in stored.items()}
    for number, write in enumerate(writes):
        for key in write.keys:
            count = counts[key][number]
            assert count == 1 or (count == 0 and write.status != 200), f"key {key} has applied {write} {count} times"


async def owners(address: str) -> dict[int, str]:
    """Write to each key, and return the machine that ran the write. Keys whose write has failed are left out."""
    found = {}
    for key in KEYS:
        with contextlib.suppress(OSError, EOFError):
            status, body = await exchange(address, "POST", f"/items/{key}/count")
            if status == 200:
                found[key] = body.decode()
    return found


async def write_until(deadline: float, address: str, key: int) -> int:
    """Write to a key without a pause, on one connection. Return the number of writes, which must all succeed."""
    request = f"POST /items/{key}/count HTTP/1.1\r\nHost: shop\r\nContent-Length: 0\r\n\r\n".encode()
    reader, writer = await asyncio.open_connection(address, PORT)
    count = 0
    with contextlib.closing(writer):
        while not count or time.monotonic() < deadline:
            writer.write(request)
            head = (await reader.readuntil(b"\r\n\r\n")).lower()
            length = re.search(rb"content-length: (\d+)", head)
            body = await reader.readexactly(int(length[1]) if length else 0)
            assert head.split()[1] == b"200", f"a write has failed: {head!r} {body!r}"
            count += 1
    return count
