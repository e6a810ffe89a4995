"""Reads the counters from which the dashboard draws its graphs."""

import time

from synod.server.page import Counters, Durations
lazy from synod.server._host import Host


def read_counters(host: Host) -> Counters:
    """Return a replica's counters at this moment."""
    replica, measures = host.replica, host.measures
    requests, syncs = (Durations(sum(one.counts), one.sum) for one in (measures.request_seconds, measures.sync_seconds))
    return Counters(
        wall_ms=host.corrected_ms(),
        clock_s=time.monotonic(),
        zxid=replica.tree.zxid if replica.can_read else None,
        leader=replica.paxos.leader,
        leader_changes=measures.leader_changes,
        requests=requests,
        syncs=syncs,
    )
