"""Compares `process_request` on named nodes with an earlier release, with PySyncObj, and with kazoo on ZooKeeper."""

from __future__ import annotations

import sys
import urllib.error
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, Final

from ._keyed_systems import KAZOO
from ._load import drive
from ._releases import RELEASE, synod_cell, unpack_release
from ._report import table, two_digits
from ._rounds import Effort, is_installed, ratio, take_turns
from ._state_systems import PySyncObj, app_command
from ._timers_systems import request
from ._zookeeper import ZooKeeperClient
from .peers import Peer, ZooKeeper, free_ports

_LOADS: Final = {
    "Writes, 1 caller": {"is_write": True, "callers": 1, "keys": 1},
    "Writes, 32 callers, 32 keys": {"is_write": True, "callers": 32, "keys": 32},
    "Writes, 32 callers, one key": {"is_write": True, "callers": 32, "keys": 1},
    "Reads, 32 callers, 32 keys": {"is_write": False, "callers": 32, "keys": 32},
}
_PYSYNCOBJ: Final = "PySyncObj (no disk sync)"


class Callers(Peer):
    """Processes of `_requests_app`, one for each of `stores`. The first that is ready takes the turns."""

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
            command = app_command(f"bench._requests_app:{app}", f"{directory}/{port}", port, cell=cell, store=store)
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

    def rate(self, way: str, load: Mapping[str, Any]) -> float:
        """Take a turn, and return its operations per second. Raise `RuntimeError` if it fails its audit."""
        while (number := self.leader()) is None:
            self.wait_serving()
        try:
            return request(self.ports[number], "POST", f"/{way}", load)
        except urllib.error.HTTPError as error:
            self.version()  # the process logs the cause after its response, and before the next one
            raise RuntimeError(f"a turn of {self.name} failed: {self.processes.output(number)}") from error


def _warm(zookeeper: ZooKeeper, seconds: float) -> None:
    """Make the JVMs compile their code. kazoo is too slow to send enough requests for that."""
    with ExitStack() as connected:
        clients = []
        for number in range(24):
            client = ZooKeeperClient(zookeeper.ports[number % 3], number, b"1", ("lock", "write")[number % 2])
            clients.append(connected.enter_context(closing(client)))
            client.prepare()
        drive(clients, 1, 0, seconds, cost=float)


def _start(running: ExitStack, directory: Path, effort: Effort) -> tuple[dict[str, Callers], list[str]]:
    """Start all systems that are installed. Return their callers, and their versions."""
    systems, versions = {}, []
    for name, source in {"synod": None, RELEASE: unpack_release(directory / "source")}.items():
        cell, environment = running.enter_context(synod_cell(directory / name, source))
        callers = Callers(directory / name / "callers", "distributed_system", cell=cell.hosts, environment=environment)
        systems[name] = running.enter_context(callers)
        assert cell.version().startswith(callers.version()), "the callers must be of their cell's release"
        versions.append(f"synod {cell.version()}")
    if is_installed("PySyncObj", PySyncObj.missing()):
        nodes = [f"127.0.0.1:{port}" for port in free_ports(3)]
        own_first = [",".join(nodes[number:] + nodes[:number]) for number in range(3)]
        systems[_PYSYNCOBJ] = running.enter_context(Callers(directory / "pysyncobj", "pysyncobj", stores=own_first))
        versions.append(f"PySyncObj {systems[_PYSYNCOBJ].version()}")
    if is_installed("kazoo", KAZOO.missing()):
        zookeeper = running.enter_context(ZooKeeper(directory / "zookeeper"))
        _warm(zookeeper, effort.jvm_warm_s)
        systems["kazoo"] = running.enter_context(Callers(directory / "kazoo", "kazoo", stores=[zookeeper.hosts]))
        versions.append(f"kazoo {systems['kazoo'].version()}, ZooKeeper {zookeeper.version()}")
    return systems, versions


def _table(head: str, way: str, systems: Mapping[str, Callers], effort: Effort) -> str:
    others, rows = [name for name in systems if name != "synod"], []
    for title, load in _LOADS.items():
        print(f"{way}: {title}", file=sys.stderr)
        cases = {
            name: partial(callers.rate, way, {**load, "seconds": effort.turn_s})
            for name, callers in systems.items()
            if load["is_write"] or name != _PYSYNCOBJ  # whose read is a lookup in a dict, which may be stale
        }
        rates = take_turns(cases, effort.turns)
        ratios = [ratio(rates["synod"], rates[name]) if name in rates else "not compared" for name in others]
        rows.append([title, two_digits(median(rates["synod"])), *ratios])
    return table([head, "Per second", *(f"Relative to {name}" for name in others)], rows)


def compare(directory: Path, effort: Effort) -> str:
    """Measure, and return the tables."""
    with ExitStack() as running:
        systems, versions = _start(running, directory, effort)
        releases = {name: systems[name] for name in ("synod", RELEASE)}
        threads = _table("`DistributedSystem`", "threads", systems, effort)
        tasks = _table("`AsyncDistributedSystem`", "tasks", releases, effort)
    return f"{threads}\n\n{tasks}\n\nVersions: {', '.join(versions)}."
