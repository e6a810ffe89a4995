"""A worker or a caller for both releases: `pool_program.py OPTIONS [OPERATION...]`, with the system's options in JSON.

With the option `"handler": "remote"`, it sends a request for each line of its input, and prints the outcome. Otherwise it is a worker
with these operations, or with a single function if there are none. A handler notes its start in the file `runs`.
"""

import asyncio
import json
import os
import sys
from pathlib import Path

import synod


def note_run(name):
    with Path("runs").open("a") as runs:
        runs.write(json.dumps([name, os.getpid()]) + "\n")


async def handle(request, system):
    """A write increments its key, which only the key's lock makes safe. The value asks for further steps."""
    steps, result = request.value, {"pid": os.getpid()}
    note_run(steps["name"])
    if request.type == "write":
        await system.write(request.key, await system.read(request.key, default=0) + 1)
    elif steps.get("saves"):
        await system.update(request.key, lambda count: (count or 0) + 1)
    if "then" in steps:
        result["nested"] = (await system.process_request(synod.Request(**steps["then"]))).value
    if steps.get("holds"):
        note_run(f"{steps['name']} holds")
        while not Path(steps["name"]).exists():  # noqa: ASYNC110, ASYNC240 -- another process creates it
            await asyncio.sleep(0.02)
    return result


async def serve(options, operations):
    handler = dict.fromkeys(operations, handle) or handle
    async with synod.AsyncDistributedSystem(handler=handler, **options) as system:
        print("open", flush=True)
        await system.serve_forever()


async def send(system, number, fields, options):
    try:
        outcome = await system.process_request(synod.Request(**fields), **options)
        response = {"value": outcome.value} if outcome else {"error": "false", "message": outcome.reason}
    except synod.SynodError as error:
        response = {"error": type(error).__name__, "message": str(error)}
    print(json.dumps([number, response]), flush=True)


async def call(options):
    async with synod.AsyncDistributedSystem(**options) as system, asyncio.TaskGroup() as requests:
        print("open", flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            requests.create_task(send(system, *json.loads(line)))


if __name__ == "__main__":
    given = json.loads(sys.argv[1])
    asyncio.run(call(given) if "handler" in given else serve(given, sys.argv[2:]))
