"""The processes that call `process_request`, or a peer's equivalent, for `_requests`. `_state_app` serves them.

HTTP only starts a turn and returns its rate: the callers run inside the process.
"""

import asyncio
import itertools
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from importlib import metadata
from typing import Any, Final, NamedTuple

from fastapi import FastAPI

import synod
from synod.service import AsyncDistributedSystem

from ._state_app import Setup

NODES: Final = ["node1", "node2", "node3"]
TIMEOUT_S: Final = 30
_VALUES: Final = itertools.count(1)


class Write(NamedTuple):
    """An acknowledged write. The token is its position in the store's order."""

    token: int
    value: int


def check_writes(key: str, writes: Sequence[Write], values_read: set[int]) -> None:
    """Raise `RuntimeError` unless each write has its own token, and all reads returned the value of the last write."""
    if len({write.token for write in writes}) < len(writes):
        raise RuntimeError(f"two writes to {key} have the same token")
    if values_read != {max(writes).value}:
        raise RuntimeError(f"reads of {key} returned {values_read}, but its last write was {max(writes)}")


class Turn:
    """One measurement, and the results of its operations. An operation is a key and a value, which is None for a read."""

    def __init__(self, *, is_write: bool, callers: int, keys: int, seconds: float) -> None:
        self.callers = callers
        self._is_write, self._seconds = is_write, seconds
        self._keys = [f"k{number}" for number in range(keys)]
        self._results: list[tuple[str, int | None, int]] = []

    async def in_tasks(self, operate: Callable[[str, int | None], Awaitable[int]]) -> float:
        """Return the operations per second, with a task for each caller. `operate` returns a token, or the value read."""

        async def caller(operations: Iterator[tuple[str, int | None]]) -> None:
            for key, value in operations:
                self._results.append((key, value, await operate(key, value)))

        return await self._measure(caller)

    async def in_threads(self, operate: Callable[[str, int | None], int]) -> float:
        """Like `in_tasks`, with a thread for each caller."""

        def caller(operations: Iterator[tuple[str, int | None]]) -> None:
            for key, value in operations:
                self._results.append((key, value, operate(key, value)))

        with ThreadPoolExecutor(self.callers) as threads:
            return await self._measure(partial(asyncio.get_running_loop().run_in_executor, threads, caller))

    async def _measure(self, caller: Callable[..., Awaitable[None]]) -> float:
        await asyncio.gather(*(caller([(key, next(_VALUES))]) for key in self._keys))
        began = time.monotonic()
        keys = itertools.islice(itertools.cycle(self._keys), self.callers)
        await asyncio.gather(*(caller(self._operations(key, began + self._seconds)) for key in keys))
        rate = (len(self._results) - len(self._keys)) / (time.monotonic() - began)
        await asyncio.gather(*(caller([(key, None)]) for key in self._keys))
        self._audit()
        return rate

    def _operations(self, key: str, deadline: float) -> Iterator[tuple[str, int | None]]:
        while True:
            yield key, next(_VALUES) if self._is_write else None
            if time.monotonic() >= deadline:
                return

    def _audit(self) -> None:
        writes, values_read = defaultdict(list), defaultdict(set)
        for key, value, result in self._results:
            if value is None:
                values_read[key].add(result)
            else:
                writes[key].append(Write(result, value))
        for key in self._keys:
            check_writes(key, writes[key], values_read[key])


def _api(version: str, ways: dict[str, Callable[[Turn], Awaitable[float]]], is_ready: Callable[[], bool]) -> FastAPI:
    api = FastAPI()

    @api.get("/status")
    async def status() -> dict[str, Any]:
        return {"version": version, "is_ready": is_ready()}

    @api.post("/{way}")
    async def turn(way: str, load: dict[str, Any]) -> float:
        return await ways[way](Turn(**load))

    return api


