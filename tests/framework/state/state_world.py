"""Shared by the tests of state: a small shop, and a client that calls a service in this event loop."""

import asyncio
import contextlib
from functools import partial

import httpx2
from fastapi import FastAPI, HTTPException

import synod
from client.client_systems import PATIENCE_S
from synod.wire import OP_MULTI


def shop_api():
    api = FastAPI()

    @api.post("/items/{sku}")
    async def change(sku: str, count: int = 1):
        item = synod.state()
        item["stock"] = item.get("stock", 0) + count
        if item["stock"] < 0:
            raise HTTPException(409, "sold out")
        return item

    @api.delete("/items/{sku}", status_code=204)
    async def delete(sku: str):
        synod.state().clear()

    @api.get("/items/{sku}")
    async def show(sku: str):
        return synod.state()

    @api.get("/health")
    async def health():
        return "ok"

    return api


def shop(api=None, name="shop", **options):
    options.setdefault("session_timeout_ms", 20_000)  # a busy machine must not cost it its keys
    return synod.Service(name, api or shop_api(), key="/items/{sku}", state=True, **{"atomic": False} | options)


@contextlib.asynccontextmanager
async def serving(service, app=None, **options):
    """Start a service, and yield a client of it, or of the application around it."""
    transport = httpx2.ASGITransport(app or service, **options)
    async with service, httpx2.AsyncClient(transport=transport, base_url="http://test", timeout=PATIENCE_S) as client:
        yield client


def intercept_next_commit(cell, send):
    """Let `send` handle the next commit of a client. Its argument sends that commit."""
    submit = cell.submit

    def intercepted(request, path, *arguments, **options):
        if request.op != OP_MULTI or "/clients/" not in path:
            return submit(request, path, *arguments, **options)
        cell.submit = submit
        return asyncio.ensure_future(send(partial(submit, request, path, *arguments, **options)))

    cell.submit = intercepted


def accept_generated_keys(monkeypatch):
    """Let a test stand in for synod's own client at the public port."""
    monkeypatch.setattr("synod.framework.service._dispatcher.rename_reserved_keys", list)


def once(key="one"):
    return {"Idempotency-Key": key}


def problem(response):
    """Return the status of one of the service's own errors, and whether the request was applied."""
    return response.status_code, response.json()["applied"]
