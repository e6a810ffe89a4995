"""The CPU time of a write that sends nothing, stores a timer, or sends a call, in alternating turns.

The plain writes go to the same service, so they include its periodic scans for pending timers.
"""

import os
import random
import time
from collections import defaultdict
from collections.abc import Mapping
from typing import Any, Final

from ._load import Load
from ._state_load import Ledger, audit, callers_of
from ._state_systems import cpu_s_of
from ._timers_app import KEYS
from ._timers_systems import RestateCalls, SynodCalls, check_pending, wait_until_none

ROUTES: Final = {"add": "Plain write", "timer": "Write with a timer", "send": "Write and its delivered call"}

_SETTLE_S: Final = 0.1
"""Lets the last saves reach all replicas, so that their CPU time is counted."""


class Workload:
    """The writes to one system, and what they must have left behind."""

    def __init__(self, front: SynodCalls | RestateCalls) -> None:
        self._front = front
        self._ledger = Ledger(2 * KEYS)
        self._timers = 0
        self.failed_writes = 0
        check_pending(front, 0)
        audit(front, self._ledger)  # creates the keys, so that every measured write is an update

    def turn(self, route: str, writes_min: int) -> float:
        """Write, wait for the calls that are due, and return the CPU microseconds per write."""
        front, ledger = self._front, Ledger(KEYS)
        with callers_of(front, ledger, route=route) as callers:
            runs_before, before_s = front.runs(), sum(cpu_s_of(front))
            with Load(callers, 1) as load:
                while ledger.sent.total() < writes_min:
                    load.run(0.02)
        if not (writes := ledger.acknowledged.total()):
            raise RuntimeError(f"{front.name} rejected all writes: {front.processes.output(0)}")
        self.failed_writes += ledger.sent.total() - writes
        if route == "timer":
            self._timers += writes
        elif route == "send":
            for counts in (ledger.sent, ledger.acknowledged):
                counts.update({key + KEYS: count for key, count in counts.items()})
            wait_until_none("calls", lambda: runs_before + writes - front.runs())
        self._ledger.sent += ledger.sent
        self._ledger.acknowledged += ledger.acknowledged
        time.sleep(_SETTLE_S)
        return 1e6 * (sum(cpu_s_of(front)) - before_s) / writes

    def verify(self) -> None:
        """Raise `RuntimeError` unless each timer is stored, and each write and call was applied once."""
        check_pending(self._front, self._timers, uncertain=self.failed_writes)
        audit(self._front, self._ledger)


def cost(fronts: Mapping[str, SynodCalls | RestateCalls], *, turns: int, writes: int) -> dict[str, Any]:
    """Return the CPU microseconds per write of each system, route and turn."""
    workloads = {system: Workload(front) for system, front in fronts.items()}
    cases = [(system, route) for system in fronts for route in ROUTES]
    for system, route in cases:
        workloads[system].turn(route, writes // 5)  # the first send creates directories
    cpu_us: dict[str, dict[str, list[float]]] = {system: defaultdict(list) for system in fronts}
    for turn in range(turns):
        for system, route in random.Random(turn).sample(cases, len(cases)):
            cpu_us[system][route].append(workloads[system].turn(route, writes))
    for workload in workloads.values():
        workload.verify()
    versions = {system: front.version() for system, front in fronts.items()}
    failed = {system: workload.failed_writes for system, workload in workloads.items()}
    return {"versions": versions, "failed_writes": failed, "cpu_us": cpu_us, "load_average": os.getloadavg()[0]}
