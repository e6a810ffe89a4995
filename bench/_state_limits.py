"""The limits of state in the cell: memory, stored responses, the effect on locks, and failover. Each gets a new cell.

Stored responses limit the rate of writes with an `Idempotency-Key` in two ways. The quota must hold the responses of
ten minutes, so one rate is computed from the default quota and the size of a response. The instance must also delete
expired responses as fast as it stores new ones, which is measured with a shorter lifetime.
"""

import asyncio
import multiprocessing
import re
import sys
import threading
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from statistics import median
from typing import Any, Final, NamedTuple

import synod
from synod.formats.state import ID_DIGITS, Layout, StateValue
from synod.framework.state import Usage
from synod.framework.state.cell import CellStore, Quotas
from synod.framework.state.commit import RESPONSE_KEPT_S
from synod.framework.state.models import encode

from . import _state_app
from ._load import pace
from ._proc import resident_mib
from ._state_load import Ledger, audit, callers_of, measure
from ._state_systems import Instance
from .peers import SynodCell
from .takeover import gaps_of

STATE_BYTES: Final = 100
LARGE_STATE_BYTES: Final = 10_000
LARGE_WRITES_PER_S: Final = 1_000

_CONCURRENT_WRITES: Final = 200


class Effort(NamedTuple):
    """The size of a run.

    Attributes:
        keys: that the callers write to.
        turns: of each case.
        turn_s: the measured time of a turn.
        stored_keys: with which the memory is measured.
        sustained_s: the length of the load with idempotency keys. Responses live for a fifth of it.
        kills: of an instance.
    """

    keys: int
    turns: int
    turn_s: float
    stored_keys: int
    sustained_s: float
    kills: int


def memory(cell: SynodCell, effort: Effort) -> dict[str, float]:
    """Return by how much a replica grows for each key. The first fifth of the keys is not counted: it fills buffers."""
    first = effort.stored_keys // 5
    asyncio.run(_store_keys(cell.hosts, range(first)))
    before_mib = resident_mib(cell)
    asyncio.run(_store_keys(cell.hosts, range(first, effort.stored_keys)))
    grown = (resident_mib(cell) - before_mib) * 2**20
    return {"state_bytes": STATE_BYTES, "key_bytes": grown / (effort.stored_keys - first)}


async def _store_keys(hosts: str, numbers: range) -> None:
    """Create the znodes of keys, each in a write of its own as a service does, but without the time that HTTP takes."""
    async with synod.Cell(hosts) as client:
        store = CellStore(client, "memory")
        await store.prepare()
        value = StateValue(b"0" * ID_DIGITS, None, encode("", {"a": "x" * (STATE_BYTES - len('{"a":""}'))})).encoded()
        waiting = iter(numbers)

        async def create() -> None:
            for number in waiting:
                await client.create(store.layout.key_path(f"/items/{number}"), value)

        await asyncio.gather(*(create() for _ in range(_CONCURRENT_WRITES)))


def responses(cell: SynodCell, effort: Effort) -> dict[str, float]:
    """Write with idempotency keys as fast as possible, while responses expire at the same rate.

    If the deletion keeps up, the stored responses are those of one lifetime, plus up to a second between two deletions.
    """
    kept_s = effort.sustained_s / 5
    environment = {_state_app.RESPONSE_KEPT_S: str(kept_s)}
    with Instance(cell.directory / "responses", "state", cell=cell, environment=environment) as front:
        ledger = Ledger(effort.keys)
        measure(front, ledger, is_idempotent=True, warm_s=0, measure_s=kept_s)  # until the first response expires
        found = measure(front, ledger, is_idempotent=True, warm_s=0, measure_s=effort.sustained_s - kept_s)
        usage = asyncio.run(_usage_of_responses(cell.hosts, front.name))
        audit(front, ledger)
    assert usage.entries_max is not None
    assert usage.size_max is not None
    response_bytes = usage.size / usage.entries
    return found | {
        "kept_s": kept_s,
        "backlog_s": usage.entries / found["rate"],
        "response_bytes": response_bytes,
        "quota_rate": min(usage.entries_max, usage.size_max / response_bytes) / RESPONSE_KEPT_S,
    }


async def _usage_of_responses(hosts: str, name: str) -> Usage:
    async with synod.Cell(hosts) as client:
        usage = await Quotas(client).usage(Layout(name).answers)
    assert usage is not None
    return usage


def lock(cell: SynodCell, effort: Effort) -> dict[str, float]:
    """Return the p99 of a lock's cycle on an idle cell and beside large writes, as medians of alternating turns."""
    environment = {_state_app.PADDING_BYTES: str(LARGE_STATE_BYTES)}
    idle_ms, loaded_ms, rates = [], [], []
    with (
        Instance(cell.directory / "large", "state", cell=cell, environment=environment) as front,
        ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as locker,  # must not share the callers' GIL
    ):
        ledger = Ledger(effort.keys)
        for turn in range(-(-effort.turns // 2)):
            cycles = (_lock_p99_ms, f"127.0.0.1:{cell.ports[turn % len(cell.ports)]}", 2 * effort.turn_s)
            idle_ms.append(locker.submit(*cycles).result())
            with callers_of(front, ledger) as callers:
                done, loaded = threading.Event(), locker.submit(*cycles)
                loaded.add_done_callback(lambda _, done=done: done.set())
                rates.append(pace(callers, LARGE_WRITES_PER_S, float("inf"), done=done).rate)
            loaded_ms.append(loaded.result())
        audit(front, ledger)
    return {
        "state_bytes": LARGE_STATE_BYTES,
        "rate": median(rates),
        "idle_p99_ms": median(idle_ms),
        "loaded_p99_ms": median(loaded_ms),
    }


def _lock_p99_ms(host: str, seconds: float) -> float:
    async def cycles() -> list[float]:
        took: list[float] = []
        async with synod.Cell(host) as client:
            until = time.perf_counter() + seconds
            while (began := time.perf_counter()) < until:
                async with client.lock("/locks/bench"):
                    pass
                took.append(time.perf_counter() - began)
        return sorted(took)

    took = asyncio.run(cycles())
    return 1_000 * took[len(took) * 99 // 100]


def failover(cell: SynodCell, effort: Effort) -> dict[str, float]:
    """Kill one of three instances, without a supervisor. Return how long the slowest of its keys could not be written."""
    worst_s = [
        max(asyncio.run(gaps_of(cell.hosts, f"killed{turn}", 3, fenced=True, state=True)))
        for turn in range(effort.kills)
    ]
    return {"median_s": median(worst_s), "worst_s": max(worst_s)}


def measure_limits(pattern: str, directory: Path, python: str, effort: Effort) -> dict[str, Any]:
    """Return the figures of each measurement whose name matches a regular expression."""
    found = {}
    for limit in (memory, responses, lock, failover):
        if re.search(pattern, limit.__name__):
            print(f"measuring: {limit.__name__}", file=sys.stderr)
            with SynodCell(directory / limit.__name__, pythons=[python]) as cell:
                found[limit.__name__] = limit(cell, effort)
    return found
