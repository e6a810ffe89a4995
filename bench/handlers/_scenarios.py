"""What is measured, in this order, on a running subject with each kind of pool. `scale` shortens all loads for a smoke test."""

import contextlib
import secrets
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Final, NamedTuple

from ._job import INCREMENT, NODES, UNEQUAL, UNEQUAL_S
from ._loads import (
    PATIENT_S,
    KeyOf,
    closed_loop,
    new_key,
    no_key,
    open_loop,
    own_key,
    random_arrivals,
    regular_arrivals,
)
from ._subjects import Pool, Subject


class Cost(NamedTuple):
    """A closed loop of calls that do no work, or only increment the value of their thread's key."""

    threads: int
    key_of: KeyOf = no_key
    text_bytes: int = 0
    increments: bool = False
    pool: Pool = Pool.SINGLE


COSTS: Final = {
    "Empty read, 1 thread": Cost(1),
    "Empty read, 16 threads": Cost(16),
    "Request of 1 MB, 1 thread": Cost(1, text_bytes=1_000_000),
    "Locked write, 1 thread": Cost(1, own_key),
    "Locked write, 16 threads": Cost(16, own_key),
    "Locked write to a new key, 1 thread": Cost(1, new_key),
    "Locked write to a new key, 16 threads": Cost(16, new_key),
    "Default concurrency: locked write, 64 threads": Cost(64, own_key, pool=Pool.DEFAULT),
    "Default concurrency: locked increment, 64 threads": Cost(64, own_key, increments=True, pool=Pool.DEFAULT),
}
"""New keys come last for their pool, so that a subject's later cleanup of their locks does not count for another row."""
COST_S: Final = 2.5
_SETTLE_S_MAX: Final = 40


def measure(subject: Subject, pool: Pool, scale: float) -> dict[str, dict[str, float]]:
    """Return the figures of each scenario for the subject's pool. The subject is unusable afterwards."""
    _warm_up(subject)
    figures = {}
    for title, cost in COSTS.items():
        if cost.pool is pool:
            job = INCREMENT if cost.increments else secrets.token_hex(cost.text_bytes // 2)
            figures[title] = closed_loop(subject, job, threads=cost.threads, key_of=cost.key_of, seconds=COST_S * scale)
    if pool is Pool.DEFAULT:
        return figures  # the other scenarios need the same capacity in every subject
    figures["unequal"] = _unequal_workers(subject, scale)
    _settle(subject)
    figures["overload"] = _overload(subject, scale)
    _settle(subject)
    figures["killed"] = _killed_coordinator(subject, scale)
    return figures


def _warm_up(subject: Subject) -> None:
    deadline = time.monotonic() + _SETTLE_S_MAX
    while time.monotonic() < deadline:
        with contextlib.suppress(Exception):  # the subject is still starting
            subject.call("", None, PATIENT_S)
            break
        time.sleep(0.05)
    _settle(subject)
    closed_loop(subject, "", threads=16, key_of=own_key, seconds=1)
    time.sleep(1)


def _settle(subject: Subject) -> None:
    """Wait until all three workers respond, and no queue is left."""
    deadline, arrivals_s = time.monotonic() + _SETTLE_S_MAX, regular_arrivals(rate=24, seconds=0.5)
    while (nodes := {call.node for call in open_loop(subject, 0.1, arrivals_s, timeout_s=2)}) != set(NODES):
        if time.monotonic() > deadline:
            raise RuntimeError(f"the calls still end at {nodes}, where None is a failure")


def _unequal_workers(subject: Subject, scale: float) -> dict[str, float]:
    """Random arrivals at 80% of the capacity for 14 s, of which the first 2 s do not count."""
    capacity = sum(1 / seconds for seconds in UNEQUAL_S.values())
    calls = open_loop(subject, UNEQUAL, random_arrivals(rate=0.8 * capacity, seconds=14 * scale), timeout_s=5)
    took_s = sorted(call.ended_s - call.due_s for call in calls if call.due_s > 2 * scale)
    return {"median_s": took_s[len(took_s) // 2], "p95_s": took_s[int(len(took_s) * 0.95)]}


def _overload(subject: Subject, scale: float) -> dict[str, float]:
    """Three times the capacity for 8 s, from callers that give up after 2 s. The responses of the last 4 s count."""
    job_s, seconds = 0.1, 8 * scale
    capacity = len(NODES) / job_s
    calls = open_loop(subject, job_s, random_arrivals(rate=3 * capacity, seconds=seconds), timeout_s=2)
    return {"share": sum(seconds / 2 <= call.ended_s < seconds for call in calls) / (capacity * seconds / 2)}


def _killed_coordinator(subject: Subject, scale: float) -> dict[str, float]:
    """30 calls per second, from 1 s before the kill until 12 s after it. Half of them lock, and callers give up after 5 s."""

    def kill() -> None:
        time.sleep(1)
        subject.kill_coordinator()

    with ThreadPoolExecutor(1) as pool:
        killed = pool.submit(kill)
        arrivals_s = regular_arrivals(rate=30, seconds=1 + 12 * scale)
        calls = open_loop(subject, 0.02, arrivals_s, timeout_s=5, locks_half=True)
        killed.result()
    return {"calls": len(calls), "failed": sum(call.node is None for call in calls)}
