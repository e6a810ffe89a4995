"""What operating a service costs as its keys grow: the part of `python -m bench --growth` above the cell.

`synod run` has two instances on a cell of three replicas. The keys have states of 100 bytes, and are written in the
stored format, in large transactions. `_usage` describes the figures.

    start     `synod run`, until it accepts a write
    deploy    `synod reload` to a release that adds a route with a typed key
    restart   a follower that was killed, until it serves again
    backup    `synod backup`
    export    `synod state --export`
    steady    writes at full speed, with samples of the replicas' memory; only at the smallest size
    expiry    all keys of another cell expire in the same second. The cell deletes 1,000 per second, so only the
              beginning is measured, when the backlog is largest. A snapshot of the fill may still be under way
    sql       `synod state --sql` writes Parquet, without a cell; see `_sql_growth`
"""

import asyncio
import contextlib
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import Any, Final

import synod
from synod.base import NodeExists
from synod.formats.state import ID_DIGITS, Layout, StateValue
from synod.framework.state.cell import Quotas
from synod.framework.state.models import encode
from synod.wire import CREATE_TTL, Create

from ._growth import Sizes, rest
from ._growth_app import NAME, SECOND_RELEASE
from ._load import drive
from ._proc import resident_mib
from ._sql_growth import sql_to_parquet
from ._state_load import Ledger, audit, callers_of
from ._state_systems import Parents, accepts_writes
from ._usage import counters, usage
from .peers import Peer, SynodCell, free_ports

PARTS: Final = ("start", "deploy", "restart", "backup", "export", "steady", "expiry", "sql")

_STATE: Final = encode("", {"count": 0, "text": "x" * (100 - len('{"count":0,"text":""}'))})
_IN_TRANSACTION: Final = 500
_IN_FLIGHT: Final = 2
_WITHIN_S: Final = 600
"""Longest wait for an operation. It is far above the defaults, so that a slow operation gives a figure."""
_BUSY_KEYS: Final = 1_000
_SAMPLES: Final = 12
_FILL_MARGIN: Final = 1.3
"""How much longer than the first fill the fill with expiring keys may take."""
_START_MARGIN_S: Final = 10.0
"""Time for the service to start before its keys expire."""

type Figures = dict[str, Any]


class _Service(Peer):
    """`synod run` with two instances, in a directory of its own."""

    name = NAME

    def __init__(self, directory: Path, cell: SynodCell) -> None:
        super().__init__(directory, 1)
        self.ports = free_ports(1)
        self.processes = Parents(directory)
        options = ["--instances", "2", "--port", str(self.ports[0]), "--start", str(_WITHIN_S)]
        self.processes.add(
            [sys.executable, "-m", "synod", "run", "bench._growth_app:create", "--chdir", str(directory), *options],
            {"SYNOD_CELL": cell.hosts, "PYTHONPATH": str(Path(__file__).parent.parent)},
        )

    def begin(self) -> None:
        self.processes.start(0)
        self.wait_serving(_WITHIN_S)

    def serving(self) -> bool:
        return accepts_writes(self.ports[0])


def service_growth(python: str, sizes: Sizes, parts: Collection[str]) -> list[Figures]:
    """Return the figures of each part at each size, and print them on stderr as they come. `python` runs the replicas."""
    found = []
    for keys in sizes.keys:
        chosen = [part for part in parts if part != "steady" or keys == min(sizes.keys)]
        for part, figures in _measure(python, keys, sizes, chosen):
            found.append({"keys": keys, "part": part, **figures})
            print(json.dumps(found[-1]), file=sys.stderr, flush=True)
    return found


def _measure(python: str, keys: int, sizes: Sizes, parts: Collection[str]) -> Iterator[tuple[str, Figures]]:
    if with_cell := {*parts} - {"sql"}:
        yield from _measure_service(python, keys, sizes, with_cell)
    if "sql" in parts:
        yield "sql", sql_to_parquet(keys)


def _measure_service(python: str, keys: int, sizes: Sizes, parts: Collection[str]) -> Iterator[tuple[str, Figures]]:
    with _deployment(python) as (cell, service):
        with usage(cell, service) as filled:
            asyncio.run(_fill(cell.hosts, keys))
        yield "fill", filled
        if {*parts} != {"expiry"}:
            rest(cell, _WITHIN_S)
            with usage(cell, service) as started:
                service.begin()
            if "start" in parts:
                yield "start", started
        operations: dict[str, Callable[[], Figures]] = {
            "deploy": lambda: _deploy(cell, service),
            "restart": lambda: _restart(cell, service),
            "backup": lambda: _back_up(cell, service),
            "export": lambda: _export(cell, service, keys),
            "steady": lambda: _steady(cell, service, sizes.memory_s),
        }
        yield from ((part, operation()) for part, operation in operations.items() if part in parts)
    if "expiry" in parts:
        with _deployment(python) as (cell, service):
            yield "expiry", _expire(cell, service, keys, fill_s=filled["seconds"], seconds=sizes.expiry_s)


@contextlib.contextmanager
def _deployment(python: str) -> Iterator[tuple[SynodCell, _Service]]:
    """Yield a new cell, and a service that has run on it once and is stopped."""
    with (
        tempfile.TemporaryDirectory(prefix="synod-bench-") as directory,
        SynodCell(Path(directory, "cell"), pythons=[python]) as cell,
        _Service(Path(directory, "service"), cell) as service,
    ):
        service.processes.stop()
        yield cell, service


