"""A service that locks a key for each request, checks the fencing token in SQLite, and registers itself in the cell.

Start `synod up`, and then as many instances as you like, each on a different port:

    SYNOD_CELL=127.0.0.1:2181,127.0.0.1:2182,127.0.0.1:2183 PORT=8000 uvicorn inventory:app --port 8000
    curl -X PUT http://127.0.0.1:8000/items/sku-17    # in another terminal; prints {"stock":1}

Before you deploy it, add the graceful shutdown of docs/guide/load-balancing.md.
"""

import contextlib
import os
import sqlite3
from collections.abc import AsyncIterator

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Mount, Route
from starlette.types import Receive, Scope, Send

import synod
from synod.service import KeyedRequests, LoadReports, Registration


def add_one(request: Request) -> JSONResponse:
    """Add one to the stock. The guard raises `StaleToken` if a later holder of the lock has written."""
    sku, token = request.path_params["sku"], request.state.fencing_token
    with contextlib.closing(sqlite3.connect("inventory.db")) as db, synod.SqliteGuard(db).transaction(sku, token):
        db.execute("CREATE TABLE IF NOT EXISTS items (sku PRIMARY KEY, stock)")
        db.execute("INSERT INTO items VALUES (?, 1) ON CONFLICT DO UPDATE SET stock = stock + 1", (sku,))
        (stock,) = db.execute("SELECT stock FROM items WHERE sku = ?", (sku,)).fetchone()
    return JSONResponse({"stock": stock})


items = Starlette(routes=[Route("/items/{sku}", add_one, methods=["PUT"])])
address = f"http://127.0.0.1:{os.environ['PORT']}"


@contextlib.asynccontextmanager
async def lifespan(service: Starlette) -> AsyncIterator[None]:
    """Connect at each start, so that tests can start the service repeatedly."""
    async with synod.connect() as cell, Registration(cell, "inventory", address):
        service.state.keyed = KeyedRequests(items, cell, key=lambda scope: scope["path"], namespace="inventory")
        yield


async def keyed(scope: Scope, receive: Receive, send: Send) -> None:
    """Pass a request to the middleware that the lifespan has created."""
    await service.state.keyed(scope, receive, send)


service = Starlette(routes=[Mount("/", keyed)], lifespan=lifespan)
app = LoadReports(service)  # reports this instance's load to callers that use the "weighted" policy
