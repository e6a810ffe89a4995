"""One run of the benchmark: the order of the systems, and the rows of the report.

A cell with the compiled core, one with the pure core, Debian's ZooKeeper and Debian's etcd have their data on the disk, and sync
before every acknowledgement. Each figure is the median of its turns, and a ratio is against the better of the two peers in the
same run. One row can vary by a third from one ten seconds to the next, for the peers as for synod. With `--tls`, the column
*plain* is the median of the ratios of neighboring turns, and *peer* the ratio to ZooKeeper over TLS.
"""

import asyncio
import math
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import median
from typing import Any, Final

from ._failover import gap_s, recover
from ._fanout import medians, rounds
from ._floor import REPLICAS as FLOOR_REPLICAS
from ._floor import Floor
from ._load import Measured
from ._proc import disk, resident_mib, sessions_allowed
from ._reconnect import RECONNECT, Reconnected, highest_round, reconnect
from ._report import OVER_TLS, machine, ratios, summary
from ._rows import LOCAL_READS, ROWS, Row, measure
from ._start import first_write_s, up_s
from ._steady import steady
from ._tls import TlsCell, TlsZooKeeper
from .peers import COMPILED_PYTHON, Etcd, Peer, SynodCell, ZooKeeper

COMPILED: Final = "synod (compiled)"
SYNOD: Final = "synod"
ZOOKEEPER: Final = "ZooKeeper"
ETCD: Final = "etcd"
OURS: Final = (COMPILED, SYNOD, COMPILED + OVER_TLS, SYNOD + OVER_TLS)
TRIES: Final = 3
SLICE_S: Final = 20.0
"""Length of the parts in which a long load is measured, because every latency is kept in memory until the end of a
part."""

WARM_UP: Final = Row("warm-up", "mixed", 64, 1)
NATIVE_WARM_UP_S_MAX: Final = 2.0
"""synod and etcd compile nothing while they run."""
HEADLINES: Final = ("write 1:1", "write 64:1")
"""The rows that get more turns."""


@dataclass(frozen=True)
class Effort:
    """The lengths and numbers of measurements.

    Args:
        turns: measurements of each row on each system.
        headline_turns: the same for the rows of `HEADLINES`.
        warm_s: load before each measurement, in seconds.
        measure_s: length of each measurement.
        warm_up_s: load on ZooKeeper before the first row, because a JVM compiles while it runs.
        faults: leaders to kill, and leaders to pause, in each system.
        watchers: for the watch fan-out.
        rounds: of the watch fan-out in each turn.
        starts: of an empty cell.
        znodes: for the memory rows.
        sessions: that are idle; 0 skips their rows.
        idle_s: time in which the cost of idle sessions is measured.
        reconnecting: clients that reconnect to one replica at the same time.
        full_load_s: time of full load on synod, in which no election should occur; 0 skips this.
    """

    turns: int = 5
    headline_turns: int = 9
    warm_s: float = 1.0
    measure_s: float = 4.0
    warm_up_s: float = 60.0
    faults: int = 20
    watchers: int = 1_000
    rounds: int = 20
    starts: int = 10
    znodes: int = 100_000
    sessions: int = 10_000
    idle_s: float = 20.0
    reconnecting: int = 500
    full_load_s: float = 600.0


QUICK: Final = Effort(
    turns=1,
    headline_turns=1,
    warm_s=0.2,
    measure_s=0.8,
    warm_up_s=2.0,
    faults=1,
    starts=1,
    znodes=20_000,
    sessions=1_000,
    idle_s=3.0,
    full_load_s=0.0,
)
SMOKE: Final = Effort(
    turns=1,
    headline_turns=1,
    warm_s=0.1,
    measure_s=0.3,
    warm_up_s=0.0,
    faults=1,
    watchers=50,
    rounds=3,
    starts=1,
    znodes=1_000,
    sessions=100,
    reconnecting=20,
    idle_s=0.5,
    full_load_s=0.5,
)


def make(
    name: str, directory: Path, replicas: int = 3, settings: Mapping[str, object] | None = None
) -> ZooKeeper | Etcd | SynodCell:
    """Create a system by its name, without starting it."""
    if name.startswith(ZOOKEEPER):
        return (TlsZooKeeper if name.endswith(OVER_TLS) else ZooKeeper)(directory, replicas)
    if name == ETCD:
        return Etcd(directory, replicas)
    kind = TlsCell if name.endswith(OVER_TLS) else SynodCell
    return kind(directory, replicas, settings=settings, pythons=(python_of(name),))


