"""The cost of an operation with growing numbers of znodes, sessions and watches, and the longest pause.

This measures only synod, and is separate from `make bench`, because creating a million znodes takes long.

Each point is the cheapest of several short turns. A size is measured when the replicas are at rest after the fill. The measured
writes fill the log, so at a million znodes a snapshot is under way part of the time.
"""

import contextlib
import struct
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from ._bench import OURS, make, told
from ._fill import ROOT, fill, path
from ._load import pace
from ._proc import resident_mib, servers_cpu_s, sessions_allowed
from ._report import machine
from ._rows import ROWS, VALUE_BYTES, clients_of, measure
from ._sessions import Sessions
from ._zookeeper import GET, NODE_EXISTS, ZooKeeperClient, create, text
from .peers import Peer, SynodCell

TITLES: Final = ("write 64:1", "write 16:32", "read, linearizable 64:1", "read, linearizable 16:32")
WATCHING: Final = 10
"""Connections that hold the watches."""
STEADY_RATE: Final = 5_000
RESTING: Final = 0.1
"""Cores that all replicas use together when they are idle, at most."""
LOOK_S: Final = 1.0
"""Time over which CPU use is measured."""
REST_S: Final = 120.0
"""Longest wait until the replicas are idle. A million znodes are hashed and written in half of that."""
WRITES_PER_LOOK: Final = 100
"""Writes between two checks for a digest: a tenth of the slots between digests."""

type State = Callable[[Peer, int], AbstractContextManager[None]]
"""Brings a running cell to a size, and undoes that if possible."""


@dataclass(frozen=True)
class Sizes:
    """The sizes of each curve.

    Args:
        largest: larger sizes are skipped.
        measure_s: length of the measurement of a point.
        steady_s: length of the steady load that finds pauses.
        keys: of the service in `_service_growth`.
        memory_s: length of the load under which that measures a replica's memory.
        expiry_s: for how long that measures a mass expiry.
    """

    znodes: tuple[int, ...] = (1_000, 10_000, 100_000, 1_000_000)
    sessions: tuple[int, ...] = (10, 1_000, 10_000)
    watches: tuple[int, ...] = (0, 1_000, 10_000, 100_000)
    largest: int = 1_000_000
    measure_s: float = 1.5
    warm_s: float = 0.4
    turns: int = 3
    steady_s: float = 20.0
    keys: tuple[int, ...] = (100_000, 1_000_000)
    memory_s: float = 180.0
    expiry_s: float = 20.0


def growth(names: Sequence[str], sizes: Sizes) -> dict[str, Any]:
    """Measure the curves of the compiled core if it is there, else of the pure one."""
    with tempfile.TemporaryDirectory(prefix="synod-bench-") as directory:
        name = next(name for name in names if name in OURS)
        return {"machine": machine(), "growth": [grow(name, Path(directory), sizes)]}


def grow(name: str, directory: Path, sizes: Sizes) -> dict[str, Any]:
    """Measure all curves of one variant of synod."""
    curves = []
    sizes = replace(
        sizes,
        znodes=tuple(size for size in sizes.znodes if size <= sizes.largest),
        sessions=tuple(size for size in sizes.sessions if size <= sizes.largest),
        watches=tuple(size for size in sizes.watches if size <= sizes.largest),
    )
    with make(name, directory / "sessions") as cell:
        curves.append(_curve(cell, "sessions", sizes.sessions, sizes, _sessions))
    with make(name, directory / "watches") as cell:
        fill(cell, 0, max(sizes.watches), b"x" * VALUE_BYTES)
        curves.append(_curve(cell, "watches", sizes.watches, sizes, _watches))
    with make(name, directory / "znodes") as cell:
        filled = [0]

        @contextlib.contextmanager
        def znodes(system: Peer, count: int) -> Iterator[None]:
            fill(system, filled[0], count, b"x" * VALUE_BYTES)
            filled[0] = count
            assert isinstance(system, SynodCell)
            _digest(system)
            rest(system)
            yield

        curves.append(_curve(cell, "znodes", sizes.znodes, sizes, znodes))
        stalls = _steady(cell, max(sizes.znodes), sizes.steady_s)
        memory = resident_mib(cell)
    return {"system": name, "curves": curves, "stalls": stalls, "memory_mib": memory}


