"""The processes that write, read and lock keys, for `figures._single_calls`. `_state_app` serves them."""

import asyncio
import secrets
from collections.abc import Callable
from functools import partial
from importlib import metadata
from typing import Any, Final, NamedTuple

import synod

from ._increments_app import turns_api
from ._requests_app import NODES, TIMEOUT_S, pysyncobj_conf
from ._state_app import Setup

_KEY: Final = "/value"
_LOCK: Final = "/lock"
_LOCKED_KEY: Final = "/locked-value"


class _Lock(NamedTuple):
    acquire: Callable[[], object]
    release: Callable[[], object]


def _new_key() -> str:
    return f"/{secrets.token_hex(8)}"


def _api(
    version: str,
    *,
    write: Callable[[str, str], object],
    read: Callable[[str], str | bytes | None],
    lock_on: Callable[[str], _Lock],
    **options: Any,  # noqa: ANN401 -- those of `turns_api`
) -> object:
    """Each write stores the next number in 100 bytes, because synod may skip the write of an equal value."""
    number = 0
    written: dict[str, int] = {}

    def verified_writes() -> int:
        """Check each key of the last turn, and return the number of all writes so far."""
        while written:
            key, expected = written.popitem()
            if (found := int(read(key) or 0)) != expected:
                raise RuntimeError(f"{key} has the value {found}, but {expected} was written last")
        return number

    def write_next(key: str) -> None:
        nonlocal number
        number += 1
        write(key, f"{number:0100}")
        written[key] = number

    def acquire(lock: _Lock) -> None:
        if not lock.acquire():
            raise RuntimeError("the lock was not free, although there is only one caller")

    def lock_and_unlock(lock: _Lock) -> None:
        acquire(lock)
        lock.release()

    def locked_write(key: str, lock: _Lock) -> None:
        acquire(lock)
        write_next(key)
        lock.release()

    def locked_write_to_new_key() -> None:
        key = _new_key()
        locked_write(key, lock_on(key))

    ways: dict[str, Callable[[], object]] = {
        "write": partial(write_next, _KEY),
        "read": partial(read, _KEY),
        "lock": partial(lock_and_unlock, lock_on(_LOCK)),
        "lock_new": lambda: lock_and_unlock(lock_on(_new_key())),
        "locked_write": partial(locked_write, _LOCKED_KEY, lock_on(_LOCKED_KEY)),
        "locked_write_new": locked_write_to_new_key,
    }
    return turns_api(version, ways, latest_value=verified_writes, **options)


async def distributed_system(setup: Setup) -> object:
    """Without a store, the three replicas run inside this process."""
    system = await asyncio.to_thread(synod.DistributedSystem, NODES, setup.store or None, join=False)
    if not setup.store:
        await asyncio.to_thread(system.copies, _KEY)  # raises if a configured cell has replaced those replicas
    return _api(
        synod.__version__,
        write=system.write,
        read=system.read,
        lock_on=lambda key: _Lock(partial(system.get_lock, key), partial(system.release_lock, key)),
    )


async def kazoo(setup: Setup) -> object:
    """The lock creates the znode of a new key, so the write needs no further znode. Nobody deletes these znodes."""
    from kazoo.client import KazooClient

    client = KazooClient(setup.store, timeout=TIMEOUT_S)
    client.start(TIMEOUT_S)
    client.ensure_path(_KEY)

    def lock_on(key: str) -> _Lock:
        lock = client.Lock(key)

        def acquire() -> object:
            lock.create_tried = False  # saves a round trip: a reused lock would first search for its former znode
            return lock.acquire()

        return _Lock(acquire, lock.release)

    return _api(
        metadata.version("kazoo"),
        write=lambda key, value: client.set(key, value.encode()),
        read=lambda key: client.get(key)[0],
        lock_on=lock_on,
    )


async def redis(setup: Setup) -> object:
    from redis import Redis

    client = Redis.from_url(f"redis://{setup.store}")

    def lock_on(key: str) -> _Lock:
        lock = client.lock(f"lock:{key}", timeout=TIMEOUT_S)
        return _Lock(lock.acquire, lock.release)

    return _api(metadata.version("redis"), write=client.set, read=client.get, lock_on=lock_on)


async def pysyncobj(setup: Setup) -> object:
    """One of three Raft nodes, as in `_increments_app.pysyncobj`. `sync` waits for the commit, and not for the disk."""
    from pysyncobj import SyncObj
    from pysyncobj.batteries import ReplDict, ReplLockManager

    own, *others = setup.store.split(",")
    (conf, tune), values, locks = pysyncobj_conf(setup), ReplDict(), ReplLockManager(TIMEOUT_S)
    node = SyncObj(own, others, conf, consumers=[values, locks])

    def lock_on(key: str) -> _Lock:
        return _Lock(
            partial(locks.tryAcquire, key, sync=True, timeout=TIMEOUT_S),
            partial(locks.release, key, sync=True, timeout=TIMEOUT_S),
        )

    return _api(
        metadata.version("pysyncobj"),
        write=partial(values.set, sync=True, timeout=TIMEOUT_S),
        read=values.get,
        lock_on=lock_on,
        is_ready=lambda: node.getStatus()["leader"] == node.selfNode,
        tune=tune,
    )
