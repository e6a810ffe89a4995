"""The processes that increment one counter, for `figures._increments`. `_state_app` serves them.

HTTP only starts a turn and returns its count: the threads run inside the process.
"""

import asyncio
import contextlib
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from importlib import metadata
from typing import Any, Final

from fastapi import FastAPI

import synod

from ._requests_app import NODES, TIMEOUT_S, pysyncobj_conf
from ._state_app import Setup

_KEY: Final = "/counter"  # with a relative path, kazoo misses its own lock znode, and retries after 0.1 s


def turns_api(
    version: str,
    ways: Mapping[str, Callable[[], object]],
    *,
    latest_value: Callable[[], int],
    is_ready: Callable[[], bool] = lambda: True,
    tune: Callable[[int], None] = lambda _threads: None,
) -> FastAPI:
    api = FastAPI()

    @api.get("/status")
    def status() -> dict[str, Any]:
        return {"version": version, "is_ready": is_ready()}

    @api.post("/prepare")
    def prepare(threads: int) -> int:
        """Prepare for a turn of so many threads, or with 0 for the time between turns. Return the counter's value."""
        tune(threads)
        return latest_value()

    @api.post("/turn")
    def turn(way: str, threads: int, seconds: float) -> int:
        deadline = time.monotonic() + seconds

        def caller(_number: int) -> int:
            count = 0
            while not count or time.monotonic() < deadline:
                ways[way]()
                count += 1
            return count

        with ThreadPoolExecutor(threads) as pool:
            return sum(pool.map(caller, range(threads)))

    return api


async def distributed_system(setup: Setup) -> object:
    system = await asyncio.to_thread(synod.DistributedSystem, NODES, setup.store, lock_timeout=TIMEOUT_S)

    def update() -> None:
        system.update(_KEY, lambda count: count + 1, default=0)

    def under_lock() -> None:
        if not (lock := system.get_lock(_KEY)):
            raise RuntimeError(f"the lock was not free within {TIMEOUT_S} s")
        with lock:
            system.write(_KEY, system.read(_KEY, 0) + 1)

    return turns_api(
        synod.__version__, {"update": update, "lock": under_lock}, latest_value=lambda: system.read(_KEY, 0)
    )


async def kazoo(setup: Setup) -> object:
    from kazoo.client import KazooClient
    from kazoo.exceptions import BadVersionError

    client = KazooClient(setup.store, timeout=TIMEOUT_S)
    client.start(TIMEOUT_S)
    client.ensure_path(f"{_KEY}/lock")

    def read() -> tuple[int, int]:
        data, stat = client.get(_KEY)
        return int(data or 0), stat.version

    def update() -> None:
        while True:
            count, version = read()
            with contextlib.suppress(BadVersionError):
                client.set(_KEY, b"%d" % (count + 1), version)
                return

    def under_lock() -> None:
        lock = client.Lock(f"{_KEY}/lock")
        lock.assured_path = True  # saves a round trip, as reusing the lock would
        with lock:
            client.set(_KEY, b"%d" % (read()[0] + 1))

    def latest_value() -> int:
        client.sync(_KEY)
        return read()[0]

    return turns_api(metadata.version("kazoo"), {"update": update, "lock": under_lock}, latest_value=latest_value)


async def pysyncobj(setup: Setup) -> object:
    """One of three Raft nodes, with the settings of `_requests_app.pysyncobj`. Only the leader reports that it is ready."""
    from pysyncobj import SyncObj
    from pysyncobj.batteries import ReplCounter

    own, *others = setup.store.split(",")
    (conf, tune), counter = pysyncobj_conf(setup), ReplCounter()
    node = SyncObj(own, others, conf, consumers=[counter])
    return turns_api(
        metadata.version("pysyncobj"),
        {"update": lambda: counter.inc(sync=True, timeout=TIMEOUT_S)},
        latest_value=lambda: counter.add(0, sync=True, timeout=TIMEOUT_S),  # `get` may be stale
        is_ready=lambda: node.getStatus()["leader"] == node.selfNode,
        tune=tune,
    )