async def distributed_system(setup: Setup) -> object:
    blocking = await asyncio.to_thread(synod.DistributedSystem, NODES, setup.cell, namespace="threads")
    system = AsyncDistributedSystem(NODES, setup.cell, namespace="tasks")
    await system.start()

    def request(key: str, value: int | None) -> synod.Request:
        return synod.Request("read", key) if value is None else synod.Request("write", key, value)

    def result(outcome: Any, value: int | None) -> int:  # noqa: ANN401 -- of a read or a write
        if not outcome:
            raise RuntimeError(f"a request was not handled: {outcome.reason}")
        return outcome.value if value is None else outcome.fencing_token

    def in_thread(key: str, value: int | None) -> int:
        return result(blocking.process_request(request(key, value)), value)

    async def in_task(key: str, value: int | None) -> int:
        return result(await system.process_request(request(key, value)), value)

    ways = {"threads": lambda turn: turn.in_threads(in_thread), "tasks": lambda turn: turn.in_tasks(in_task)}
    return _api(synod.__version__, ways, lambda: True)


async def kazoo(setup: Setup) -> object:
    from kazoo.client import KazooClient

    client = KazooClient(setup.store, timeout=TIMEOUT_S)
    client.start(TIMEOUT_S)
    created = set()

    def operate(key: str, value: int | None) -> int:
        if value is None:
            return int(client.get(f"/{key}")[0])
        if key not in created:
            client.ensure_path(f"/{key}/lock")
            created.add(key)
        lock = client.Lock(f"/{key}/lock")
        lock.assured_path = True  # saves a round trip, as reusing the lock would
        with lock:
            return client.set(f"/{key}", b"%d" % value).version

    return _api(metadata.version("kazoo"), {"threads": lambda turn: turn.in_threads(operate)}, lambda: client.connected)


def pysyncobj_conf(setup: Setup) -> tuple[Any, Callable[[int], None]]:
    """Return the settings of a node, and a function that tunes them for a number of callers, which is 0 between turns."""
    from pysyncobj import SyncObjConf

    own = setup.store.partition(",")[0]
    files = {"journalFile": f"{setup.name}.journal", "fullDumpFile": f"{setup.name}.dump"}
    timeouts = {"connectionRetryTime": 0.5, "raftMinTimeout": 2.0, "raftMaxTimeout": 3.0}
    conf = SyncObjConf(bindAddress=own, appendEntriesUseBatch=False, **timeouts, **files)
    defaults = conf.autoTickPeriod, conf.appendEntriesPeriod

    def tune(callers: int) -> None:
        """Shorten the periods only for a turn: an idle node with them takes CPU time from the other systems."""
        conf.autoTickPeriod, conf.appendEntriesPeriod = (0.001, 0.002) if callers else defaults
        conf.appendEntriesUseBatch = callers > 1  # the faster setting for each load

    return conf, tune


async def pysyncobj(setup: Setup) -> object:
    """One of three Raft nodes, as in `_state_app.pysyncobj`. Only the leader, which is the fastest, takes turns."""
    from pysyncobj import SyncObj, replicated

    own, *others = setup.store.split(",")
    conf, tune = pysyncobj_conf(setup)

    class Values(SyncObj):
        def __init__(self) -> None:
            super().__init__(own, others, conf)
            self.values: dict[str, int] = {}
            self.writes = 0

        @replicated
        def write(self, key: str, value: int) -> int:
            self.values[key] = value
            self.writes += 1
            return self.writes

    node = Values()

    def operate(key: str, value: int | None) -> int:
        return node.values[key] if value is None else node.write(key, value, sync=True, timeout=TIMEOUT_S)

    async def tuned(turn: Turn) -> float:
        tune(turn.callers)
        try:
            return await turn.in_threads(operate)
        finally:
            tune(0)

    return _api(metadata.version("pysyncobj"), {"threads": tuned}, lambda: node.getStatus()["leader"] == node.selfNode)
