"""Compares ways to increment one key. docs/reference/performance.md states the method, and `_increments_app` has the ways."""

import time
import urllib.error
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final

from bench._keyed_systems import KAZOO
from bench._proc import servers_cpu_s
from bench._state_systems import PySyncObj
from bench._timers_systems import patient_cell, request
from bench.peers import Peer, SynodCell, ZooKeeper, four_letter_word

from ._requests import Callers, raft_addresses, warm
from ._rounds import Effort, Result, require, take_turns

LOADS: Final = {
    "1 process, 1 thread": (1, 1),
    "1 process, 16 threads": (1, 16),
    "3 processes, 1 thread each": (3, 1),
    "3 processes, 8 threads each": (3, 8),
}
OURS: Final = {"`update`": ("synod", "update"), "`get_lock`": ("synod", "lock")}
WAYS: Final = OURS | {
    "kazoo, `Lock`": ("kazoo", "lock"),
    "kazoo, versioned write": ("kazoo", "update"),
    "PySyncObj": ("PySyncObj", "update"),
}


class Counters(Callers):
    """Processes of `_increments_app`. Each uses the server with its own number."""

    module = "bench._increments_app"

    def turn(
        self, servers: Peer, way: str, *, processes: int, threads: int, seconds: float, step: int = 1
    ) -> dict[str, float]:
        """Take a turn, and return its figures. Raise `RuntimeError` unless each call added `step` to the counter."""
        while (leader := servers.leader()) is None:
            servers.wait_serving()
        numbers = [(leader + offset) % self.replicas for offset in range(processes)]

        def costs() -> dict[str, float]:
            found = {"cpu_us": 1e6 * sum(map(servers_cpu_s, {self, servers}))}
            if isinstance(servers, SynodCell):
                found["transactions"] = _zxid(servers.ports[leader])
            return found

        first = self._post(numbers, f"/prepare?threads={threads}")[0]
        before, began = costs(), time.monotonic()
        count = sum(self._post(numbers, f"/turn?way={way}&threads={threads}&seconds={seconds}"))
        took_s, after = time.monotonic() - began, costs()
        if (values := set(self._post(numbers, "/prepare?threads=0"))) != {first + step * count}:
            raise RuntimeError(f"{count} calls of {self.name} changed the counter from {first} to {values}")
        return {"rate": count / took_s} | {name: (after[name] - before[name]) / count for name in before}

    def _post(self, numbers: Sequence[int], path: str) -> list[int]:
        def post(number: int) -> int:
            try:
                return request(self.ports[number], "POST", path)
            except urllib.error.HTTPError as error:
                self.leader()  # the process logs the cause after its response, and before the next one
                raise RuntimeError(f"a turn of {self.name} failed: {self.processes.output(number)}") from error

        with ThreadPoolExecutor(len(numbers)) as pool:
            return list(pool.map(post, numbers))


def _zxid(port: int) -> int:
    return int(four_letter_word(port, b"srvr").partition("Zxid: ")[2].split()[0], 16)


def compare(directory: Path, effort: Effort) -> Result:
    require(PySyncObj.missing(), KAZOO.missing())
    with (
        patient_cell(directory) as (cell, environment),
        ZooKeeper(directory / "zookeeper") as zookeeper,
        Counters(
            directory / "synod", "distributed_system", stores=cell.hosts.split(","), environment=environment
        ) as ours,
        Counters(directory / "kazoo", "kazoo", stores=zookeeper.hosts.split(",")) as kazoo,
        Counters(directory / "pysyncobj", "pysyncobj", stores=raft_addresses()) as pysyncobj,
    ):
        warm(zookeeper, effort.jvm_warm_s)
        turns = {
            "synod": partial(ours.turn, cell),
            "kazoo": partial(kazoo.turn, zookeeper),
            "PySyncObj": partial(pysyncobj.turn, pysyncobj),  # its callers run inside its servers
        }
        cases = {
            f"{load}: {title}": partial(turns[system], way, processes=processes, threads=threads, seconds=effort.turn_s)
            for load, (processes, threads) in LOADS.items()
            for title, (system, way) in WAYS.items()
        }
        versions = {"PySyncObj": pysyncobj.version(), "kazoo": kazoo.version(), "ZooKeeper": zookeeper.version()}
        return Result(take_turns(cases, effort.turns), versions)