async def _fill(hosts: str, keys: int, expires_at: float | None = None) -> None:
    layout, starts = Layout(NAME), iter(range(0, keys, _IN_TRANSACTION))

    async def write(client: synod.Cell) -> None:
        for start in starts:
            ttl_ms = None if expires_at is None else max(1, round(1_000 * (expires_at - time.time())))
            value = StateValue(b"0" * ID_DIGITS, ttl_ms, _STATE).encoded()
            paths = (layout.key_path(f"/items/{number}") for number in range(start, min(start + _IN_TRANSACTION, keys)))
            znodes = [
                Create(path, value) if ttl_ms is None else Create(path, value, flags=CREATE_TTL, ttl_ms=ttl_ms)
                for path in paths
            ]
            try:
                await client.multi(znodes)
            except synod.OutcomeUnknown:  # an election, which the figures show
                with contextlib.suppress(NodeExists):
                    await client.multi(znodes)

    async with synod.Cell(hosts, timeout=_WITHIN_S) as client:
        await Quotas(client).change(layout.keys, entries_max=2 * keys + _BUSY_KEYS, size_max=1 << 40)
        await asyncio.gather(*(write(client) for _ in range(_IN_FLIGHT)))


def _command(cell: SynodCell, service: _Service, *words: str) -> tuple[Figures, Path]:
    """Measure a command of synod. Return its figures, and the file with its output."""
    output = service.directory / "stdout"
    with output.open("wb") as file, usage(cell, service) as figures:
        command = [sys.executable, "-m", "synod", *words]
        ended = subprocess.run(command, stdout=file, stderr=subprocess.PIPE, text=True, check=False)
    if ended.returncode:
        raise RuntimeError(f"`synod {words[0]}` failed: {ended.stderr}")
    return figures, output


def _deploy(cell: SynodCell, service: _Service) -> Figures:
    (service.directory / SECOND_RELEASE).touch()
    return _command(cell, service, "reload", str(service.processes.pid(0)))[0]


def _restart(cell: SynodCell, service: _Service) -> Figures:
    follower = ((cell.leader() or 0) + 1) % cell.replicas
    cell.processes.kill(follower)
    with usage(cell, service) as figures:
        cell.processes.start(follower)
        cell.wait_serving(_WITHIN_S)
    return figures


def _back_up(cell: SynodCell, service: _Service) -> Figures:
    file = service.directory / "backup"
    return _command(cell, service, "backup", str(file), "--cell", cell.hosts)[0] | {"bytes": file.stat().st_size}


def _export(cell: SynodCell, service: _Service, keys: int) -> Figures:
    figures, output = _command(cell, service, "state", NAME, "--export", "--cell", cell.hosts)
    with output.open("rb") as file:
        if (lines := sum(b'"/items/warm"' not in line for line in file)) != keys:
            raise RuntimeError(f"the export has {lines:,} of {keys:,} keys")
    return figures


def _steady(cell: SynodCell, service: _Service, seconds: float) -> Figures:
    """Sample the largest replica. Its memory can level off once the cache of slots is full and a snapshot was taken."""
    ledger, samples = Ledger(_BUSY_KEYS), []
    with usage(cell, service) as figures, callers_of(service, ledger, route="large") as callers:
        for _ in range(_SAMPLES):
            drive(callers, 1, 0, seconds / _SAMPLES, cost=lambda: 0.0)
            for caller in callers:
                caller.finish()
            snapshots = min(measures["snapshots"] for measures in counters(cell))
            samples.append((ledger.acknowledged.total(), snapshots, round(resident_mib(cell))))
    audit(service, ledger)
    writes, snapshots_taken, memory = zip(*samples, strict=True)
    third = _SAMPLES // 3
    return figures | {
        "writes": writes,
        "snapshots": snapshots_taken,
        "replica_mib": memory,
        "growth_in_last_third_mib": max(memory[-third:]) - max(memory[:-third]),
    }


def _expire(cell: SynodCell, service: _Service, keys: int, *, fill_s: float, seconds: float) -> Figures:
    """`early` counts the keys that were deleted before the measurement, because the fill or the start took too long."""
    expires_at = time.time() + _FILL_MARGIN * fill_s + _START_MARGIN_S
    asyncio.run(_fill(cell.hosts, keys, expires_at))
    service.begin()
    time.sleep(max(0, expires_at - 1 - time.time()))  # the keys expire by the clock
    before = asyncio.run(_stored_keys(cell.hosts))
    with usage(cell, service) as figures:
        time.sleep(1 + seconds)  # the length of the measurement
    deleted = before - asyncio.run(_stored_keys(cell.hosts))
    if not deleted and before > 1:
        raise RuntimeError(f"no key was deleted within {seconds:g} s of its expiry")
    return figures | {"early": keys + 1 - before, "deleted": deleted}  # the caller has a key too


async def _stored_keys(hosts: str) -> int:
    async with synod.Cell(hosts, timeout=_WITHIN_S) as client:
        stored = await Quotas(client).usage(Layout(NAME).keys)
    assert stored is not None
    return stored.entries
