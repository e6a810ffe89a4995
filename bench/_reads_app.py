"""The processes that read from a cache and load many keys, for `figures._reads`. `_state_app` serves them.

Each way makes as many calls, or handles as many keys, as the variable `COUNT` says. Only "watched" makes `WATCHES` writes.
A way raises if a result is wrong.
"""

import asyncio
import itertools
import os
from collections.abc import Callable, Coroutine, Mapping
from functools import partial
from importlib import metadata
from typing import Any, Final

import synod

from ._increments_app import turns_api
from ._requests_app import NODES, TIMEOUT_S, pysyncobj_conf
from ._state_app import Setup

COUNT: Final = "BENCH_COUNT"
WATCHES: Final = 100
_KEY: Final = "/flag"
_VALUE: Final = "x" * 100


def _count() -> int:
    return int(os.environ[COUNT])


def _check(found: object, expected: object) -> None:
    if found != expected:
        raise RuntimeError(f"a read returned {found!r:.200}, and not {expected!r:.200}")


def _repeated(read: Callable[[], object], expected: object = _VALUE) -> Callable[[], None]:
    calls = range(_count())

    def way() -> None:
        for _ in calls:
            found = read()
        _check(found, expected)

    return way


class _Catalog:
    """Keys that all have the same number. Each load stores the next one, because synod may skip the write of an equal value."""

    def __init__(self, read: Callable[[str], Any]) -> None:
        self._read, self._number = read, 0
        self._keys = [f"sku/{number}" for number in range(_count())]

    def latest_number(self) -> int:
        self._number = int(self._read(self._keys[-1]) or 0)
        return self._number

    def _values(self) -> dict[str, str]:
        return dict.fromkeys(self._keys, f"{self._number:0100}")

    def next_values(self) -> dict[str, str]:
        self._number += 1
        return self._values()

    def check(self, found: Mapping[Any, Any]) -> None:
        _check(found, self._values())


class _Rooms:
    """Prefixes with a waiting watch each. The first write opens them, so that only the process that takes the turns has any."""

    def __init__(self, system: synod.AsyncDistributedSystem) -> None:
        self._system, self._numbers = system, itertools.count()
        self._changes: asyncio.Queue[object] = asyncio.Queue()
        self._watchers: list[asyncio.Task[None]] = []

    async def _watch(self, room: int) -> None:
        async for change in self._system.watch(prefix=f"{os.getpid()}/{room}/"):
            self._changes.put_nowait(change)

    async def write(self) -> None:
        """Write once to each room, and wait for each change."""
        self._watchers = self._watchers or [asyncio.create_task(self._watch(room)) for room in range(WATCHES)]
        for number in itertools.islice(self._numbers, WATCHES):
            key, value = f"{os.getpid()}/{number % WATCHES}/topic", f"{number:0100}"
            await self._system.write(key, value)
            _check(await asyncio.wait_for(self._changes.get(), TIMEOUT_S), (key, value))


async def distributed_system(setup: Setup) -> object:
    system = await asyncio.to_thread(synod.DistributedSystem, NODES, setup.store)
    await asyncio.to_thread(system.write, _KEY, _VALUE)
    in_tasks = synod.AsyncDistributedSystem(NODES, setup.store, namespace="tasks")
    await in_tasks.start()
    await in_tasks.write(_KEY, _VALUE)
    loop, catalog = asyncio.get_running_loop(), _Catalog(system.read)

    def on_loop(way: Callable[[], Coroutine[Any, Any, None]]) -> Callable[[], None]:
        return lambda: asyncio.run_coroutine_threadsafe(way(), loop).result()

    async def read_in_task() -> None:
        for _ in range(_count()):
            found = await in_tasks.read(_KEY, max_age=1)
        _check(found, _VALUE)

    def write_each() -> None:
        for key, value in catalog.next_values().items():
            system.write(key, value)

    ways = {
        "read": _repeated(partial(system.read, _KEY)),
        "cached": _repeated(partial(system.read, _KEY, max_age=1)),
        "cached-in-task": on_loop(read_in_task),
        "write-each": write_each,
        "write-many": lambda: system.write_many(catalog.next_values()),
        "read-each": lambda: catalog.check({key: system.read(key) for key in system.keys("sku/")}),
        "items": lambda: catalog.check(dict(system.items("sku/"))),
        "watched": on_loop(_Rooms(in_tasks).write),
    }
    return turns_api(synod.__version__, ways, latest_value=catalog.latest_number)


async def kazoo(setup: Setup) -> object:
    from kazoo.client import KazooClient

    client, copy, value = KazooClient(setup.store, timeout=TIMEOUT_S), {}, _VALUE.encode()
    client.start(TIMEOUT_S)
    client.ensure_path(_KEY)
    client.set(_KEY, value)
    client.DataWatch(_KEY, lambda data, _stat: copy.update({_KEY: data}))
    ways = {"read": _repeated(lambda: client.get(_KEY)[0], value), "cached": _repeated(partial(copy.get, _KEY), value)}
    return turns_api(metadata.version("kazoo"), ways, latest_value=lambda: 0)


async def redis(setup: Setup) -> object:
    from redis import Redis

    client = Redis.from_url(f"redis://{setup.store}", decode_responses=True)
    client.set(_KEY, _VALUE)
    catalog = _Catalog(client.get)
    ways = {"read": _repeated(partial(client.get, _KEY)), "write-many": lambda: client.mset(catalog.next_values())}
    return turns_api(metadata.version("redis"), ways, latest_value=catalog.latest_number)


async def pysyncobj(setup: Setup) -> object:
    """One of three Raft nodes. Its timers are not tuned, because its reads send nothing."""
    from pysyncobj import SyncObj
    from pysyncobj.batteries import ReplDict

    own, *others = setup.store.split(",")
    (conf, _), values = pysyncobj_conf(setup), ReplDict()
    node = SyncObj(own, others, conf, consumers=[values])

    def store_value() -> int:
        """Run before each turn, because a write needs a leader."""
        values.set(_KEY, _VALUE, sync=True, timeout=TIMEOUT_S)
        return 0

    return turns_api(
        metadata.version("pysyncobj"),
        {"cached": _repeated(partial(values.get, _KEY))},
        latest_value=store_value,
        is_ready=lambda: node.getStatus()["leader"] == node.selfNode,
    )
