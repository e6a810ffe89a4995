"""Compares the writes, reads and locks of one thread. bench/README.md states the method, and `_single_calls_app` has the calls."""

from functools import partial
from pathlib import Path
from typing import Final

from bench._keyed_systems import KAZOO
from bench._state_systems import PySyncObj, SyncedRedis
from bench._timers_systems import patient_cell
from bench.peers import Peer, ZooKeeper

from ._increments import Counters
from ._requests import raft_addresses, warm
from ._rounds import Effort, Result, require, take_turns

CALLS: Final = {
    "Write": "write",
    "Read": "read",
    "Lock and unlock, one key": "lock",
    "Lock and unlock, a new key each time": "lock_new",
    "Locked write, one key": "locked_write",
    "Locked write, a new key each time": "locked_write_new",
}
SYSTEMS: Final = ("synod in process", "synod on a cell", "kazoo on ZooKeeper", "Redis", "PySyncObj")


class SingleCallers(Counters):
    """Processes of `_single_calls_app`. The process that uses the leader takes the turns."""

    module = "bench._single_calls_app"

    def repeat(self, servers: Peer, call: str, seconds: float) -> dict[str, float]:
        return self.turn(servers, call, processes=1, threads=1, seconds=seconds, step=1 if "write" in call else 0)


def compare(directory: Path, effort: Effort) -> Result:
    require(PySyncObj.missing(), KAZOO.missing(), SyncedRedis.missing())
    with (
        patient_cell(directory) as (cell, environment),
        ZooKeeper(directory / "zookeeper") as zookeeper,
        SyncedRedis(directory / "redis", 1) as redis,
        SingleCallers(directory / "in-process", "distributed_system") as in_process,
        SingleCallers(
            directory / "synod", "distributed_system", stores=cell.hosts.split(","), environment=environment
        ) as on_cell,
        SingleCallers(directory / "kazoo", "kazoo", stores=zookeeper.hosts.split(",")) as kazoo,
        SingleCallers(directory / "redis-py", "redis", stores=[redis.hosts]) as redis_py,
        SingleCallers(directory / "pysyncobj", "pysyncobj", stores=raft_addresses()) as pysyncobj,
    ):
        warm(zookeeper, effort.jvm_warm_s)
        turns = [
            partial(in_process.repeat, in_process),
            partial(on_cell.repeat, cell),
            partial(kazoo.repeat, zookeeper),
            partial(redis_py.repeat, redis),
            partial(pysyncobj.repeat, pysyncobj),
        ]
        cases = {
            f"{title}: {system}": partial(turn, call, effort.turn_s)
            for title, call in CALLS.items()
            for system, turn in zip(SYSTEMS, turns, strict=True)
        }
        for case in cases.values():  # an uncounted round, which creates the key before it is read
            case()
        peers = {"PySyncObj": pysyncobj, "kazoo": kazoo, "ZooKeeper": zookeeper, "Redis": redis, "redis-py": redis_py}
        return Result(take_turns(cases, effort.turns), {name: peer.version() for name, peer in peers.items()})
