"""Delays and memory with many pending timers, and with many watchers of one key.

The pending timers are due in a day, and lateness is that of one-second timers. The instance's clock then skips the day.
"""

import asyncio
import contextlib
import os
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from ._proc import resident_mib
from ._state_load import Ledger, audit
from ._state_systems import cpu_s_of
from ._timers_app import KEYS
from ._timers_systems import STALLED_S, SynodCalls, check_pending, request, wait_until_none

_TIMERS_PER_WRITE: Final = 50
_PROBE_PAUSE_S: Final = 0.05
_CHANGE_PAUSE_S: Final = 0.1
"""Longer than the pause between two reads of a watched key, which would otherwise be measured."""


def delays(seconds: Sequence[float]) -> dict[str, float]:
    ordered = sorted(seconds)
    return {
        "samples": len(ordered),
        "median_ms": 1_000 * ordered[len(ordered) // 2],
        "p99_ms": 1_000 * ordered[len(ordered) * 99 // 100],
        "load_average": os.getloadavg()[0],
    }


def backlog(front: SynodCalls, timers: int, observe_s: float) -> dict[str, float]:
    """Store timers, observe the service while they are pending, and then make all of them due."""
    cell, ledger = front.servers[0], Ledger(min(timers, KEYS))
    audit(front, ledger)
    replica_mib, instance_mib = resident_mib(cell), resident_mib(front)

    def fill(first: int) -> None:
        end = min(first + _TIMERS_PER_WRITE, timers)
        request(front.ports[0], "POST", f"/items/sender{first}/fill?first={first}&end={end}")

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(fill, range(0, timers, _TIMERS_PER_WRITE)))
    check_pending(front, timers)
    found = {"count": timers, **_lateness(front, observe_s)}
    before_s = sum(cpu_s_of(front))
    time.sleep(observe_s)
    found["idle_cpu_percent"] = 100 * (sum(cpu_s_of(front)) - before_s) / observe_s
    found["replica_mib"] = resident_mib(cell) - replica_mib
    found["instance_mib"] = resident_mib(front) - instance_mib
    found |= _drain(front, timers, instance_mib)
    for counts in (ledger.sent, ledger.acknowledged):
        counts.update(number % KEYS for number in range(timers))
    audit(front, ledger)
    return found


def _lateness(front: SynodCalls, seconds: float) -> dict[str, float]:
    port, probes, until = front.ports[0], 0, time.monotonic() + seconds
    while not probes or time.monotonic() < until:
        request(port, "POST", f"/items/probe{probes}/probe")
        probes += 1
        time.sleep(_PROBE_PAUSE_S)
    wait_until_none("short timers", lambda: probes - len(request(port, "GET", "/lateness")))
    return delays(request(port, "GET", "/lateness"))


def _drain(front: SynodCalls, timers: int, empty_mib: float) -> dict[str, float]:
    sizes_mib = []

    def remaining() -> int:
        sizes_mib.append(resident_mib(front))
        return timers - front.runs()

    began, before_s = time.monotonic(), sum(cpu_s_of(front))
    request(front.ports[0], "POST", "/items/clock/skip-day")
    wait_until_none("due timers", remaining)
    check_pending(front, 0)
    return {
        "drain_s": time.monotonic() - began,
        "drain_cpu_s": sum(cpu_s_of(front)) - before_s,
        "drain_instance_mib": max(sizes_mib) - empty_mib,
        "drain_load_average": os.getloadavg()[0],
    }


async def watch(front: SynodCalls, watchers: int, changes: int) -> dict[str, float]:
    """Return the delay from the start of a write to its event in each SSE stream. Every stream must get every change."""
    port, key = front.ports[0], f"/items/watched{watchers}"

    async def arrival(stream: asyncio.StreamReader, count: int) -> float:
        event = await stream.readuntil(b"\n\n")
        if not event.endswith(b"data: %d\n\n" % count):
            raise RuntimeError(f"a watcher expected the count {count}, and got {event!r}")
        return time.monotonic()

    def write() -> float:
        began = time.monotonic()
        request(port, "POST", f"{key}/add")
        return began

    with contextlib.ExitStack() as connections:
        streams, delays_s = [], []
        for _ in range(watchers):
            stream, writer = await asyncio.open_connection("127.0.0.1", port)
            connections.callback(writer.close)
            writer.write(f"GET {key}/live HTTP/1.1\r\nhost: bench\r\n\r\n".encode())
            streams.append(stream)
        await asyncio.wait_for(asyncio.gather(*(arrival(stream, 0) for stream in streams)), STALLED_S)
        before_s = sum(cpu_s_of(front))
        for count in range(1, changes + 1):
            arrivals = asyncio.gather(*(arrival(stream, count) for stream in streams))
            await asyncio.sleep(_CHANGE_PAUSE_S)
            began = await asyncio.to_thread(write)
            delays_s += [at - began for at in await asyncio.wait_for(arrivals, STALLED_S)]
        cpu_ms = 1_000 * (sum(cpu_s_of(front)) - before_s) / changes
    return {"count": watchers, "cpu_ms": cpu_ms, **delays(delays_s)}
