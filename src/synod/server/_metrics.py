"""A replica's counters and histograms, which are cheap enough for the hot path, and the names of its metrics.

`FAMILIES` lists the metrics that Prometheus scrapes, and the manual's list is generated from it. A slot is a position
in the replicated log. `Measures` holds the values.
"""

from collections.abc import Callable
from typing import Final, Literal

from synod.admin import Election, HistogramSummary, MeasuresSummary
from synod.base import SECOND, Ballot, Micros, ReplicaId
from synod.core.replica import Note

type Kind = Literal["gauge", "counter", "histogram"]

FAMILIES: Final[dict[str, tuple[Kind, str]]] = {
    "synod_info": ("gauge", "Always 1. The labels identify the cell and this replica's version and build"),
    "synod_leader": ("gauge", "1 if this replica is the leader"),
    "synod_ready": ("gauge", "1 if this replica can serve linearizable reads"),
    "synod_voter": ("gauge", "1 if this replica is a voter, and 0 if it is a learner or an observer"),
    "synod_voters": ("gauge", "Voters in the whole cell, including those that are down"),
    "synod_read_only": ("gauge", "1 if the cell is read-only because a majority of its disks are full or hang"),
    "synod_abstaining": (
        "gauge",
        "1 if this replica has stopped voting because its disk is full, too slow or newly formatted",
    ),
    "synod_applied_slot": ("gauge", "Last log slot that this replica has applied"),
    "synod_chosen_slot": ("gauge", "Last log slot that this replica knows to be committed"),
    "synod_state_age_seconds": (
        "gauge",
        "Maximum staleness of the local data, if known. Reported by observers and by voters with read-only sessions",
    ),
    "synod_site_age_seconds": (
        "gauge",
        "Maximum staleness of an edge site's data, or +Inf if this replica does not know it. Absent until the site first connects",
    ),
    "synod_digest_slot": (
        "gauge",
        "Log slot at which this replica last compared its state digest with its peers, or of the snapshot that it has loaded since",
    ),
    "synod_snapshot_slot": ("gauge", "Log slot of the latest snapshot on disk"),
    "synod_backup_last_timestamp_seconds": (
        "gauge",
        "Unix time at which the last verified backup of the cell was taken, or 0 if there is none",
    ),
    "synod_feature_level": ("gauge", "Feature level at which the cell runs"),
    "synod_supported_level": ("gauge", "Highest feature level that this replica's version supports"),
    "synod_zxid": ("gauge", "Transaction id (zxid) of the last write that this replica has applied"),
    "synod_sessions": ("gauge", "Sessions in the whole cell"),
    "synod_connections": ("gauge", "Client connections to this replica"),
    "synod_outstanding_requests": ("gauge", "Client requests in flight on this replica"),
    "synod_znodes": ("gauge", "Znodes in the whole cell"),
    "synod_watches": ("gauge", "Watches set by this replica's clients"),
    "synod_data_bytes": ("gauge", "Total size of all znode paths and values"),
    "synod_calls_pending": ("gauge", "Stored calls of a service that have not succeeded yet, including future timers"),
    "synod_calls_overdue": ("gauge", "Pending calls that were due more than a minute ago"),
    "synod_calls_failing": ("gauge", "Pending calls whose last attempt failed"),
    "synod_state_usage_ratio": ("gauge", "How much of a limit a service's state in the cell uses. At 1, writes fail"),
    "synod_findings": ("gauge", "Current findings of `synod doctor`, as this replica sees them"),
    "synod_log_bytes": ("gauge", "Disk space used by this replica's log"),
    "synod_disk_free_bytes": ("gauge", "Free space on the file system of this replica's data directory"),
    "synod_disk_free_min_bytes": ("gauge", "Free space below which this replica warns of low disk space"),
    "synod_disk_waiting_seconds": ("gauge", "For how long a write has waited while the disk has finished nothing"),
    "synod_memory_catch_up_bytes": (
        "gauge",
        "Estimated additional memory that this replica needs to load a peer's snapshot. Only with a limit",
    ),
    "synod_memory_limit_bytes": (
        "gauge",
        "Memory limit of this replica's container or systemd unit. Only with a limit",
    ),
    "synod_memory_used_bytes": ("gauge", "Memory that all processes under that limit use, without the page cache"),
    "synod_insecure": ("gauge", "1 if any machine that can reach this replica can read and change the cell"),
    "synod_certificate_expiry_timestamp_seconds": (
        "gauge",
        "Unix time at which this replica's certificate expires. Only with TLS",
    ),
    "synod_plain_connections": ("gauge", "Unencrypted client and peer connections. Only with TLS"),
    "synod_peer_connected": ("gauge", "1 if the peer is connected to this replica"),
    "synod_peer_lag_slots": ("gauge", "Committed log slots that the peer is behind. Reported by the leader"),
    "synod_peer_silence_seconds": (
        "gauge",
        "Time since the last response from a connected peer. Reported by the leader",
    ),
    "synod_elections": ("counter", "Elections that this replica started or took part in, by reason"),
    "synod_ballots": ("counter", "Ballots (attempts to become leader) of this replica, by outcome"),
    "synod_leader_changes": ("counter", "Leader changes seen by this replica"),
    "synod_stalls": ("counter", "Long stalls of this replica's event loop or disk"),
    "synod_snapshots": ("counter", "Snapshots completed by this replica"),
    "synod_gc_freezes": (
        "counter",
        "Garbage collections that took so long that their survivors were frozen. Reference cycles among those objects leak",
    ),
    "synod_refusals": ("counter", "Rejected client connections, peer connections and frames"),
    "synod_requests": ("counter", "Client requests received by this replica"),
    "synod_request_seconds": ("histogram", "Request latency, sampled one request at a time"),
    "synod_sync_seconds": ("histogram", "Time to write to the log and sync it to disk"),
    "synod_sync_writes": ("histogram", "Log writes per disk sync"),
    "synod_batch_bytes": ("histogram", "Size of each log write"),
    "synod_loop_lag_seconds": ("histogram", "Event loop lag, measured as the delay of a timer"),
    "synod_heartbeat_gap_seconds": ("histogram", "Time between consecutive messages from the leader"),
    "synod_route_requests": ("counter", "HTTP requests to a route of a service, as its instances report them"),
    "synod_route_restarts": (
        "counter",
        "Handlers of a route that ran again, because their transaction met another one",
    ),
    "synod_route_dropped_writes": (
        "counter",
        "Writes that never ran, because their callers gave up waiting for an overloaded instance",
    ),
    "synod_route_seconds": ("histogram", "Time from a request to a route until its response starts"),
    "synod_service_instances": ("gauge", "Registered instances of a service"),
    "synod_route_overloaded": (
        "gauge",
        "1 for a route that was overloaded in the last minute; `synod doctor` names the remedy for its bottleneck",
    ),
    "synod_operation_requests": ("counter", "Requests for an operation of a namespace, as its workers report them"),
    "synod_operation_seconds": ("histogram", "Time that a request for an operation has spent in its worker"),
    "synod_workers": ("gauge", "Registered workers of a namespace"),
}
"""Name (a counter's without `_total`), type and help."""

