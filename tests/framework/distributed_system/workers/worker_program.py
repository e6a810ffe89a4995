"""A worker, as a user writes one: `worker_program.py DIRECTORY blocking|asyncio OPTIONS`, with the system's options in JSON.

A request's `method` names the operation, and its `path` names the request. Each run appends a line to `DIRECTORY/events`.
"""

import asyncio
import ctypes
import hashlib
import json
import multiprocessing
import os
import signal
import sys
import time
from pathlib import Path

import synod

DIRECTORY = Path(sys.argv[1])


class QuotaError(ValueError):
    """A caller can neither import this class, nor create an instance from its `args`."""

    def __init__(self, user, *, limit):
        super().__init__(f"{user} has used all {limit} requests")


class UnprintableError(Exception):
    def __str__(self):
        raise RuntimeError


class FieldsError(Exception):
    """Its unknown attributes raise `KeyError`, although Python expects `AttributeError`."""

    def __getattr__(self, name):
        return {}[name]


class OpaqueError(Exception):
    @property
    def __cause__(self):
        raise KeyError


class BoobyTrapError(Exception):
    """Unpickling this error would create a file."""

    def __reduce__(self):
        return Path.touch, (DIRECTORY / "unpickled",)


ERRORS = {
    "arguments": QuotaError("ada", limit=5),
    "unprintable": UnprintableError(),
    "fields": FieldsError(),
    "opaque": OpaqueError(),
    "pickle": BoobyTrapError(),
    "surrogate": OSError("no file \udcff"),
    "huge": KeyError("x" * (1 << 20)),
    "exit": SystemExit(3),
    "interrupt": KeyboardInterrupt(),
    "cancel": asyncio.CancelledError(),
}


def note(event, name):
    with (DIRECTORY / "events").open("a") as events:
        events.write(json.dumps([event, name, os.getpid()]) + "\n")


def hash_for_hours(started):
    started.set()
    hashlib.pbkdf2_hmac("sha256", b"a", b"b", 2_000_000_000, 6400)


def terminate_child(*, waits_for_start):
    """Fork a child that makes one long native call, and check that SIGTERM ends that child."""
    context = multiprocessing.get_context("fork")
    started = context.Event()
    child = context.Process(target=hash_for_hours, args=[started])
    child.start()
    try:
        if waits_for_start:
            started.wait()
            child.join(0.5)  # the time limit of the call
        child.terminate()
        child.join(20)
        assert child.exitcode == -signal.SIGTERM
    finally:
        child.kill()


def work(request):
    """Yield each time that the handler must wait for the file that its test will create."""
    note("start", request.path)
    match request.method:
        case "crash":
            os.kill(os.getpid(), signal.SIGKILL)
        case "solve":
            ctypes.PyDLL(None).sleep(request.value)  # keeps the interpreter's lock
        case "fork":
            terminate_child(waits_for_start=request.value)
        case "raise":
            raise ERRORS[request.value]
        case "hold":
            while not (DIRECTORY / request.path).exists():
                yield


def handle(request, system):
    names = system.read(request.key, default=[]) if request.type == "write" else None
    for _ in work(request):
        time.sleep(0.02)
    if names is not None:
        system.write(request.key, [*names, request.path])
    return os.getpid()


async def handle_async(request, system):
    names = await system.read(request.key, default=[]) if request.type == "write" else None
    for _ in work(request):
        await asyncio.sleep(0.02)
    if names is not None:
        await system.write(request.key, [*names, request.path])
    return os.getpid()


async def serve_async(options):
    async with synod.AsyncDistributedSystem(handler=handle_async, **options) as system:
        note("open", None)
        await system.serve_forever()


def serve(options):
    with synod.DistributedSystem(handler=handle, **options) as system:
        note("open", None)
        system.serve_forever()


if __name__ == "__main__":
    if sys.argv[2] == "asyncio":
        asyncio.run(serve_async(json.loads(sys.argv[3])))
    else:
        serve(json.loads(sys.argv[3]))
