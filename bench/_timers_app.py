"""The applications that `bench.timers` loads. `_state_app` serves them.

    POST /items/KEY/add      adds one to the key's counter
    POST /items/KEY/timer    also stores a call that is due in a day
    POST /items/KEY/send     also sends a call now
    GET  /runs               how often the called function has run

The call from key N adds one to the counter of key N + `KEYS`.
"""

import time
from datetime import timedelta
from typing import Any, Final

from fastapi import FastAPI
from fastapi.responses import JSONResponse, StreamingResponse

import synod
from synod.client._internal import advance_wall

from ._state_app import Setup

KEYS: Final = 1_000
DAY_S: Final = 86_400
PROBE_S: Final = 1.0


def _target_of(sku: str) -> str:
    return str(int(sku) + KEYS)


def _increment() -> dict[str, int]:
    item = synod.state()
    item["count"] = item.get("count", 0) + 1
    return {"count": item["count"]}


async def service(setup: Setup) -> object:
    api = FastAPI()
    app = synod.Service(setup.name, api, key="/items/{sku}", cell=setup.cell, state=True, atomic=False, fenced=True)
    runs = 0

    @app.writes(key="/items/{sku}")
    async def receive(sku: str) -> None:  # noqa: ARG001 -- names the key
        nonlocal runs
        _increment()
        runs += 1

    @api.post("/items/{sku}/add")
    async def add(sku: str) -> JSONResponse:  # noqa: ARG001 -- all routes parse it
        return JSONResponse(_increment())

    @api.post("/items/{sku}/timer")
    async def timer(sku: str) -> JSONResponse:
        receive.send_after(DAY_S, _target_of(sku))
        return JSONResponse(_increment())

    @api.post("/items/{sku}/send")
    async def send(sku: str) -> JSONResponse:
        receive.send(_target_of(sku))
        return JSONResponse(_increment())

    @api.get("/runs")
    async def count_runs() -> int:
        return runs

    @api.post("/items/{sku}/fill")
    async def fill(first: int, end: int) -> None:
        for number in range(first, end):
            receive.send_after(DAY_S, str(number % KEYS))

    @api.post("/items/{sku}/skip-day")
    async def skip_day() -> None:
        advance_wall(1_000 * DAY_S)

    _add_probes(api, app)
    return app


def _add_probes(api: FastAPI, app: synod.Service) -> None:
    """Add the routes that measure the delays of timers and watchers."""
    late_s: list[float] = []

    @app.writes(key="/items/{sku}")
    async def record(sku: str, due: float) -> None:  # noqa: ARG001 -- names the key
        late_s.append(time.time() - due)

    @api.post("/items/{sku}/probe")
    async def probe(sku: str) -> None:
        record.send_after(PROBE_S, sku, time.time() + PROBE_S)

    @api.get("/lateness")
    async def lateness() -> list[float]:
        return late_s

    @api.get("/items/{sku}/live")
    async def live(sku: str) -> StreamingResponse:
        events = (f"data: {item.get('count', 0)}\n\n" async for item in app.watch(f"/items/{sku}"))
        return StreamingResponse(events, media_type="text/event-stream")


async def restate(_setup: Setup) -> object:
    """A virtual object with the same three writes."""
    from restate import VirtualObject, app

    items = VirtualObject("items")
    runs = 0

    async def increment(context: Any) -> dict:  # noqa: ANN401 -- Restate is optional
        count = (await context.get("count") or 0) + 1
        context.set("count", count)
        return {"count": count}

    @items.handler()
    async def receive(context: Any) -> None:  # noqa: ANN401
        nonlocal runs
        await increment(context)
        runs += 1

    @items.handler()
    async def add(context: Any) -> dict:  # noqa: ANN401
        return await increment(context)

    @items.handler()
    async def timer(context: Any) -> dict:  # noqa: ANN401
        context.object_send(receive, _target_of(context.key()), None, send_delay=timedelta(seconds=DAY_S))
        return await increment(context)

    @items.handler()
    async def send(context: Any) -> dict:  # noqa: ANN401
        context.object_send(receive, _target_of(context.key()), None)
        return await increment(context)

    endpoint = app([items], protocol="request_response")

    async def with_runs(scope: dict, *channel: Any) -> None:  # noqa: ANN401 -- ASGI
        await (JSONResponse(runs) if scope.get("path") == "/runs" else endpoint)(scope, *channel)

    return with_runs
