"""A worker that runs the soak test's operations: `handler.py HOSTS KIND`. For each line of its input, it prints its number of tasks.

KIND is `threads` or `asyncio` for a worker that stays. With the name of a signal, the worker sends itself that signal in a handler.
"""

import asyncio
import itertools
import os
import signal
import sys
import threading
import time

from messages import Echo, Job
from task_count import print_task_count

import synod

HOSTS, KIND = sys.argv[1:]
OPTIONS = {"nodes": ["a", "b", "c"], "cell": HOSTS, "namespace": "pool"}
SIGNAL_AT_REQUEST = 10

numbers = itertools.count(1)


def in_thread(request: synod.Request[Job], system) -> Echo:
    if next(numbers) == SIGNAL_AT_REQUEST and KIND.startswith("SIG"):
        os.kill(os.getpid(), signal.Signals[KIND])
    time.sleep(request.value.seconds)
    if request.type == "write" or request.value.saves:
        system.write(request.key, 1, ttl_s=2)
    return Echo(key=request.key, data=request.value.data)


async def in_task(request: synod.Request[Job], system) -> Echo:
    await asyncio.sleep(request.value.seconds)
    if request.type == "write" or request.value.saves:
        await system.write(request.key, 1, ttl_s=2)
    return Echo(key=request.key, data=request.value.data)


def forward_in_thread(request: synod.Request[Job], system) -> Echo:
    nested = synod.Request("read", request.key, request.value, path="echo")
    return system.process_request(nested, returns=Echo).value


async def forward_in_task(request: synod.Request[Job], system) -> Echo:
    nested = synod.Request("read", request.key, request.value, path="echo")
    return (await system.process_request(nested, returns=Echo)).value


def fail(request: synod.Request[Job], system):
    raise ValueError(request.key)


def report_tasks():
    with open(0, "rb", buffering=0) as lines:  # a thread that waits in sys.stdin would abort the exit
        for _ in lines:
            print_task_count()


async def serve_with_asyncio():
    operations = {"echo": in_task, "forward": forward_in_task, "fail": fail}
    concurrency = {"echo": 2, "forward": 1, "fail": 1}
    async with synod.AsyncDistributedSystem(**OPTIONS, handler=operations, concurrency=concurrency) as system:
        threading.Thread(target=report_tasks, daemon=True).start()
        await system.serve_forever()


def serve_with_threads():
    session_timeout_ms = 4_000 if KIND == "SIGKILL" else None  # so that its session ends within the round
    operations = {"echo": in_thread, "forward": forward_in_thread, "fail": fail}
    with synod.DistributedSystem(
        **OPTIONS, handler=operations, concurrency=2, session_timeout_ms=session_timeout_ms
    ) as system:
        threading.Thread(target=report_tasks, daemon=True).start()
        system.serve_forever()


if KIND == "asyncio":
    asyncio.run(serve_with_asyncio())
else:
    serve_with_threads()
