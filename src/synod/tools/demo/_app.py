"""The inventory: a small but real HTTP service, built with the framework.

    PUT /items/{sku}   {"id": "r-1", "op": "restock" | "reserve", "quantity": 3}
    GET /items/{sku}

`make_app` turns it into a distributed service. `synod.Service` serializes the writes to each item across all instances, keeps
`synod.state()` in the cell, and applies a request with an `Idempotency-Key` only once. Everything else is an ordinary
application.
"""

import json
import os
from collections.abc import Awaitable, Callable
from typing import Final

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Route

from synod.framework.runs import Run, current_run
from synod.framework.service import Service
from synod.framework.state.saves import state

from ._ledger import NEW_ITEM, applied, next_row
from ._stream import parse_change

SERVICE: Final = "inventory"

type Pause = Callable[[Run], Awaitable[None]]
"""Called after the state is loaded and before it is saved; simulates an instance that is paused at this point."""


def make_app(instance: str, *, pause: Pause | None = None) -> Service:
    """Make the service.

    Args:
        instance: the name of the instance, for the responses.
        pause: called in each write.
    """

    async def read(request: Request) -> JSONResponse:
        sku = request.path_params["sku"]
        item = state().get(sku, NEW_ITEM)
        return JSONResponse({"sku": sku, "stock": item["stock"], "version": item["version"], "instance": instance})

    async def write(request: Request) -> JSONResponse:
        sku, run = request.path_params["sku"], current_run()
        try:
            change = json.loads(await request.body())
            id_ = str(change.get("id", ""))
            op, quantity = parse_change(change)
        except (ValueError, AttributeError) as broken:
            return JSONResponse({"error": f"invalid request: {broken}. Nothing was changed."}, status_code=400)
        if pause is not None:
            await pause(run)
        items = state()  # by sku, because skus that differ only in slashes, such as "a" and "a/", share a key
        item = items.get(sku, NEW_ITEM)
        row = next_row(item, id_, sku, op, quantity, token=run.token)
        items[sku] = applied(item, row)
        return JSONResponse({**row.result(), "instance": instance})

    async def process(_request: Request) -> JSONResponse:
        return JSONResponse({"instance": instance, "pid": os.getpid()})

    routes = [
        Route("/items/{sku:path}", read, methods=["GET"]),
        Route("/items/{sku:path}", write, methods=["PUT"]),
        Route("/process", process, methods=["GET"]),
    ]
    return Service(SERVICE, Starlette(routes=routes), key="/items/{sku:path}", state=True, fenced=True)
