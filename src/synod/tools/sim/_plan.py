"""The fault plan of one seed. As in swarm testing, each seed enables a random subset of fault classes, and varies sizes.

Ref: Groce et al. 2012 (swarm testing: leaving features out finds more than using all of them always).
"""

import math
import random
from dataclasses import dataclass, fields, replace
from typing import Any, Final

from synod.base import MILLISECOND, SECOND, Micros
from synod.core.paxos import PaxosOptions
from synod.core.replica import ReplicaOptions

FAULTS: Final[dict[str, tuple[str, ...]]] = {
    "apart": ("second connection alone", "second connection cut"),
    "big_state": ("state filled",),
    "blackouts": ("blackout",),
    "builds": ("another build",),
    "bulk": ("slow snapshot",),
    "client_crashes": ("client crash",),
    "client_cuts": ("client cut",),
    "client_pauses": ("client pause",),
    "crash_loops": ("crash loop", "expiry beside a crash loop"),
    "crashes": ("crash", "crash with unsynced writes"),
    "crowded_disks": ("disk crowded",),
    "disk_errors": ("disk error",),
    "disk_full": ("disk full",),
    "drift": ("clock drifts",),
    "emptied": ("majority emptied",),
    "forged_values": ("value forged",),
    "fuses": ("power lost within a job",),
    "hand_overs": ("hand-over",),
    "late_starts": ("late start", "formatted again"),
    "long_cuts": ("long cut",),
    "long_logs": ("long log",),
    "looks": ("look", "refusal of a late hello"),
    "loss": ("packet lost",),
    "members": ("member added", "member promoted", "member removed", "member replaced"),
    "misdirected": ("write misdirected",),
    "narrow": ("socket full",),
    "one_sided": ("load on one replica",),
    "one_way": ("one-way cut",),
    "partitions": ("partition",),
    "pauses": ("pause",),
    "read_errors": ("read error",),
    "replacements": ("lost disk replaced", "replaced disk came back"),
    "replay": ("message replayed",),
    "resets": ("reset",),
    "restores": ("cell restored",),
    "rot": ("rot in a log", "rot in a snapshot"),
    "slow_disks": ("slow sync", "disk hangs"),
    "slow_ways": ("slow way",),
    "snapshots": ("snapshot",),
    "stories": ("story",),
    "suspends": ("suspend",),
    "throttled": ("sync throttled",),
    "turns": ("turn of its own",),
    "unwritten": ("disk falls behind",),
    "versions": ("upgrade", "roll-back"),
    "wall_jumps": ("wall jump",),
    "wipes": ("disk wiped", "log deleted"),
    "write_errors": ("write error",),
}
"""Every class of faults that a seed can draw, and what is counted when one of it has really happened."""

STRIKES: Final = (
    "blackouts",
    "builds",
    "client_crashes",
    "client_cuts",
    "client_pauses",
    "crash_loops",
    "crashes",
    "crowded_disks",
    "disk_errors",
    "disk_full",
    "fuses",
    "hand_overs",
    "loss",
    "misdirected",
    "one_way",
    "partitions",
    "pauses",
    "read_errors",
    "replacements",
    "resets",
    "rot",
    "slow_disks",
    "slow_ways",
    "suspends",
    "wipes",
    "write_errors",
)
"""The classes that strike in the middle of something."""

DRAWN_LAST: Final = ("apart", "crowded_disks", "forged_values", "looks", "restores", "throttled", "unwritten")
"""The classes that are drawn after the rest of a plan."""

DISK_SHARES: Final = (0.005, 0.02, 0.1)
"""How many of a disk's operations fail while they do. TigerBeetle's simulator goes up to a tenth as well."""