LABELS: Final = {
    "synod_info": (
        "`cell_id` and `id` are the cell's and the replica's IDs, and `version` is that of synod. `core` is "
        "`compiled` for the compiled build, or `pure` for the pure-Python build."
    ),
    "synod_calls_pending": (
        "`service` is the service's name, and `chroot` its chroot if it has one. ACLs do not hide these "
        "counts, but a user who is limited to paths gets only those paths. Every replica reports all calls, "
        "so aggregate with `max`."
    ),
    "synod_calls_overdue": "The labels are those of `synod_calls_pending`.",
    "synod_calls_failing": "The labels are those of `synod_calls_pending`.",
    "synod_state_usage_ratio": (
        "`service` and `chroot` are as in `synod_calls_pending`. `of` is `keys` or `responses`, and `unit` is `count` "
        "or `bytes`."
    ),
    "synod_findings": (
        "`id`, `level` and `subject` are those in docs/reference/errors.md. Findings about locks are counted "
        "without a subject, because paths may be confidential. A finding that has ended has no sample."
    ),
    "synod_route_requests": (
        "The labels are those of `synod_route_seconds`, and `outcome`: `ok`, `busy` (423), `client_error` (another 4xx) "
        "or `error` (5xx). While the application fails on a machine, the 503s of `synod run` itself count as errors of the "
        "route `other`. Their `service` is empty if the application has never loaded there."
    ),
    "synod_service_instances": "The labels are `service`, `chroot` and `health`, as `synod services` shows it.",
    "synod_route_overloaded": (
        "The labels are those of `synod_route_seconds`, and `bottleneck`: `threads`, `cpu`, `concurrency` or `unknown`. "
        "Other routes have no sample. See docs/guide/load-balancing.md#overload."
    ),
    "synod_route_dropped_writes": "The labels are those of `synod_route_seconds`.",
    "synod_route_restarts": "The labels are those of `synod_route_seconds`.",
    "synod_route_seconds": (
        "`service` and `chroot` are as in `synod_calls_pending`. `process` names an instance of the service, and `method` "
        "and `route` one of its routes. See docs/reference/metrics.md#requests-of-a-service."
    ),
    "synod_operation_requests": (
        "The labels are those of `synod_operation_seconds`, and `outcome`: `ok`, `busy` (the key stayed locked), "
        "`client_error` (the value did not fit the handler's type) or `error` (an exception, or a lost lock)."
    ),
    "synod_operation_seconds": (
        "`service` is `system:NAMESPACE`, and `chroot` is as in `synod_calls_pending`. `process` names a worker, and "
        "`operation` one of its operations. See docs/reference/metrics.md#requests-of-workers."
    ),
    "synod_workers": "The labels are `service` (`system:NAMESPACE`), `chroot` and `health`, as `synod services` shows it.",
    "synod_plain_connections": "`of` is `clients` or `peers`.",
    "synod_peer_connected": "`peer` is the other replica's ID.",
    "synod_site_age_seconds": "`site` is its name.",
    "synod_peer_lag_slots": "`peer` is the other replica's ID.",
    "synod_peer_silence_seconds": "`peer` is the other replica's ID.",
    "synod_elections": "For `reason`, see docs/reference/metrics.md#election-reasons.",
    "synod_ballots": "`outcome` is `raised` (started), `leads` (won) or `given up` (failed).",
    "synod_stalls": "`what` is `loop` (the event loop was over 0.1 s late) or `disk` (a sync took over 0.5 s).",
    "synod_refusals": (
        "`what` is `connections` (over the limit), `frames` (malformed or too large), `slow reader`, `peer` or `tls`."
    ),
}
"""The labels of the metrics that have any."""

