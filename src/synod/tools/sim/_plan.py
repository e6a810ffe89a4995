"""The faults of one seed: fault classes are switched on and off, and sizes varied, swarm style.

Ref: Groce et al. 2012 (swarm testing: leaving features out finds more than using all of them always).
"""

from __future__ import annotations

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
    "old_disks": ("older disk",),
    "one_sided": ("load on one replica",),
    "one_way": ("one-way cut",),
    "partitions": ("partition",),
    "pauses": ("pause",),
    "read_errors": ("read error",),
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
"""Every class of faults, and what is counted when one of it has really happened."""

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
    "old_disks",
    "one_way",
    "partitions",
    "pauses",
    "read_errors",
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
    """The faults of one seed; a class that is off is False or 0. Times in microseconds.

    Args:
        crashes: processes die.
        power_cuts: this share of crashes takes the power along: unsynced sectors are torn, lost and reordered.
        pauses: a process stands still, its clock does not.
        suspends: a whole machine stands still, its monotonic clock with it, and does not know when it wakes.
        partitions: replicas cut off from each other, both ways.
        long_cuts: partitions outlast sessions.
        one_way: partitions that let one direction through.
        resets: connections close and open again.
        slow_disks: syncs take up to a second, or do not come back for seconds.
        disk_errors: for a while this share of a machine's syncs fails; each time its process stops and starts again.
        write_errors: for a while this share of writes fails; the same.
        disk_full: no room for a segment for a while.
        drift: clocks run at different speeds, up to this many parts per million.
        wall_jumps: wall clocks jump by minutes.
        client_crashes: clients die and start again, and their old sessions are not closed.
        client_cuts: clients lose their connections, or are cut off without being told.
        client_pauses: clients fall silent, long enough to lose their sessions.
        snapshots: snapshots are taken all the time, and logs trimmed behind them.
        hand_overs: leaders are asked to hand over.
        loss: for a while, up to this share of packets is lost. A stream does not lose a message: its packet is
            sent again, everything behind it waits, and when it is lost too often the connection breaks.
        replay: this share of messages between replicas arrives a second time, later, in the same connection.
            A stream does not do that, but a replica that sends again whenever it is in doubt does.
        slow_ways: one direction of some links is many times slower than the other.
        read_errors: for a while this share of reads fails, or all of them; the same.
        rot: bits flip in what was durable, in the logs and snapshots of a minority.
        misdirected: on a minority, for a while, this share of writes lands somewhere else in their files.
        wipes: the disks of a minority are replaced by new ones, and formatted as if nothing had been, or lose their logs.
        versions: machines begin with an old version and are upgraded one by one, some of them rolled back first;
            the new version applies the log by other rules once the cell's feature level allows it.
        members: replicas are added, promoted, removed, and replaced on an empty disk, by any replica that thinks it leads.
        builds: replicas are stopped cleanly, and come back as builds with other bounds and sizes than their peers.
        blackouts: all replicas lose power at once.
        crash_loops: a replica is started again and again, and dies each time; in the end a client dies beside one.
        old_disks: an older state of a disk is put back, while all other replicas run.
        late_starts: some of the first members start late, or are formatted once more at once.
        emptied: in the end a majority of the disks is emptied; they must not begin a new cell.
        restores: the cell begins with the backup of an earlier one. An emptied first member is restored from it again.
        looks: hellos by which a disk is judged travel beside the main connection, and they and their answers come late.
        one_sided: nearly all clients connect to one replica.
        stories: whole histories of several steps, see `_scenarios`.
        turns: the maximum pause of a core that has more to do, in which messages may arrive.
        bulk: the maximum delay of a part of a snapshot, in addition to that of a message.
        crowded_disks: other files take nearly all room of a disk for a while, and then leave as much as a replica needs for
            itself. What the cell writes can fill the rest.
        forged_values: the share of client operations that store a value which looks like records of a replica's log.
        throttled: disks write so many bytes a second until the faults end, so that a sync takes longer the more it writes.
        unwritten: a replica abstains once so many bytes wait for its disk.
        apart: snapshots travel on a second connection that is down for a while, and outlives cuts and ends of the first one.
        fuses: in this share of a disk's jobs, and of starts, power fails between two operations.
        long_logs: some replicas keep more log than lies between two snapshots.
        big_state: so many znodes more than clients need: a snapshot is loaded in several steps.
        narrow: in this share of the answers a client's socket is full afterwards, and replicas take a few requests at
            once only.
        heartbeat: of the leader; the election timeout is `election_beats` of it.
        small: batches, caches and files are so small that every bound is met.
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

    @classmethod
    def draw(cls, rng: random.Random) -> Plan:
        """A plan from chance."""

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
            old_disks=on(0.2),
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
        return plan

    def _for_scenarios(self, rng: random.Random) -> Plan:
        """Leave the world to its stories: other faults are off but for a few, and what stories need is there."""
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
        """Nothing goes wrong; `dataclasses.replace` switches classes on."""
        nothing: dict[str, Any] = {f.name: False if f.type in ("bool", bool) else 0 for f in fields(cls)}
        sizes = {"replicas": replicas, "clients": clients, "keys": keys, "in_flight": 1, "election_beats": 5}
        times = {"delay": 500, "session_timeout_ms": 4_000, "fault_every": 500 * MILLISECOND}
        return cls(**{**nothing, **sizes, **times, "heartbeat": 100 * MILLISECOND, "power_cuts": 0.7})

    def switched_on(self) -> list[str]:
        """The names of the fault classes that are on."""
        return [name for name in FAULTS if getattr(self, name)]