def python_of(name: str) -> str:
    """Return the interpreter of a variant of synod."""
    return str(COMPILED_PYTHON) if name.startswith(COMPILED) else sys.executable


class Bench:
    """One run of the benchmark.

    Args:
        names: the systems, synod first.
        effort: the lengths and numbers of measurements.
        replicas: of each system.
    """

    def __init__(self, names: Sequence[str], effort: Effort, *, replicas: int) -> None:
        self._names = names
        self._over_tls = any(name.endswith(OVER_TLS) for name in names)
        self._effort = effort
        self._replicas = replicas
        self._rows: list[dict[str, Any]] = []
        self._versions: dict[str, str] = {}

    def run(self, rows: Sequence[Row], *, only: Sequence[str] = ("",)) -> dict[str, Any]:
        """Measure these rows, and all other parts whose title contains one of `only`; return the report."""
        parts: tuple[tuple[str, Callable[[Path], None]], ...] = ((RECONNECT, self._reconnect_rows),)
        if not self._over_tls:
            parts = (
                ("watch fan-out", self._fan_out_row),
                ("empty cell to first write, synod up", self._start_rows),
                ("memory, CPU, idle sessions", self._steady_rows),
                ("leader killed", lambda directory: self._fault_row(directory, "leader killed", _kill)),
                ("leader silent", lambda directory: self._fault_row(directory, "leader silent", _silence)),
                ("false elections", self._full_load_row),
            )
        with tempfile.TemporaryDirectory(prefix="synod-bench-") as name:
            directory = Path(name)
            facts = machine() | {"disk": disk(directory), "replicas": self._replicas}
            if rows:
                self._load_rows(directory / "load", rows)
            for title, part in parts:
                if any(part in title for part in only):
                    part(directory / title.partition(",")[0].replace(" ", "-"))
        systems = {name: self._versions.get(name, "") for name in self._names}
        report = {
            "machine": facts,
            "systems": systems,
            "ours": [n for n in self._names if n in OURS],
            "rows": self._rows,
        }
        return report | ({"effort": asdict(self._effort)} if rows else {})

    def _make(self, name: str, directory: Path, reads: str = "linearizable") -> Peer:
        return make(name, directory / name.replace(" ", "-"), self._replicas, {"reads": reads})

    @contextmanager
    def _running(self, name: str, directory: Path) -> Iterator[Peer]:
        with self._make(name, directory) as system:
            self._versions.setdefault(name, system.version())
            yield system

    # -- load ------------------------------------------------------------------------------------------------

    def _load_rows(self, directory: Path, rows: Sequence[Row]) -> None:
        """Measure the systems in turns, A B C A B C, so that drift of the machine affects all; the others are idle.

        Synod is restarted for each read mode; the others run throughout.
        """
        with ExitStack() as stack:
            peers = {
                name: stack.enter_context(self._running(name, directory)) for name in self._names if name not in OURS
            }
            has_floor = self._replicas == FLOOR_REPLICAS and not self._over_tls
            floor = stack.enter_context(Floor(directory / "floor")) if has_floor else None
            self._warm_up(peers)
            for reads in dict.fromkeys(row.reads for row in rows):
                with ExitStack() as cells:
                    below = directory / reads
                    ours = {
                        name: cells.enter_context(self._make(name, below, reads))
                        for name in self._names
                        if name in OURS
                    }
                    self._versions |= {name: cell.version() for name, cell in ours.items()}
                    self._warm_up(ours)
                    for row in rows:
                        if row.reads == reads:
                            self._load_row(row, ours | peers, floor if row.has_floor else None)
                    if reads != LOCAL_READS:
                        values = {name: resident_mib(system) for name, system in (ours | peers).items()}
                        self._add("memory of a replica, after the load", "MiB", values, more_is_better=False)

    def _warm_up(self, systems: Mapping[str, Peer]) -> None:
        if self._effort.warm_up_s:
            for name, system in systems.items():
                with told(f"warm-up: {name}"):
                    most_s = math.inf if name.startswith(ZOOKEEPER) else NATIVE_WARM_UP_S_MAX
                    seconds = min(self._effort.warm_up_s, most_s)
                    measure(system, WARM_UP, warm_s=0.0, measure_s=seconds)

    def _load_row(self, row: Row, systems: Mapping[str, Peer], floor: Floor | None) -> None:
        found: dict[str, list[Measured]] = defaultdict(list)
        least: list[Measured] = []
        for _ in range(self._effort.headline_turns if row.title in HEADLINES else self._effort.turns):
            for name, system in systems.items():
                with told(f"{row.title}: {name}"):
                    found[name].append(self._measured(name, system, row))
            if floor is not None:
                with told(f"{row.title}: floor"):
                    least.append(self._measured("floor", floor, row))

        def medians_of(figure: Callable[[Measured], float]) -> dict[str, float]:
            return {name: median(figure(one) for one in runs) for name, runs in found.items()}

        self._add(row.title, "1/s", medians_of(lambda one: one.rate), more_is_better=True)
        self._rows[-1] |= {
            "reads": row.reads,
            "p50_ms": medians_of(lambda one: one.p50_us / 1_000),
            "p99_ms": medians_of(lambda one: one.p99_us / 1_000),
            "max_ms": medians_of(lambda one: one.max_us / 1_000),
            "generator_cores": medians_of(lambda one: one.generator),
            "servers_cpu_us": medians_of(lambda one: one.cost_us),
            "others_cores": medians_of(lambda one: one.others),
            "samples": {name: [round(one.rate) for one in runs] for name, runs in found.items()},
        }
        if self._over_tls:
            self._rows[-1]["over_plain"] = {
                name: median(one.rate / plain.rate for one, plain in zip(runs, found[without], strict=True))
                for name, runs in found.items()
                if (without := name.removesuffix(OVER_TLS)) != name and without in found
            }
        if least:
            self._rows[-1]["floor"] = {
                "rate": median(one.rate for one in least),
                "servers_cpu_us": median(one.cost_us for one in least),
                "generator_cores": median(one.generator for one in least),
            }

    def _measured(self, name: str, system: Peer, row: Row) -> Measured:
        """Do one measurement.

        Repeat it if a server closes a connection, because an error would discard all earlier rows.
        """
        for tries_left in range(TRIES - 1, -1, -1):
            try:
                return measure(system, row, warm_s=self._effort.warm_s, measure_s=self._effort.measure_s)
            except (OSError, RuntimeError) as failure:
                if not tries_left:
                    raise
                print(f"{row.title}: {name}: {failure}; once more", file=sys.stderr)
        raise AssertionError

    # -- watches, starts, idleness ---------------------------------------------------------------------------

    def _fan_out_row(self, directory: Path) -> None:
        """Also measure bare sockets, which shows the share of the kernel and of this generator."""
        watchers = sessions_allowed(self._effort.watchers)
        found: dict[str, list[tuple[float, float]]] = defaultdict(list)
        with ExitStack() as stack:
            running: dict[str, Peer | None] = {
                name: stack.enter_context(self._running(name, directory)) for name in self._names
            }
            for _ in range(self._effort.turns):
                for name, system in (running | {"bare sockets": None}).items():
                    with told(f"watch fan-out: {name}"), rounds(system, watchers) as fan_out:
                        fan_out.one()
                        found[name] += [fan_out.one() for _ in range(self._effort.rounds)]
        results = {name: medians(samples) for name, samples in found.items()}
        bare = results.pop("bare sockets")
        values = {name: 1_000 * result.sent_s for name, result in results.items()}
        self._add(f"watch fan-out, {watchers:,} watchers", "ms", values, more_is_better=False)
        self._rows[-1] |= {
            "after_acknowledgement_ms": {name: 1_000 * result.acknowledged_s for name, result in results.items()},
            "bare_sockets_ms": 1_000 * bare.sent_s,
            "note": f"bare sockets {1_000 * bare.sent_s:.1f} ms",
        }

    def _start_rows(self, directory: Path) -> None:
        found: dict[str, list[float]] = defaultdict(list)
        ups: dict[str, list[float]] = defaultdict(list)
        for number in range(self._effort.starts):
            for name in self._names:
                with told(f"empty cell to first write: {name}"):
                    found[name].append(first_write_s(self._make(name, directory / str(number))))
                    if name in OURS:
                        below = directory / f"{number}-up-{name.replace(' ', '-')}"
                        below.mkdir(parents=True)
                        ups[name].append(up_s(below, python_of(name)))
        self._add("empty cell to first write", "s", summary(found), more_is_better=False)
        self._add("`synod up` to first write", "s", summary(ups), more_is_better=False)

    def _steady_rows(self, directory: Path) -> None:
        """Run one system after the other, so that they do not affect each other's memory and CPU."""
        effort = self._effort
        sessions = sessions_allowed(effort.sessions)
        found: dict[str, tuple[str, dict[str, float]]] = {}
        for name in self._names:
            with told(f"memory and idle sessions: {name}"), self._running(name, directory) as system:
                costs = steady(system, znodes=effort.znodes, sessions=sessions, seconds=effort.idle_s)
                for title, (unit, value) in costs.items():
                    found.setdefault(title, (unit, {}))[1][name] = value
        for title, (unit, values) in found.items():
            self._add(title, unit, values, more_is_better=False)

    def _reconnect_rows(self, directory: Path) -> None:
        """Close the connections of all clients of the leader, and let them reconnect at the same time."""
        clients = sessions_allowed(self._effort.reconnecting)
        found: dict[str, list[Reconnected]] = defaultdict(list)
        with ExitStack() as stack:
            running = {name: stack.enter_context(self._running(name, directory)) for name in self._names}
            for _ in range(self._effort.turns):
                for name, system in running.items():
                    with told(f"{clients} {RECONNECT}: {name}"):
                        found[name].append(reconnect(system, clients))
        title = f"{clients} {RECONNECT}"
        rates = {name: median(one.rate for one in runs) for name, runs in found.items()}
        self._add(title, "1/s", rates, more_is_better=True)
        ours = {name: runs for name, runs in found.items() if name in OURS}
        gaps = {name: max(one.gap_s for one in runs) for name, runs in ours.items()}
        self._add(f"{title}: longest gap between heartbeats", "s", gaps, more_is_better=False)
        elections = {name: float(sum(one.elections for one in runs)) for name, runs in ours.items()}
        self._add(f"{title}: elections", "elections", elections, more_is_better=False)

    # -- faults ----------------------------------------------------------------------------------------------

    def _fault_row(self, directory: Path, title: str, fault: Callable[[Peer, int], None]) -> None:
        faults = self._effort.faults
        if not faults:
            return
        gaps: dict[str, list[float]] = defaultdict(list)
        for name in self._names:
            with self._running(name, directory) as system:
                for number in range(faults):
                    with told(f"{title} {number + 1} of {faults}: {name}"):
                        gaps[name].append(asyncio.run(gap_s(system, lambda leader, s=system: fault(s, leader))))
                        recover(system)
        self._add(f"{title}: median gap", "s", summary(gaps), more_is_better=False)
        worst = {name: max(values) for name, values in gaps.items()}
        self._add(f"{title}: worst gap", "s", worst, more_is_better=False)
        self._rows[-1]["gaps_s"] = {name: [round(gap, 3) for gap in values] for name, values in gaps.items()}

    def _full_load_row(self, directory: Path) -> None:
        """Check for elections under full load, which are all false: nothing fails."""
        seconds = self._effort.full_load_s
        if not seconds:
            return
        row = next(row for row in ROWS if row.title == "write 16:32")
        raised, rates = {}, {}
        for name in [name for name in self._names if name in OURS]:
            with told(f"full load, {seconds:.0f} s: {name}"), self._make(name, directory) as cell:
                before, began = highest_round(cell), time.monotonic()
                slices = []
                while time.monotonic() - began < seconds:
                    slices.append(measure(cell, row, warm_s=0.0, measure_s=min(seconds, SLICE_S)).rate)
                rates[name] = median(slices)
                raised[name] = float(highest_round(cell) - before)
        if raised:
            self._add(f"false elections in {seconds:.0f} s of {row.title}", "elections", raised, more_is_better=False)
            self._rows[-1]["note"] = " / ".join(f"{rate:,.0f} writes a second" for rate in rates.values())

    def _add(self, title: str, unit: str, values: dict[str, float], *, more_is_better: bool) -> None:
        self._rows.append(
            {
                "title": title,
                "unit": unit,
                "values": values,
                "ratios": ratios(values, OURS, more_is_better=more_is_better),
            }
        )


def _kill(system: Peer, leader: int) -> None:
    system.processes.kill(leader)


def _silence(system: Peer, leader: int) -> None:
    system.processes.pause(leader)


@contextmanager
def told(text: str) -> Iterator[None]:
    """Show on a terminal what is being measured."""
    if sys.stderr.isatty():
        sys.stderr.write(f"\r\x1b[K{text}")
    yield
    if sys.stderr.isatty():
        sys.stderr.write("\r\x1b[K")
