"""The programs of `test_contexts.py`. Python reads `thread_inherit_context` only at its start, so they need a process."""

import asyncio
import contextlib
import os
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar, copy_context
from dataclasses import dataclass
from multiprocessing.pool import ThreadPool

import anyio.to_thread
from fastapi import FastAPI

import synod


def finish(thread):
    thread.start()
    thread.join()


def in_executor(job):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(job).result()


OUTSIDE = {
    "thread": lambda job: finish(threading.Thread(target=job)),
    "timer": lambda job: finish(threading.Timer(0, job)),
}
INSIDE = {
    "run": lambda job: finish(threading.Thread(target=copy_context().run, args=[job])),
    "context": lambda job: finish(threading.Thread(target=job, context=copy_context())),
    "to_thread": lambda job: asyncio.run(asyncio.to_thread(job)),
    "anyio": lambda job: asyncio.run(anyio.to_thread.run_sync(job)),
    "executor": in_executor,
}


def fences():
    """A lost lock fences the jobs of its block, but not the threads that began in that block."""
    with (
        synod.local() as cell,
        synod.DistributedSystem(["a"], cell=cell.hosts) as system,
        ThreadPoolExecutor(1) as executor,
        contextlib.ExitStack() as stack,
    ):
        refused = set()

        def write(name):
            try:
                system.write(name, 1, timeout=60)
            except synod.LockLost:
                refused.add(name)

        with contextlib.suppress(synod.LockLost), system.lock("first") as lock:
            executor.submit(write, "early").result()
            pool = stack.enter_context(ThreadPool(1))
            cell.expire(system.cell.session_id)
            while lock.is_valid:
                time.sleep(0.01)
            for name, run in (OUTSIDE | INSIDE).items():
                run(lambda name=name: write(name))
        executor.submit(write, "later job").result()
        pool.apply(write, ["later job of multiprocessing"])
        assert refused == INSIDE.keys(), refused
        assert all(system.read(name) == 1 for name in [*OUTSIDE, "later job", "later job of multiprocessing"])


@dataclass
class Entry:
    name: str


def transactions():
    """A function in a bare thread commits by itself, so the starter's rollback leaves its record."""
    os.environ["SYNOD_CELL"] = "local"
    app = synod.Service("ledger", FastAPI())
    entries = app.table("/entries/{name}", Entry).blocking

    @app.transaction
    def add(name):
        entries.put(Entry(name))

    @app.transaction
    def add_and_fail(name, run):
        run(lambda: add(name))
        raise LookupError

    for name, run in (OUTSIDE | INSIDE).items():
        with contextlib.suppress(LookupError):
            add_and_fail(name, run)
    saved = {name for name in OUTSIDE | INSIDE if entries.get(name)}
    assert saved == OUTSIDE.keys(), saved


def own_variables():
    """The program's variables follow Python's flag, also in the block of a lock."""
    user = ContextVar("synod_user", default=None)
    user.set("ada")
    seen = []
    with synod.DistributedSystem(["a"], join=False) as system, system.lock("report"):
        for run in OUTSIDE.values():
            run(lambda: seen.append(user.get()))
    assert seen == ["ada" if sys.flags.thread_inherit_context else None] * len(OUTSIDE), seen


if __name__ == "__main__":
    globals()[sys.argv[1]]()
