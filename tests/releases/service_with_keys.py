"""A FastAPI service with keys of many shapes. Tests import it in the working tree, and run it with the previous release.

As a program it takes a cell and the service's name, joins, prints its templates, and then obeys lines such as
`["direct", "/orders/5/pay"]`: it sends a POST to its own instance or through `Transport`, and prints the response.
"""

import asyncio
import json
import sys
import uuid

import httpx2
from fastapi import APIRouter, FastAPI

import synod


def create(cell, name):
    api, router = FastAPI(), APIRouter(prefix="/chats")

    def describe():
        return {"key": synod.current_run().key, "synod": synod.__file__}

    @api.post("/orders/{order_id}/pay")
    async def pay(order_id: uuid.UUID):
        return describe()

    @api.post("/files/{file}.json")
    async def save(file: int):
        return describe()

    @router.post("/{chat:int}/run")
    @synod.writes(busy="refuse")
    async def run(chat: int):
        return describe()

    @router.post("/{chat}/messages/{message}")
    @synod.writes(key="/api/v1/chats/{chat}")
    async def edit(chat: int, message: str):
        return describe()

    @api.post("/stock/{sku}")
    @synod.writes(key="/items/{sku}")
    async def restock(sku: str):
        return describe()

    api.include_router(router, prefix="/api/v1")
    return synod.Service(name, api, key=["/orders/{id}", "/files/{id}"], cell=cell)


async def main(hosts, name):
    service = create(hosts, name)
    await service.start()
    async with synod.connect(hosts) as cell:
        print((await cell.get(f"/shards/{name}/settings"))[0].decode(), flush=True)
        transports = {"direct": httpx2.ASGITransport(service), "transport": synod.Transport(cell)}
        while line := await asyncio.to_thread(sys.stdin.readline):
            how, path = json.loads(line)
            request = httpx2.Request("POST", f"http://{name}{path}")
            response = await transports[how].handle_async_request(request)
            print((await response.aread()).decode(), flush=True)
            await response.aclose()
        await transports["transport"].aclose()
    await service.close()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
