"""The cost of an idle system: memory when empty and filled, and CPU for ten thousand idle sessions."""

import time
from typing import Final

from ._fill import fill
from ._proc import resident_mib, servers_cpu_s
from ._rows import VALUE_BYTES
from ._sessions import Sessions
from .peers import Etcd, Peer

SETTLE_S: Final = 0.5
TIMEOUTS_S: Final = (30, 10)


def steady(system: Peer, *, znodes: int, sessions: int, seconds: float) -> dict[str, tuple[str, float]]:
    """Measure a newly started system; return units and figures by row title.

    Memory is of the largest server, CPU of all servers. etcd has no sessions.
    """
    found = {}
    time.sleep(SETTLE_S)  # time for the servers to free memory after their start; there is no event for that
    found["memory of a replica, empty"] = ("MiB", resident_mib(system))
    fill(system, 0, znodes, b"x" * VALUE_BYTES)
    time.sleep(SETTLE_S)  # as above
    found[f"memory of a replica, {znodes:,} znodes of {VALUE_BYTES} bytes"] = ("MiB", resident_mib(system))
    if isinstance(system, Etcd) or not sessions:
        return found
    for timeout_s in TIMEOUTS_S:
        with Sessions(system.ports, sessions, 1_000 * timeout_s) as idle:
            idle.idle(timeout_s)  # time to finish the work that the new znodes and sessions have caused
            before, began = servers_cpu_s(system), time.perf_counter()
            idle.idle(seconds)
            cores = (servers_cpu_s(system) - before) / (time.perf_counter() - began)
            if timeout_s == TIMEOUTS_S[0]:
                found[f"memory of a replica, and {sessions:,} idle sessions"] = ("MiB", resident_mib(system))
            found[f"CPU of all replicas, {sessions:,} idle sessions of {timeout_s} s"] = ("cores", cores)
    return found