LOOP_STALL: Final[Micros] = SECOND // 10
"""A timer that fires this late counts as a stall. It is the default heartbeat interval, so peers may begin to notice."""

DISK_STALL_S: Final = 0.5
"""A sync that takes this long counts as a stall. It is the default election timeout, after which a leader with a slow disk steps
down."""

BEGINNINGS: Final = frozenset({"connection closed", "silence", "hand-over", "stands down"})
"""Reasons of the core's notes that start an election."""


class Histogram:
    """Counts of observations per bucket, their sum, and the largest value."""

    __slots__ = ("bounds", "counts", "max", "sum")

    def __init__(self, bounds: tuple[float, ...]) -> None:
        self.bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        self.sum = 0.0
        self.max = 0.0

    def observe(self, value: float) -> None:
        """Count one value."""
        bucket = 0
        for bound in self.bounds:  # cheaper than `bisect`: there are few bounds, and most values are low
            if value <= bound:
                break
            bucket += 1
        self.counts[bucket] += 1
        self.sum += value
        if value > self.max:
            self.max = value

    def summary(self) -> HistogramSummary:
        """Count, mean, maximum and 99th percentile; the last one is the bound of a bucket."""
        count = sum(self.counts)
        if not count:
            return {"count": 0, "mean": 0.0, "p99": 0.0, "max": 0.0}
        seen, p99 = 0, self.max
        for bound, of_bucket in zip(self.bounds, self.counts, strict=False):
            seen += of_bucket
            if 100 * seen >= 99 * count:
                p99 = min(bound, self.max)
                break
        return {"count": count, "mean": self.sum / count, "p99": p99, "max": self.max}

    def cumulative(self) -> list[tuple[str, float]]:
        """Pairs of upper bound and cumulative count, as Prometheus expects them."""
        total = 0.0
        rows = []
        for bound, count in zip((*map(str, self.bounds), "+Inf"), self.counts, strict=True):
            total += count
            rows.append((bound, total))
        return rows


