"""The throughput and memory of a cell, of ZooKeeper and of etcd, all with TLS. The cell's variants take turns in the same rounds."""

import gc
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import asdict, replace
from functools import partial, reduce
from operator import add
from pathlib import Path
from typing import Final

from bench import _state_limits, state
from bench._bench import TRIES
from bench._fill import fill
from bench._load import Client, drive
from bench._proc import resident_mib, servers_cpu_s, sessions_allowed
from bench._rows import VALUE_BYTES, Row, clients_of
from bench._sessions import Sessions
from bench._steady import SETTLE_S
from bench._tls import TlsCell, TlsEtcd, TlsZooKeeper
from bench.peers import Peer, SynodCell

from ._rounds import Effort, Result, take_turns

SYSTEMS: Final = {"synod": TlsCell, "ZooKeeper": TlsZooKeeper, "etcd": TlsEtcd}
VARIANTS: Final = {
    "Pure Python": partial(TlsCell, pythons=[str(Path(__file__).parents[2] / ".venv" / "bin" / "python")]),
    "Without TLS": SynodCell,
    "Five replicas": partial(TlsCell, replicas=5),
}
LOADS: Final = (
    Row("Writes, 1 client", "write", 1, 1),
    Row("Writes, 64 clients", "write", 64, 1),
    Row("Writes, 16 clients with 32 in flight each", "write", 16, 32),
    Row("Linearizable reads, 64 clients", "read linearizable", 64, 1),
    Row("Lock and unlock, 16 clients", "lock", 16, 1),
    Row("Writes of 10 KB, 64 clients", "write", 64, 1, 10_000),  # last, because it causes snapshots
)
_LEAD_IN: Final = 1 / 3
"""Unmeasured load before each turn, as a share of the turn."""


def throughput(directory: Path, effort: Effort) -> Result:
    gc.disable()  # its pauses would look like latency of the servers
    with ExitStack() as running:
        running.callback(gc.enable)
        systems = {name: running.enter_context(kind(directory / name)) for name, kind in (SYSTEMS | VARIANTS).items()}
        assert "pure" in systems["Pure Python"].version()
        loads = [replace(row, connections=min(row.connections, effort.connections_max)) for row in LOADS]
        for name, system in systems.items():
            if name == "ZooKeeper":
                _warm_up(system, loads[1:-1], effort.jvm_warm_s)
            else:
                _warm_up(system, loads[2:3], effort.turn_s)
        turns = {}
        for row in loads:
            print(f"measuring: {row.title}", file=sys.stderr)
            turns |= _rounds(systems, row, effort)
        return Result(turns, {name: systems[name].version() for name in ("ZooKeeper", "etcd")})


def _warm_up(system: Peer, rows: Sequence[Row], seconds: float) -> None:
    for row in rows:
        with ExitStack() as stack:
            _Connections(system, row, stack).turn(seconds / len(rows) / (1 + _LEAD_IN))


def _rounds(systems: Mapping[str, Peer], row: Row, effort: Effort) -> dict[str, list[dict[str, float]]]:
    with ExitStack() as stack:
        cases = {
            f"{row.title}: {name}": _Connections(system, row, stack.enter_context(ExitStack()))
            for name, system in systems.items()
        }
        return take_turns({title: partial(case.turn, effort.turn_s) for title, case in cases.items()}, effort.turns)


class _Connections:
    """The clients of one load on one system. They stay connected between turns, because handshakes take longer than a turn.

    A lone client uses each server for an equal time, since a write has fewer hops at the leader.
    """

    def __init__(self, system: Peer, row: Row, stack: ExitStack) -> None:
        self._system, self._row, self._stack = system, row, stack
        self._groups: list[Sequence[Client]] = []

    def turn(self, seconds: float, tries: int = TRIES) -> dict[str, float]:
        """Measure once. Repeat the turn if a server closes a connection or stalls, and record how often that happened."""
        system, row = self._system, self._row
        places = system.replicas if row.connections == 1 else 1
        try:
            self._groups = self._groups or [
                self._stack.enter_context(clients_of(system, row, first)) for first in range(places)
            ]
            each_s, cost = seconds / places, partial(servers_cpu_s, system)
            runs = [drive(clients, row.pipe, each_s * _LEAD_IN, each_s, cost=cost) for clients in self._groups]
            if any(client.waiting() for clients in self._groups for client in clients):
                raise RuntimeError("a request got no response")  # ZooKeeper can forget one: see `nudge`
            return asdict(reduce(add, runs).measured()) | {"retries": TRIES - tries}
        except (OSError, RuntimeError) as failure:
            if tries == 1:
                raise
            print(f"{row.title}: {system.name}: {failure}; retrying", file=sys.stderr)
            self._stack.close()
            self._groups = []
            system.wait_serving()
            return self.turn(2 * seconds, tries - 1)


def memory(directory: Path, effort: Effort) -> Result:
    """Measure the resident memory of the largest server. Each case gets new servers."""
    turns = {}
    for name, kind in SYSTEMS.items():
        with kind(directory / name) as system:
            filled = 0
            for title, size in {"empty": 0, "filled": effort.size, "large": 10 * effort.size}.items():
                if title == "large" and name != "synod":
                    continue
                if size:
                    fill(system, filled, size, b"x" * VALUE_BYTES)
                filled = size
                time.sleep(SETTLE_S)  # servers free memory without an event
                turns[f"{title}: {name}"] = [{"znodes": size, "mib": resident_mib(system)}]
    for title, kind, count in (
        ("session", TlsCell, effort.size // 100),
        ("plaintext session", SynodCell, effort.size // 10),
    ):
        with kind(directory / title) as cell:
            before_mib = resident_mib(cell)
            with Sessions(cell.ports, sessions_allowed(count), 60_000, cell.tls) as idle:
                turns[title] = [{"bytes": (resident_mib(cell) - before_mib) * 2**20 / len(idle.sockets)}]
    with SynodCell(directory / "state") as cell:
        turns["key"] = [
            {"bytes": _state_limits.memory(cell, state.FULL._replace(stored_keys=effort.size))["key_bytes"]}
        ]
    return Result(turns)
