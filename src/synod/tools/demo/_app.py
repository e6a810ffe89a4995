"""The inventory ledger: a small but real HTTP service, built with the framework.

    PUT /items/{sku}   {"id": "r-1", "op": "restock" | "reserve", "quantity": 3}
    GET /items/{sku}

`make_app` turns it into a distributed service. `synod.Service` serializes the writes to each item across all instances, and the
ledger writes in a `synod.fenced` transaction. Everything else is an ordinary application.
"""

from __future__ import annotations

import contextlib
import json
import os
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Route

from synod.framework.service import Service
from synod.framework.shards import Run, current_run

from ._ledger import Ledger
from ._stream import parse_change

SERVICE: Final = "inventory"

Pause = Callable[[Run], Awaitable[None]]
"""Called before the store is used; simulates an instance that is paused at this point."""


def make_app(open_ledger: Callable[[], Ledger], instance: str, *, pause: Pause | None = None) -> Service:
    """Make the service.

    Args:
        open_ledger: opens the store when the instance starts.
        instance: the name of the instance, for the answers.
        pause: called in each write.
    """

    @contextlib.asynccontextmanager
    async def lifespan(_app: Starlette) -> AsyncIterator[dict[str, Ledger]]:
        ledger = open_ledger()
        yield {"ledger": ledger}
        ledger.close()

    async def read(request: Request) -> JSONResponse:
        sku = request.path_params["sku"]
        stock, version = request.state.ledger.read(sku)
        return JSONResponse({"sku": sku, "stock": stock, "version": version, "instance": instance})

    async def write(request: Request) -> JSONResponse:
        sku, run = request.path_params["sku"], current_run()
        try:
            change = json.loads(await request.body())
            id_ = str(change.get("id") or run.idempotency_key or uuid.uuid4())
            op, quantity = parse_change(change)
        except (ValueError, AttributeError) as broken:
            return JSONResponse({"error": f"invalid request: {broken}. Nothing was changed."}, status_code=400)
        if pause is not None:
            await pause(run)
        answer = request.state.ledger.apply(id_, sku, op, quantity)
        return JSONResponse({**answer, "instance": instance})

    async def process(_request: Request) -> JSONResponse:
        return JSONResponse({"instance": instance, "pid": os.getpid()})

    routes = [
        Route("/items/{sku:path}", read, methods=["GET"]),
        Route("/items/{sku:path}", write, methods=["PUT"]),
        Route("/process", process, methods=["GET"]),
    ]
    return Service(SERVICE, Starlette(routes=routes, lifespan=lifespan), key="/items/{sku:path}", fenced=True)
