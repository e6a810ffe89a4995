"""Compares `process_request` on named nodes with PySyncObj, and with kazoo on ZooKeeper.

The cell is three separate processes. Each write must get its own token, and each read must return the value with the highest token.
PySyncObj's callers run in the leader of three nodes, with ticks of 1 ms, appends every 2 ms, and batching for more than one caller.
The three ZooKeeper servers are warmed up first.
"""

import urllib.error
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any, Final

from bench._keyed_systems import KAZOO
from bench._load import drive
from bench._state_systems import PySyncObj, app_command
from bench._timers_systems import patient_cell, request
from bench._zookeeper import ZooKeeperClient
from bench.peers import Peer, ZooKeeper, free_ports

from ._rounds import Effort, Result, require, take_turns

LOADS: Final = {
    "Writes, 32 callers, 32 keys": {"is_write": True, "callers": 32, "keys": 32},
    "Writes, 32 callers, one key": {"is_write": True, "callers": 32, "keys": 1},
    "Reads, 32 callers, 32 keys": {"is_write": False, "callers": 32, "keys": 32},
}


class Callers(Peer):
    """Processes of `_requests_app`, one for each of `stores`. The first that is ready takes the turns."""

    module = "bench._requests_app"

    def __init__(
        self,
        directory: Path,
        app: str,
        *,
        cell: str = "",
        stores: Sequence[str] = ("",),
        environment: Mapping[str, str] | None = None,
    ) -> None:
        super().__init__(directory, len(stores))
        self.name, self.ports = app, free_ports(len(stores))
        for port, store in zip(self.ports, stores, strict=True):
            command = app_command(f"{self.module}:{app}", f"{directory}/{port}", port, cell=cell, store=store)
            self.processes.add(command, environment)

    def begin(self) -> None:
        for number in range(self.replicas):
            self.processes.start(number)

    def leader(self) -> int | None:
        try:
            ready = [request(port, "GET", "/status")["is_ready"] for port in self.ports]
        except OSError:
            return None
        return ready.index(True) if any(ready) else None

    def serving(self) -> bool:
        return self.leader() is not None

    def version(self) -> str:
        return request(self.ports[0], "GET", "/status")["version"]

    def rate(self, way: str, load: Mapping[str, Any]) -> dict[str, float]:
        """Take a turn, and return its operations per second. Raise `RuntimeError` if it fails its audit."""
        while (number := self.leader()) is None:
            self.wait_serving()
        try:
            return {"rate": request(self.ports[number], "POST", f"/{way}", load)}
        except urllib.error.HTTPError as error:
            self.version()  # the process logs the cause after its response, and before the next one
            raise RuntimeError(f"a turn of {self.name} failed: {self.processes.output(number)}") from error


def warm(zookeeper: ZooKeeper, seconds: float) -> None:
    """Make the JVMs compile their code. kazoo is too slow to send enough requests for that."""
    with ExitStack() as connected:
        clients = []
        for number in range(24):
            client = ZooKeeperClient(zookeeper.ports[number % 3], number, b"1", ("lock", "write")[number % 2])
            clients.append(connected.enter_context(closing(client)))
            client.prepare()
        drive(clients, 1, 0, seconds, cost=float)


def raft_addresses() -> list[str]:
    """Return the addresses of three PySyncObj nodes for each of them, with its own address first."""
    nodes = [f"127.0.0.1:{port}" for port in free_ports(3)]
    return [",".join(nodes[number:] + nodes[:number]) for number in range(3)]


def compare(directory: Path, effort: Effort) -> Result:
    require(PySyncObj.missing(), KAZOO.missing())
    with (
        patient_cell(directory) as (cell, environment),
        ZooKeeper(directory / "zookeeper") as zookeeper,
        Callers(directory / "synod", "distributed_system", cell=cell.hosts, environment=environment) as ours,
        Callers(directory / "pysyncobj", "pysyncobj", stores=raft_addresses()) as pysyncobj,
        Callers(directory / "kazoo", "kazoo", stores=[zookeeper.hosts]) as kazoo,
    ):
        warm(zookeeper, effort.jvm_warm_s)
        systems = {"threads": ours, "tasks": ours, "PySyncObj": pysyncobj, "kazoo": kazoo}
        turns = {}
        for title, load in LOADS.items():
            cases = {
                f"{title}: {name}": partial(
                    callers.rate, "tasks" if name == "tasks" else "threads", {**load, "seconds": effort.turn_s}
                )
                for name, callers in systems.items()
                if load["is_write"] or callers is not pysyncobj  # whose read is a lookup in a dict, which may be stale
            }
            turns |= take_turns(cases, effort.turns)
        return Result(turns, {"PySyncObj": pysyncobj.version(), "kazoo": kazoo.version()})
