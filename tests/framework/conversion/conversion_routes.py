"""The ways on which a typed value travels. Each function returns the value that arrives."""

import asyncio
import dataclasses

import fastapi

import synod
from synod.framework.conversion import MessageType
from synod.framework.distributed_system.workers.common._types import decode_typed, encode_converted
from synod.framework.distributed_system.workers.common._values import NotPlain, encode_value


def to_handler(value, kind):
    try:
        parts = encode_value(value, "the value")
    except NotPlain as not_plain:
        parts = encode_converted(value, not_plain)
    return decode_typed(memoryview(b"".join(parts)), MessageType(kind, "value"))


def to_task(value, kind):
    app, arrived = synod.Service("shop", fastapi.FastAPI(), cell="local"), []

    async def take(given):
        arrived.append(given)

    take.__annotations__ = {"given": kind}
    task = app.task(take)

    @app.transaction
    async def send():
        task.send(value)

    async def run():
        async with app:
            await send()
            await app.run_calls()

    asyncio.run(run())
    return arrived[0]


def to_table(value, kind):
    app = synod.Service("shop", fastapi.FastAPI(), cell="local")
    row = dataclasses.make_dataclass("Row", [("id", int), ("value", kind)])
    rows = app.table("/rows/{id}", row)

    @app.transaction
    async def add():
        await rows.add(row(1, value))

    async def run():
        async with app:
            await add()
            return (await rows.get(1)).value

    return asyncio.run(run())


ROUTES = (to_handler, to_task, to_table)
