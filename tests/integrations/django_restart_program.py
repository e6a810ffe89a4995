"""`django_restart_program.py DIRECTORY handler|task|job def|async`: runs a function that uses Django's ORM.

Each run ends its connection behind Django's back, as a restart of the database does. The program prints the result of
each query, and whether Django has closed the connections.
"""

import asyncio
import sys
from pathlib import Path

from asgiref.sync import sync_to_async
from django.db import connection, connections
from fastapi import FastAPI

import synod
from _waiting import wait_until
from integrations.django_project import make

RUNS = 3

directory, runner, kind = sys.argv[1:]
results, used = [], []


def query():
    try:
        with connection.cursor() as cursor:
            [result] = cursor.execute("SELECT 1").fetchone()
    except Exception as error:  # noqa: BLE001 -- the test shows it
        result = error
    used.append(connections["default"])
    connection.connection.close()
    results.append(result)


async def query_async():
    await sync_to_async(query)()


async def run_handlers():
    def handle(_request, _system):
        query()

    async def handle_async(_request, _system):
        await query_async()

    handler = handle if kind == "def" else handle_async
    async with synod.AsyncDistributedSystem(["a"], namespace="shop", handler=handler, concurrency=1) as system:
        for _ in range(RUNS):
            await system.process_request(synod.Request("read"))


async def run_tasks():
    service = synod.Service("shop", FastAPI(), state=True, session_timeout_ms=30_000)
    task = service.task(query if kind == "def" else query_async)

    @service.transaction
    async def send():
        task.send()

    async with service:
        for count in range(1, RUNS + 1):
            await send()
            await wait_until(lambda count=count: len(results) >= count, "the task")


async def run_jobs():
    async with synod.Jobs("shop", synod.every(1)(query if kind == "def" else query_async)):
        await wait_until(lambda: len(results) >= RUNS, "the runs")


make(Path(directory))
asyncio.run({"handler": run_handlers, "task": run_tasks, "job": run_jobs}[runner]())
print(results[:RUNS], all(wrapper.connection is None for wrapper in used))
