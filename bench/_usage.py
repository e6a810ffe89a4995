"""What an operation costs a cell, the service on it, and the command that performs it."""

import contextlib
import os
import resource
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from ._proc import tree_cpu_s
from ._state_systems import accepts_writes
from .peers import Peer, SynodCell, resident_bytes

SAMPLE_S: Final = 0.1
PROBE_S: Final = 0.2
"""Pause between two writes that show whether the service works. More would make the replicas compute digests."""


@contextlib.contextmanager
def usage(cell: SynodCell, service: Peer) -> Iterator[dict[str, Any]]:
    """Yield a dict that gets the figures of the body. The body may start servers and run commands, but not stop servers.

    CPU time is the sum over the replicas, the service's processes, or the commands. Memory is the peak of the largest
    such process. `elections` counts the ballots that replicas have raised. If the service is running at the start, one
    caller keeps writing to it.
    """
    figures: dict[str, Any] = {}
    peaks = dict.fromkeys(("replica", "service", "command"), 0)
    writes: list[tuple[float, bool]] = []
    done = threading.Event()

    def sample() -> None:
        while True:
            roles = dict.fromkeys(_children(os.getpid()), "command")
            roles |= dict.fromkeys(_pids(cell), "replica") | dict.fromkeys(_pids(service), "service")
            for pid, role in roles.items():
                peaks[role] = max(peaks[role], _largest_bytes(pid))
            if done.wait(SAMPLE_S):
                return

    def probe() -> None:
        while True:
            sent = time.perf_counter()
            is_accepted = accepts_writes(service.ports[0])
            writes.append((time.perf_counter() - sent, is_accepted))
            if done.wait(PROBE_S):
                return

    threads = [threading.Thread(target=work) for work in ([sample, probe] if _pids(service) else [sample])]
    ballots, cpu_s, began = _ballots(cell), _cpu_s(cell, service), time.perf_counter()
    for thread in threads:
        thread.start()
    try:
        yield figures
        figures["seconds"] = round(time.perf_counter() - began, 1)
    finally:
        done.set()
        for thread in threads:
            thread.join()
    used_s = {role: round(after - cpu_s[role], 1) for role, after in _cpu_s(cell, service).items()}
    figures["cpu_s"] = used_s
    figures["peak_mib"] = {role: size >> 20 for role, size in peaks.items() if role != "command" or used_s[role]}
    figures["elections"] = _ballots(cell) - ballots
    if writes:
        figures["slowest_write_s"] = round(max(seconds for seconds, _ in writes), 2)
        figures["failed_writes"] = sum(not is_accepted for _, is_accepted in writes)


def counters(cell: SynodCell) -> list[Any]:
    """Return the counters of each running replica."""
    return [cell.status(number)["measures"] for number, process in enumerate(cell.processes.running) if process]


def _ballots(cell: SynodCell) -> int:
    return sum(measures["ballots"].get("raised", 0) for measures in counters(cell))


def _cpu_s(cell: SynodCell, service: Peer) -> dict[str, float]:
    ended = resource.getrusage(resource.RUSAGE_CHILDREN)
    return {
        "replicas": sum(map(tree_cpu_s, _pids(cell))),
        "service": sum(map(tree_cpu_s, _pids(service))),
        "command": ended.ru_utime + ended.ru_stime,
    }


def _pids(system: Peer) -> list[int]:
    return [process.pid for process in system.processes.running if process is not None]


def _children(pid: int) -> list[int]:
    return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def _largest_bytes(pid: int) -> int:
    """Return the memory of a process or of its largest descendant."""
    try:
        return max([resident_bytes(pid), *map(_largest_bytes, _children(pid))])
    except OSError:  # it has just ended
        return 0
