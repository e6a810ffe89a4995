"""The threads in which a worker runs a plain handler."""

import asyncio
import threading
import time

import synod
from synod import Request


async def test_the_threads_of_a_worker_stay_near_its_concurrency(local_hosts, unique):
    """The pool has no maximum, so it must reuse its threads. Each keeps its thread-local objects, such as a connection."""
    concurrency, threads = 8, set()

    def pause(_request, _system):
        threads.add(threading.current_thread())
        time.sleep(0.002)

    async def call():
        for _ in range(50):
            await system.process_request(Request("read"))

    options = {"namespace": unique, "concurrency": concurrency, "session_timeout_ms": 40_000}
    async with synod.AsyncDistributedSystem(["a"], local_hosts, handler=pause, **options) as system:
        await asyncio.gather(*(call() for _ in range(2 * concurrency)))
    # A thread delivers its result before it is idle again, so the next request may start another one.
    assert len(threads) <= 3 * concurrency
