"""A worker that runs the soak test's handler: `handler.py HOSTS KIND`. For each line of its input, it prints its number of tasks.

KIND is `threads` or `asyncio` for a worker that stays. With the name of a signal, the worker sends itself that signal in a handler.
"""

import asyncio
import itertools
import os
import signal
import sys
import threading
import time

from task_count import print_task_count

import synod

HOSTS, KIND = sys.argv[1:]
OPTIONS = {"nodes": ["a", "b", "c"], "cell": HOSTS, "namespace": "pool", "concurrency": 2}
SIGNAL_AT_REQUEST = 10

numbers = itertools.count(1)


def result_of(request):
    if request.path == "/fail":
        raise ValueError(request.key)
    return {"key": request.key, "data": request.value["data"]}


def in_thread(request, system):
    if next(numbers) == SIGNAL_AT_REQUEST and KIND.startswith("SIG"):
        os.kill(os.getpid(), signal.Signals[KIND])
    time.sleep(request.value["seconds"])
    if request.type == "write":
        system.write(request.key, 1, ttl_s=2)
    return result_of(request)


async def in_task(request, system):
    await asyncio.sleep(request.value["seconds"])
    if request.type == "write":
        await system.write(request.key, 1, ttl_s=2)
    return result_of(request)


def report_tasks():
    with open(0, "rb", buffering=0) as lines:  # a thread that waits in sys.stdin would abort the exit
        for _ in lines:
            print_task_count()


async def serve_with_asyncio():
    async with synod.AsyncDistributedSystem(**OPTIONS, handler=in_task) as system:
        threading.Thread(target=report_tasks, daemon=True).start()
        await system.serve_forever()


def serve_with_threads():
    session_timeout_ms = 4_000 if KIND == "SIGKILL" else None  # so that its session ends within the round
    with synod.DistributedSystem(**OPTIONS, handler=in_thread, session_timeout_ms=session_timeout_ms) as system:
        threading.Thread(target=report_tasks, daemon=True).start()
        system.serve_forever()


if KIND == "asyncio":
    asyncio.run(serve_with_asyncio())
else:
    serve_with_threads()