def _digest(cell: SynodCell) -> None:
    """Make the replicas hash the new znodes now, so that this does not affect the following measurement.

    A digest is due every 1,024 slots, and filling uses few slots, because its transactions are large.

    Raises:
        RuntimeError: no digest came within `REST_S`.
    """
    numbers = range(len(cell.ports))
    filled = max(int(str(cell.status(number)["applied_slot"])) for number in numbers)
    client = ZooKeeperClient(cell.ports[0], 0, b"", "write")
    until = time.perf_counter() + REST_S
    with contextlib.closing(client):
        while any(int(str(cell.status(number)["digest_slot"])) < filled for number in numbers):
            if time.perf_counter() > until:
                raise RuntimeError(f"the replicas had no digest of slot {filled} within {REST_S:.0f} s")
            for _ in range(WRITES_PER_LOOK):
                client.ask(create(f"{ROOT}/digest", b""), allowed=(NODE_EXISTS,))


def rest(cell: Peer, within_s: float = REST_S) -> None:
    """Wait until the replicas are idle: after a fill they write a snapshot and compute digests.

    Raises:
        RuntimeError: they are still busy after `within_s`.
    """
    until = time.perf_counter() + within_s
    while time.perf_counter() < until:
        before, began = servers_cpu_s(cell), time.perf_counter()
        time.sleep(LOOK_S)  # no event signals an idle process, so its CPU use is sampled
        if servers_cpu_s(cell) - before < RESTING * (time.perf_counter() - began):
            return
    raise RuntimeError(f"the replicas still had something to do {within_s:.0f} s after they were filled")


def _curve(cell: Peer, what: str, counts: tuple[int, ...], sizes: Sizes, state: State) -> dict[str, Any]:
    """Measure the rows at every size: operations per second, and CPU time of all servers per operation."""
    rows = [row for row in ROWS if row.title in TITLES]
    found: dict[str, dict[str, list[float]]] = {row.title: {"rate": [], "cost_us": []} for row in rows}
    for count in counts:
        with told(f"{what}: {count:,}"), state(cell, count):
            for row in rows:
                runs = [measure(cell, row, warm_s=sizes.warm_s, measure_s=sizes.measure_s) for _ in range(sizes.turns)]
                best = min(runs, key=lambda one: one.cost_us)
                found[row.title]["rate"].append(max(one.rate for one in runs))
                found[row.title]["cost_us"].append(best.cost_us)
    return {"what": what, "counts": list(counts), "rows": found}


@contextlib.contextmanager
def _sessions(cell: Peer, count: int) -> Iterator[None]:
    """Open idle sessions. Their timeout is longer than the measurement, so they need no pings."""
    with Sessions(cell.ports, sessions_allowed(count), 60_000):
        yield


@contextlib.contextmanager
def _watches(cell: Peer, count: int) -> Iterator[None]:
    """Set data watches, each on another znode, from a few connections."""
    clients = [ZooKeeperClient(cell.ports[i % len(cell.ports)], 9_000 + i, b"", "read") for i in range(WATCHING)]
    try:
        for number in range(count):
            clients[number % WATCHING].ask(struct.pack(">i", GET) + text(path(number)) + b"\1")
        yield
    finally:
        for client in clients:
            client.close()


def _steady(cell: Peer, znodes: int, seconds: float) -> dict[str, Any]:
    """Write to the full cell at a fixed rate, and measure the gaps between acknowledgements."""
    row = next(row for row in ROWS if row.title == "write 64:1")
    with told(f"{STEADY_RATE:,} writes a second with {znodes:,} znodes"), clients_of(cell, row) as clients:
        began = time.perf_counter()
        paced = pace(clients, STEADY_RATE, seconds)
        took = time.perf_counter() - began
    return {
        "znodes": znodes,
        "wanted": STEADY_RATE,
        "rate": paced.rate,
        "seconds": took,
        "widest_gap_ms": 1_000 * paced.widest_s,
        "max_latency_ms": 1_000 * paced.max_s,
        "generators_own_pause_ms": 1_000 * paced.own_pause_s,
        "gaps_over_20_ms": [[round(at, 2), round(1_000 * width, 1)] for at, width in paced.gaps],
    }
