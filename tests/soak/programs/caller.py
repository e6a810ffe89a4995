"""Calls the workers of the soak test from a blocking system and from an asyncio system.

For the line `go`, it sends requests that end in each possible way, and prints a line. For any other line, it prints its number
of tasks. A wrong result ends the process, and so does a step that keeps failing.
"""

import asyncio
import contextlib
import functools
import os
import sys
import uuid
from concurrent.futures import ThreadPoolExecutor

from messages import Echo, Job
from task_count import print_task_count

import synod

OPTIONS = {"nodes": ["a", "b", "c"], "cell": sys.argv[1], "namespace": "pool", "handler": "remote"}
THREADS = 8
"""More than the slots of all workers, so that requests also wait."""

LARGE_BYTES = 4 << 20


def new_request(kind, *, key=None, data=b"small", seconds=0, saves=False, path="echo"):
    return synod.Request(kind, key or uuid.uuid4().hex, Job(data, seconds, saves), path=path)


async def together(calls):
    """Let all calls end before an error is raised, so that none outlives its round."""
    for result in await asyncio.gather(*calls, return_exceptions=True):
        if isinstance(result, Exception):
            raise result


async def expect_result(send, request):
    outcome = await send(request, returns=Echo)
    assert outcome.value == Echo(key=request.key, data=request.value.data), request.key


async def expect_error(send, request, error, **options):
    with contextlib.suppress(error):
        outcome = await send(request, **options)
        raise synod.SynodError(f"expected {error.__name__}, got {outcome}")


async def use_new_keys(send):
    await together(expect_result(send, new_request(kind)) for kind in ["read", "write"] * 30)


async def use_one_key(send):
    key = uuid.uuid4().hex
    await together(expect_result(send, new_request("write", key=key)) for _ in range(10))


async def save_in_reads(send):
    await together(expect_result(send, new_request("read", saves=True, path=path)) for path in ["echo", "forward"] * 5)


async def send_large_values(send):
    for kind in ("read", "write"):
        await expect_result(send, new_request(kind, data=os.urandom(LARGE_BYTES)))


async def fail(send):
    await together(
        expect_error(send, new_request(kind, path="fail"), synod.HandlerFailed) for kind in ["read", "write"] * 5
    )
    await expect_error(send, new_request("write", data=object()), synod.UserError)
    await expect_error(send, synod.Request("write", "misfit", {"data": None}, path="echo"), synod.UserError)
    await expect_error(send, new_request("read"), synod.HandlerFailed, returns=list[int])
    await expect_error(send, new_request("read", path=uuid.uuid4().hex), synod.NotApplied, timeout=0.1)


async def time_out(send):
    """The first write keeps its key after the timeout, so the second one does not start."""
    slow = new_request("write", seconds=1.5)
    await expect_error(send, slow, synod.OperationTimeout, timeout=0.5)
    with contextlib.suppress(synod.NotApplied):
        if await send(slow, timeout=0.1):
            raise AssertionError("a slow handler has returned early")


async def cancel(send):
    """Some of these requests run, and the others wait for a slot."""
    calls = [asyncio.wait_for(send(new_request(kind, seconds=0.4)), 0.2) for kind in ["read", "write"] * 5]
    with contextlib.suppress(TimeoutError):
        await together(calls)


async def retry(step, send):
    """A worker is killed in every other round, and a busy machine may cause an election or delay a start."""
    for _ in range(5):
        with contextlib.suppress(synod.SynodError):  # the last attempt raises it
            return await step(send)
        await asyncio.sleep(0.5)
    return await step(send)


async def main():
    loop = asyncio.get_running_loop()
    with synod.DistributedSystem(**OPTIONS) as blocking, ThreadPoolExecutor(THREADS) as threads:

        def send_in_thread(request, **options):
            return loop.run_in_executor(threads, functools.partial(blocking.process_request, request, **options))

        async with synod.AsyncDistributedSystem(**OPTIONS, policy="weighted") as system:
            while line := await asyncio.to_thread(sys.stdin.readline):
                if line != "go\n":
                    print_task_count()
                    continue
                for step in (use_new_keys, use_one_key, save_in_reads, send_large_values, fail, time_out):
                    await together(retry(step, send) for send in (send_in_thread, system.process_request))
                await retry(cancel, system.process_request)
                print("done", flush=True)


asyncio.run(main())
