"""Read CPU time, memory and limits of processes from the kernel."""

import contextlib
import os
import resource
import time
from pathlib import Path
from typing import Any, Final

from .peers import Peer, resident_bytes

_TICKS: Final = os.sysconf("SC_CLK_TCK")
SPARE_FILES: Final = 1_000
"""Descriptors that a process needs besides its sessions."""


def cpu_s(pid: int) -> float:
    """Return the CPU seconds of a process in total: all threads, user and system time.

    They are read from its CPU clock: the ticks of 10 ms in /proc are too coarse for a short turn.
    """
    return time.clock_gettime(~pid << 3 | 2)  # the id that clock_getcpuclockid(3) returns on Linux


def tree_cpu_s(pid: int) -> float:
    """Return the CPU seconds of a process and its descendants, including those that have ended."""
    try:
        ended = sum(map(int, Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[13:15])) / _TICKS
        own = cpu_s(pid)
        children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
        return ended + own + sum(tree_cpu_s(int(child)) for child in children)
    except OSError:  # it has just ended, and its parent will account for it
        return 0.0


def descendants(pid: int) -> list[int]:
    """Return the running descendants of a process, whichever of its threads has started them."""
    found = [pid]
    for parent in found:
        for listing in Path(f"/proc/{parent}/task").glob("*/children"):
            with contextlib.suppress(OSError):  # the thread has just ended
                found.extend(map(int, listing.read_text().split()))
    return found[1:]


def servers_cpu_s(system: Peer) -> float:
    """Return the CPU seconds of all running servers."""
    return sum(cpu_s(process.pid) for process in system.processes.running if process is not None)


def resident_mib(system: Peer) -> float:
    """Return the memory of the largest server."""
    return max(resident_bytes(p.pid) for p in system.processes.running if p is not None) / 2**20


def sessions_allowed(wanted: int) -> int:
    """Raise the limit of open files if needed and possible; return how many sessions it allows."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    needed = wanted + SPARE_FILES
    if hard == resource.RLIM_INFINITY or hard >= needed:
        soft = needed
    else:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (needed, needed))
        except OSError, ValueError:
            soft = hard
        else:
            return wanted
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, resource.getrlimit(resource.RLIMIT_NOFILE)[0]), hard))
    return min(wanted, soft - SPARE_FILES)


def disk(directory: Path) -> dict[str, Any]:
    """Measure the disk of a directory, which limits the rate of large writes."""
    path = directory / "probe"
    with path.open("wb", buffering=0) as file:
        block = bytes(256 << 10)
        began = time.perf_counter()
        for _ in range(128):
            file.write(block)
            os.fdatasync(file.fileno())
        rate = 128 * len(block) / (time.perf_counter() - began)
        took = []
        for number in range(200):
            os.pwrite(file.fileno(), bytes(512), number * 4096)
            began = time.perf_counter()
            os.fdatasync(file.fileno())
            took.append(time.perf_counter() - began)
    path.unlink()
    return {"synced_mb_s": round(rate / 1e6, 1), "sync_us": round(1e6 * sorted(took)[len(took) // 2])}
