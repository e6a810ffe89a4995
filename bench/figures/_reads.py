"""Compares cached reads and bulk calls. docs/reference/performance.md states the method, and `_reads_app` has the calls."""

from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from bench._keyed_systems import KAZOO
from bench._reads_app import COUNT, WATCHES
from bench._state_systems import PySyncObj, SyncedRedis
from bench._timers_systems import patient_cell
from bench.peers import Peer, ZooKeeper

from ._increments import Counters
from ._requests import raft_addresses, warm
from ._rounds import Effort, Result, require, take_turns


class Row(NamedTuple):
    """A way of `_reads_app`, and what its caller can rely on."""

    system: str
    way: str
    promise: str


_CACHED: Final = "At most 1 s old; the caller gets a copy"
_UNBOUNDED: Final = "No bound on the age; no copy"
ROWS: Final = {
    "`read`": Row("synod", "read", "Linearizable"),
    "`read` with `max_age=1`": Row("synod", "cached", _CACHED),
    "`read` with `max_age=1`, asyncio": Row("synod", "cached-in-task", _CACHED),
    "Redis, `GET`": Row("Redis", "read", "The latest value of one server"),
    "kazoo, `get`": Row("kazoo", "read", "No bound on the age"),
    "kazoo, a dict that `DataWatch` updates": Row("kazoo", "cached", _UNBOUNDED),
    "PySyncObj, `ReplDict.get`": Row("PySyncObj", "cached", _UNBOUNDED),
    "A loop of `write`": Row("synod", "write-each", "Synced on a majority, in order"),
    "`write_many`": Row("synod", "write-many", "Synced on a majority; not atomic"),
    "Redis, `MSET`": Row("Redis", "write-many", "Synced on one server; atomic"),
    "`keys`, and a loop of `read`": Row("synod", "read-each", "Has all earlier writes; not a snapshot"),
    "`items`": Row("synod", "items", "Has all earlier writes; not a snapshot"),
    "`write` beside 100 watches of prefixes, asyncio": Row(
        "synod", "watched", "Synced on a majority, and delivered to one watch"
    ),
}


class Readers(Counters):
    """Processes of `_reads_app`, whose ways handle `count` keys. The process that uses the leader takes the turns."""

    module = "bench._reads_app"

    def __init__(
        self, directory: Path, app: str, stores: Sequence[str], count: int, environment: Mapping[str, str] | None = None
    ) -> None:
        super().__init__(directory, app, stores=stores, environment={**(environment or {}), COUNT: str(count)})
        self._count = count

    def costs(self, servers: Peer, way: str, seconds: float) -> dict[str, float]:
        """Take a turn, and return its costs for one key."""
        turn = self.turn(servers, way, processes=1, threads=1, seconds=seconds, step=int(way.startswith("write")))
        count = WATCHES if way == "watched" else self._count
        return {name: cost / count for name, cost in turn.items() if name != "rate"}


def compare(directory: Path, effort: Effort) -> Result:
    require(PySyncObj.missing(), KAZOO.missing(), SyncedRedis.missing())
    with (
        patient_cell(directory) as (cell, environment),
        ZooKeeper(directory / "zookeeper") as zookeeper,
        SyncedRedis(directory / "redis", 1) as redis,
        Readers(directory / "synod", "distributed_system", cell.hosts.split(","), effort.size, environment) as ours,
        Readers(directory / "kazoo", "kazoo", zookeeper.hosts.split(","), effort.size) as kazoo,
        Readers(directory / "redis-py", "redis", [redis.hosts], effort.size) as redis_py,
        Readers(directory / "pysyncobj", "pysyncobj", raft_addresses(), effort.size) as pysyncobj,
    ):
        warm(zookeeper, effort.jvm_warm_s)
        turns = {
            "synod": partial(ours.costs, cell),
            "kazoo": partial(kazoo.costs, zookeeper),
            "Redis": partial(redis_py.costs, redis),
            "PySyncObj": partial(pysyncobj.costs, pysyncobj),
        }
        cases = {title: partial(turns[row.system], row.way, effort.turn_s) for title, row in ROWS.items()}
        for case in cases.values():  # an uncounted round, which creates the keys before they are listed
            case()
        peers = {"PySyncObj": pysyncobj, "kazoo": kazoo, "ZooKeeper": zookeeper, "Redis": redis, "redis-py": redis_py}
        return Result(take_turns(cases, effort.turns), {name: peer.version() for name, peer in peers.items()})
