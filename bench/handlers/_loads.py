"""Callers that wait for each response (a closed loop), and calls that arrive whatever the subject does (an open loop)."""

import math
import random
import secrets
import sys
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from typing import Final, NamedTuple

from ._job import INCREMENT, NODES, Job
from ._processes import total_cpu_s
from ._subjects import Subject

PATIENT_S: Final = 30
_CALLERS_MAX: Final = 400

type KeyOf = Callable[[int], str | None]
"""Returns the key that the next call of a thread locks, or None for a call without a lock."""


class Call(NamedTuple):
    """A call of an open loop, with times since the loop's start. A call that failed or was late has no node, and never ends."""

    due_s: float
    ended_s: float = math.inf
    node: str | None = None


def no_key(_thread: int) -> None:
    return None


def own_key(thread: int) -> str:
    return f"key{thread}"


def new_key(_thread: int) -> str:
    return secrets.token_hex(8)


def closed_loop(subject: Subject, job: Job, *, threads: int, key_of: KeyOf, seconds: float) -> dict[str, float]:
    """Return the rate, and the CPU time of a call. A thread's first call is empty and does not count, because it may connect.

    Raises:
        RuntimeError: the job is `INCREMENT`, and a key's value differs from the number of its calls.
    """
    began = cpu_s = 0.0

    def begin() -> None:
        nonlocal began, cpu_s
        began, cpu_s = time.monotonic(), total_cpu_s()

    def repeat(thread: int) -> int:
        try:
            subject.call("", key_of(thread), PATIENT_S)
        finally:
            all_connected.wait()
        count = 0
        while time.monotonic() < began + seconds:
            count += subject.call(job, key_of(thread), PATIENT_S) in NODES
        return count

    all_connected = threading.Barrier(threads, action=begin)
    counters = [key_of(thread) for thread in range(threads)] if job == INCREMENT else []
    for key in counters:
        subject.values.write(key, 0)
    with ThreadPoolExecutor(threads) as pool:
        counts = list(pool.map(repeat, range(threads)))
        took_s, used_s = time.monotonic() - began, total_cpu_s() - cpu_s
    for thread, key in enumerate(counters):
        if (value := subject.values.read(key)) != counts[thread]:
            raise RuntimeError(f"{key} has the value {value} after {counts[thread]} increments")
    return {"rate": sum(counts) / took_s, "cpu_ms": 1_000 * used_s / sum(counts)}


def random_arrivals(*, rate: float, seconds: float) -> list[float]:
    """Return the same times for every subject."""
    rng = random.Random(1)
    return sorted(rng.uniform(0, seconds) for _ in range(int(rate * seconds)))


def regular_arrivals(*, rate: float, seconds: float) -> list[float]:
    return [number / rate for number in range(int(rate * seconds))]


def open_loop(
    subject: Subject, job: Job, arrivals_s: Sequence[float], *, timeout_s: float, locks_half: bool = False
) -> list[Call]:
    """Start a call at each arrival. With `locks_half`, every other call locks a new key."""

    def call(number: int, due_s: float) -> None:
        try:
            node = subject.call(job, f"new{began}-{number}" if locks_half and number % 2 else None, timeout_s)
        except Exception as error:  # noqa: BLE001 -- each subject has its own errors
            print("failed:", repr(error)[:200], file=sys.stderr)
            return
        ended_s = time.monotonic() - began
        if node in NODES and ended_s <= due_s + timeout_s:
            calls[number] = Call(due_s, ended_s, node)

    calls, pool, futures = [Call(due_s) for due_s in arrivals_s], ThreadPoolExecutor(_CALLERS_MAX), []
    began = time.monotonic()
    for number, due_s in enumerate(arrivals_s):
        time.sleep(max(0, began + due_s - time.monotonic()))
        futures.append(pool.submit(call, number, due_s))
    wait(futures, timeout_s)
    pool.shutdown(wait=False)  # some peers hang beyond their timeout
    return calls