@dataclass(frozen=True, slots=True)
class Plan:
    """The faults to inject in a run. `False` or 0 disables a fault. Times are in microseconds.

    Attributes:
        crashes: processes die.
        power_cuts: the share of crashes that are power cuts: unsynced sectors are torn, lost and reordered.
        pauses: a process freezes while its clock keeps running.
        suspends: a whole machine freezes, including its monotonic clock, and does not notice when it resumes.
        partitions: network partitions between replicas, in both directions.
        long_cuts: partitions outlast sessions.
        one_way: partitions that let one direction through.
        resets: connections close and reopen.
        slow_disks: syncs take up to a second, or hang for seconds.
        disk_errors: for a while, this share of a machine's syncs fails; each failure stops and restarts its process.
        write_errors: like `disk_errors`, for writes.
        disk_full: for a while, there is no disk space for a log segment.
        drift: clocks run at different speeds, by up to this many parts per million.
        wall_jumps: wall clocks jump by minutes.
        client_crashes: clients die and restart without closing their old sessions.
        client_cuts: clients lose their connections, or are partitioned without notice.
        client_pauses: clients freeze for long enough to lose their sessions.
        snapshots: replicas take snapshots constantly, and trim their logs.
        hand_overs: leaders are asked to transfer leadership.
        loss: for a while, up to this share of packets is lost. TCP does not lose a message: the packet is retransmitted,
            later messages wait, and the connection breaks after too many losses.
        replay: this share of messages between replicas arrives a second time, later, on the same connection. TCP does not
            duplicate messages, but a replica resends them when in doubt.
        slow_ways: one direction of some links is many times slower than the other.
        read_errors: like `disk_errors`, for reads; sometimes all reads fail.
        rot: bits flip in the durable logs and snapshots of a minority.
        misdirected: on a minority, for a while, this share of writes lands at the wrong offset of the file.
        wipes: the disks of a minority are replaced and formatted like new ones, or lose their logs.
        versions: machines start with an old version and are upgraded one by one, some after a rollback. The new version
            applies the log by other rules once the cell's feature level allows it.
        members: replicas are added, promoted, removed and replaced, through any replica that believes it is the leader.
        builds: replicas stop cleanly, and return as builds with other limits and sizes than their peers.
        blackouts: all replicas lose power simultaneously.
        crash_loops: a replica dies soon after each restart. At the end, a client's session must expire during such a loop.
        old_disks: a disk is rolled back to an older state while all other replicas run. The cell usually notices that, but
            no guarantee covers it, so no seed draws this fault.
        replacements: a disk is lost, and an operator replaces its member. The machine may first start on an empty disk with
            its first config, and the lost disk may come back. Has no effect together with `members`.
        late_starts: some initial members start late, and one loses its disk while the cell is being created.
        emptied: at the end, a majority of the disks is wiped; they must not bootstrap a new cell.
        restores: the cell starts from the backup of an earlier one. A wiped initial member is restored from it again.
        looks: the handshakes in which peers check a disk use separate connections, and they and their responses are delayed.
        one_sided: nearly all clients connect to one replica.
        stories: scripted sequences of faults.
        turns: the maximum pause between two turns of a busy replica, during which messages may arrive.
        bulk: the maximum additional delay of a snapshot chunk.
        crowded_disks: other files fill nearly all of a disk for a while, and then leave only what the replica needs for its
            own data. The cell's writes can fill the rest. After healing, a peer whose download starts over gets more space.
        forged_values: the share of client operations whose value looks like records of a replica's log.
        throttled: disks write this many bytes per second until the faults end, so that larger syncs take longer.
        unwritten: a replica stops voting once this many bytes are waiting for its disk.
        apart: snapshots use a second connection, which fails and survives independently of the first.
        fuses: in this share of disk jobs and process starts, power fails between two disk operations.
        long_logs: some replicas keep more log than one snapshot interval.
        big_state: the number of extra znodes, so that loading a snapshot takes several steps.
        narrow: after this share of responses the client's socket is full, and replicas accept only a few requests at a time.
        heartbeat: the leader's heartbeat interval; the election timeout is `election_beats` intervals.
        small: batches, caches and files are so small that every limit is reached.

    Example:
        ```python
        pauses_only = dataclasses.replace(Plan.calm(), client_pauses=True)
        check(scenario, plan=pauses_only)
        ```
    """

    replicas: int
    clients: int
    keys: int
    crashes: bool
    power_cuts: float
    pauses: bool
    suspends: bool
    partitions: bool
    one_way: bool
    long_cuts: bool
    resets: bool
    slow_disks: bool
    disk_errors: float
    write_errors: float
    disk_full: bool
    drift: int
    wall_jumps: bool
    client_crashes: bool
    client_cuts: bool
    client_pauses: bool
    snapshots: bool
    hand_overs: bool
    loss: float
    replay: float
    slow_ways: bool
    read_errors: float
    rot: bool
    misdirected: float
    wipes: bool
    versions: bool
    members: bool
    builds: bool
    heartbeat: Micros
    election_beats: int
    small: bool
    in_flight: int
    sequential: bool
    delay: Micros
    session_timeout_ms: int
    fault_every: Micros
    blackouts: bool = False
    crash_loops: bool = False
    old_disks: bool = False
    late_starts: bool = False
    emptied: bool = False
    one_sided: bool = False
    stories: bool = False
    turns: Micros = 0
    bulk: Micros = 0
    fuses: float = 0.0
    long_logs: bool = False
    big_state: int = 0
    narrow: float = 0.0
    apart: bool = False
    crowded_disks: bool = False
    forged_values: float = 0.0
    throttled: int = 0
    unwritten: int = 0
    restores: bool = False
    looks: bool = False
    replacements: bool = False

    def __post_init__(self) -> None:
        # A duration such as `0.05 * SECOND` is a float, which the compiled core would refuse.
        for field in fields(self):
            value = getattr(self, field.name)
            if field.type in (int, Micros) and isinstance(value, float) and math.isfinite(value):
                object.__setattr__(self, field.name, round(value))

    @classmethod
    def draw(cls, rng: random.Random) -> Plan:
        """Create a plan with a random mix of faults.

        Args:
            rng: The source of the random choices.
        """

        def on(share: float = 0.5) -> bool:
            return rng.random() < share

        def rate(share: float) -> float:
            drawn = rng.random() / share
            return DISK_SHARES[int(drawn * len(DISK_SHARES))] if drawn < 1 else 0.0

        delay = rng.choice((100, 500, 5_000, 20_000))
        plan = cls(
            replicas=rng.choice((1, 2, 3, 3, 3, 3, 3, 3, 4, 5, 5, 7)),
            clients=rng.randrange(2, 6),
            keys=rng.randrange(1, 4),
            crashes=on(),
            power_cuts=rng.choice((0.5, 0.8, 1.0)),
            pauses=on(),
            suspends=on(0.25),
            partitions=on(),
            one_way=on(0.3),
            long_cuts=on(0.4),
            resets=on(),
            slow_disks=on(0.3),
            disk_errors=rate(0.2),
            write_errors=rate(0.2),
            disk_full=on(0.15),
            drift=rng.choice((0, 0, 100, 1_000)),
            wall_jumps=on(0.3),
            client_crashes=on(0.3),
            client_cuts=on(),
            client_pauses=on(),
            snapshots=on(0.4),
            hand_overs=on(0.3),
            in_flight=rng.choice((1, 1, 1, 2, 4)),
            sequential=on(0.15),
            delay=delay,
            session_timeout_ms=rng.choice((1_500, 4_000)),
            fault_every=rng.choice((150, 500, 1_500)) * MILLISECOND,
            loss=rng.choice((0.0, 0.0, 0.02, 0.1, 0.3)),
            replay=rng.choice((0.0, 0.0, 0.02, 0.1, 0.5)),
            slow_ways=on(0.3),
            read_errors=rate(0.2),
            rot=on(0.25),
            misdirected=rate(0.15),
            wipes=on(0.2),
            versions=on(0.3),
            members=on(0.3),
            builds=on(0.25),
            # If messages take longer than the election timeout, a cell never stops to elect: no plan does that.
            heartbeat=max(rng.choice((30, 100, 100, 250)) * MILLISECOND, 5 * delay),
            election_beats=rng.choice((4, 5, 5, 8)),
            small=on(),
            blackouts=on(0.3),
            crash_loops=on(0.2),
            replacements=on(0.5),
            late_starts=on(0.2),
            emptied=on(0.15),
            one_sided=on(0.3),
            stories=on(0.4),
            turns=rng.choice((0, 0, 300, 3_000, 40_000)),
            bulk=rng.choice((0, 0, 50, 300)) * MILLISECOND,
            fuses=rng.choice((0.0, 0.0, 0.02, 0.2)),
            long_logs=on(),
            big_state=rng.choice((0, 0, 0, 0, 150, 300)),
            narrow=rng.choice((0.0, 0.0, 0.0, 0.01, 0.1)),
            apart=False,
            crowded_disks=False,
            forged_values=0.0,
            throttled=0,
            unwritten=0,
        )
        if plan.stories and on(0.6):
            plan = plan._for_scenarios(rng)
        # The last draws: plans without these classes are what they would be if there were none.
        if on(0.3):
            plan = replace(plan, apart=True, snapshots=True)
        if on(0.2):
            # A slow transfer has a peer keep much, and only that may fill a disk for good.
            plan = replace(plan, crowded_disks=True, snapshots=True, bulk=max(plan.bulk, 50 * MILLISECOND))
        if on(0.15):
            plan = replace(plan, forged_values=0.2)
        if on(0.15):
            plan = replace(plan, throttled=rng.choice((5_000, 20_000, 100_000)))
        if on(0.5 if plan.slow_disks or plan.throttled else 0.05):
            plan = replace(plan, unwritten=rng.choice((1_000, 4_000)))
        if on(0.15):
            plan = replace(plan, restores=True)
        if on(0.3):
            plan = replace(plan, looks=True)
        return replace(plan, replacements=False) if plan.members else plan

    def _for_scenarios(self, rng: random.Random) -> Plan:
        """Adapt the plan to scripted scenarios: disable most other faults, and enable what the scenarios need."""
        kept = rng.sample([name for name in FAULTS if name not in DRAWN_LAST], 3)
        off = {name: type(getattr(self, name))(0) for name in (*STRIKES, "versions") if name not in kept}
        delay = min(self.delay, 5_000)
        return replace(
            self,
            **off,
            stories=True,
            members=rng.random() < 0.3,
            replicas=rng.choice((3, 3, 3, 5, 5)),
            snapshots=rng.random() < 0.85,
            small=rng.random() < 0.5,
            delay=delay,
            heartbeat=max(rng.choice((30, 100)) * MILLISECOND, 5 * delay),
        )

    def options(self, build: int = 0) -> ReplicaOptions:
        """The core's settings under this plan.

        Args:
            build: replicas of other builds differ in what need not be the same everywhere.
        """
        tight = self.small ^ bool(build & 1)
        return ReplicaOptions(
            paxos=PaxosOptions(
                heartbeat=self.heartbeat,
                election_timeout=self.election_beats * self.heartbeat,
                probe_timeout=self.heartbeat * 3 // 2,
                in_flight_slots_max=self.in_flight + build % 3,
                cache_bytes_max=2_000 if tight else 20_000,
                fetch_bytes_max=600 if tight else 4_000,
                promise_chunk_bytes_max=500 if tight else 1 << 20,
                send_window_bytes=3_000 if tight else 1 << 20,
                ahead_bytes_max=5_000 if self.narrow else 64 << 20,
            ),
            reads="sequential" if self.sequential else "linearizable",
            session_timeout_ms_min=1_000,
            reconfig=True,
            batch_bytes_max=300 if tight else 1 << 20,
            snapshot_log_bytes=(1_500 if tight else 6_000) if self.snapshots else 1 << 30,
            log_block_bytes=0,
            outstanding_requests_max=3 if self.narrow else 4_096,
            outbox_bytes_max=1_000 if self.narrow else 32 << 20,
            unwritten_bytes_max=self.unwritten or 128 << 20,
            unapplied_bytes_max=2_000 if self.narrow else 128 << 20,
            # Where cells grow: longer than replicas wait before they call again.
            first_wait=3 * SECOND // 2 if self.members or self.replicas == 1 else 0,
            snapshot_step_bytes=500 + 300 * build,
            transfer_chunk_bytes=700 + 400 * build,
        )

    @classmethod
    def calm(cls, *, replicas: int = 3, clients: int = 3, keys: int = 2) -> Plan:
        """Create a plan without faults. Enable the faults that you want with `dataclasses.replace`.

        Args:
            replicas: The number of replicas in the cell.
            clients: The number of the simulator's built-in clients. `run` and `check` start none.
            keys: The number of registers that the built-in clients use.
        """
        nothing: dict[str, Any] = {f.name: False if f.type is bool else 0 for f in fields(cls)}
        sizes = {"replicas": replicas, "clients": clients, "keys": keys, "in_flight": 1, "election_beats": 5}
        times = {"delay": 500, "session_timeout_ms": 4_000, "fault_every": 500 * MILLISECOND}
        return cls(**{**nothing, **sizes, **times, "heartbeat": 100 * MILLISECOND, "power_cuts": 0.7})

    def switched_on(self) -> list[str]:
        """The names of the fault classes that are on."""
        return [name for name in FAULTS if getattr(self, name)]