class Latency:
    """Request latency in microseconds. It is sampled: only one request at a time is measured."""

    __slots__ = ("count", "max", "min", "sum")

    def __init__(self) -> None:
        self.count = 0
        self.sum = 0
        self.min = 0
        self.max = 0

    def observe(self, micros: int) -> None:
        """Count one request."""
        self.min = min(self.min, micros) if self.count else micros
        self.max = max(self.max, micros)
        self.count += 1
        self.sum += micros

    @property
    def mean(self) -> float:
        """The mean of all measured requests; 0 without one."""
        return self.sum / self.count if self.count else 0.0


class Measures:
    """All counters and histograms of a host.

    Args:
        now: the time at which the process started.
    """

    def __init__(self, now: Micros) -> None:
        self.request_seconds = Histogram((0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.5, 1.0, 5.0))
        self.sync_seconds = Histogram((0.0002, 0.0005, 0.001, 0.002, 0.005, 0.01, 0.05, 0.2, 0.5, 1.0))
        self.sync_writes = Histogram((1, 2, 4, 8, 16, 64))
        self.batch_bytes = Histogram((256, 1024, 4096, 16384, 65536, 262144, 1048576))
        self.loop_lag_seconds = Histogram((0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1.0))
        self.heartbeat_gap_seconds = Histogram((0.05, 0.1, 0.15, 0.2, 0.3, 0.5, 1.0, 5.0))
        self.elections = dict.fromkeys((*sorted(BEGINNINGS), "start"), 0)
        self.ballots = dict.fromkeys(("raised", "leads", "given up"), 0)
        self.stalls = {"loop": 0, "disk": 0}
        self.refusals = {"frames": 0, "connections": 0, "slow reader": 0, "peer": 0, "tls": 0}
        self.leader_changes = 0
        self.snapshots = 0
        self.gc_freezes = 0
        self.last_election: Election | None = None
        self._cause = ("start", "this replica has just started")
        self._caused_at = now
        self._leader: ReplicaId | None = None
        self._ballot: Ballot | None = None

    def summary(self) -> MeasuresSummary:
        """The measurements that `/status` shows."""
        return {
            "elections": self.elections,
            "ballots": self.ballots,
            "leader_changes": self.leader_changes,
            "stalls": self.stalls,
            "refusals": self.refusals,
            "snapshots": self.snapshots,
            "request_seconds": self.request_seconds.summary(),
            "sync_seconds": self.sync_seconds.summary(),
            "sync_writes": self.sync_writes.summary(),
            "batch_bytes": self.batch_bytes.summary(),
            "loop_lag_seconds": self.loop_lag_seconds.summary(),
            "heartbeat_gap_seconds": self.heartbeat_gap_seconds.summary(),
        }

    def noted(self, note: Note, now: Micros) -> None:
        """Count a note of the core."""
        if note.kind != "election":
            if note.reason == "hangs":
                self.stalls["disk"] += 1
            return
        if note.reason in BEGINNINGS:
            self.elections[note.reason] += 1
            self._cause = (note.reason, note.text)
            self._caused_at = now
        elif note.reason in self.ballots:
            self.ballots[note.reason] += 1

    def follows(self, leader: ReplicaId | None, ballot: Ballot, now: Micros, wall_ms: Callable[[], int]) -> None:
        """Take note of the present leader. A new one means an election: count it, and keep its reason and duration."""
        if leader is None or (leader == self._leader and ballot == self._ballot):
            return
        if self._leader is None:
            self.elections["start"] += 1
        self._leader, self._ballot = leader, ballot
        self.leader_changes += 1
        reason, text = self._cause
        self.last_election = {
            "leader": leader,
            "ballot": [ballot.round, ballot.replica],
            "reason": reason,
            "text": text,
            "at_ms": wall_ms(),
            "took_ms": (now - self._caused_at) // 1000,
        }
        self._cause = ("called", "another replica called an election")
        self._caused_at = now
