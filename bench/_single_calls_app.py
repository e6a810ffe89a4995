"""The processes that write, read and lock one key, for `figures._single_calls`. `_state_app` serves them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from importlib import metadata
from typing import Any, Final

import synod

from ._increments_app import turns_api
from ._requests_app import NODES, TIMEOUT_S, pysyncobj_conf
from ._state_app import Setup

_KEY: Final = "/value"
_LOCK: Final = "/lock"


def _api(
    version: str,
    *,
    write: Callable[[str], object],
    read: Callable[[], str | bytes | None],
    acquire: Callable[[], object],
    release: Callable[[], object],
    **options: Any,  # noqa: ANN401 -- those of `turns_api`
) -> object:
    """Each write stores the next number in 100 bytes, because synod may skip the write of an equal value."""
    number = 0

    def latest_value() -> int:
        nonlocal number
        number = int(read() or 0)
        return number

    def write_next() -> None:
        nonlocal number
        number += 1
        write(f"{number:0100}")

    def lock_and_unlock() -> None:
        if not acquire():
            raise RuntimeError("the lock was not free, although there is only one caller")
        release()

    ways = {"write": write_next, "read": read, "lock": lock_and_unlock}
    return turns_api(version, ways, latest_value=latest_value, **options)


async def distributed_system(setup: Setup) -> object:
    """Without a store, the three replicas run inside this process."""
    system = await asyncio.to_thread(synod.DistributedSystem, NODES, setup.store or None, join=False)
    if not setup.store:
        await asyncio.to_thread(system.copies, _KEY)  # raises if a configured cell has replaced those replicas
    return _api(
        synod.__version__,
        write=partial(system.write, _KEY),
        read=partial(system.read, _KEY),
        acquire=partial(system.get_lock, _LOCK),
        release=partial(system.release_lock, _LOCK),
    )


async def kazoo(setup: Setup) -> object:
    from kazoo.client import KazooClient

    client = KazooClient(setup.store, timeout=TIMEOUT_S)
    client.start(TIMEOUT_S)
    client.ensure_path(_KEY)

    def acquire() -> object:
        lock.create_tried = False  # saves a round trip: a reused lock would first search for its former znode
        return lock.acquire()

    lock = client.Lock(_LOCK)
    return _api(
        metadata.version("kazoo"),
        write=lambda value: client.set(_KEY, value.encode()),
        read=lambda: client.get(_KEY)[0],
        acquire=acquire,
        release=lock.release,
    )


async def redis(setup: Setup) -> object:
    from redis import Redis

    client = Redis.from_url(f"redis://{setup.store}")
    lock = client.lock(_LOCK, timeout=TIMEOUT_S)
    return _api(
        metadata.version("redis"),
        write=partial(client.set, _KEY),
        read=partial(client.get, _KEY),
        acquire=lock.acquire,
        release=lock.release,
    )


async def pysyncobj(setup: Setup) -> object:
    """One of three Raft nodes, as in `_increments_app.pysyncobj`. `sync` waits for the commit, and not for the disk."""
    from pysyncobj import SyncObj
    from pysyncobj.batteries import ReplDict, ReplLockManager

    own, *others = setup.store.split(",")
    (conf, tune), values, locks = pysyncobj_conf(setup), ReplDict(), ReplLockManager(TIMEOUT_S)
    node = SyncObj(own, others, conf, consumers=[values, locks])
    return _api(
        metadata.version("pysyncobj"),
        write=partial(values.set, _KEY, sync=True, timeout=TIMEOUT_S),
        read=partial(values.get, _KEY),
        acquire=partial(locks.tryAcquire, _LOCK, sync=True, timeout=TIMEOUT_S),
        release=partial(locks.release, _LOCK, sync=True, timeout=TIMEOUT_S),
        is_ready=lambda: node.getStatus()["leader"] == node.selfNode,
        tune=tune,
    )
