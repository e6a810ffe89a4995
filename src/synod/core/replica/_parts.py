"""What a replica consists of, and what others may ask it.

    part               it knows
    -----------------  -------------------------------------------------------------------------
    `paxos`, `tree`    what is chosen, and the state that follows from it
    `_unapplied`       the chosen slots that wait to be applied
    `front`            the clients: their requests, their answers, their pings
    `peers`            the members, the connections to them, and what their disks have shown
    `voting`           when this replica may vote after its start
    `disk`             what this replica's disk holds
    `forwarder`        what the leader was sent on behalf of the clients
    `leadership`       what waits at this replica while it leads; else None
    `member_change`    the change of members that it was asked for
    `reconfigs`        the changes that its clients ask for, as ZooKeeper's do
    `snapshots`        its own snapshots, and those that peers fetch from it
    `transfer`         the snapshot that it fetches from a peer
    `digests`          its digests; `digest_board` compares them with those of the peers
    `clock`            cell time
    `age`              how old the state is at most

Only `Replica` knows all parts. They do not know it, and take the state and the time as arguments; what should happen
they write into a `Ready`. No part keeps the tree: it is another object once a peer's snapshot is taken over.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from synod.base import (
    BALLOT_ZERO,
    MILLISECOND,
    Change,
    Configuration,
    Micros,
    ReplicaId,
    Rng,
    Slot,
)
from synod.core.paxos import (
    Durable,
    Paxos,
)
from synod.core.tree import (
    Tree,
)

from ._age import StateAge
from ._backlog import Backlog, LagPatience
from ._backup import Backup
from ._clock import CellClock
from ._digests import DigestBoard, DigestSchedule
from ._forwarder import Forwarder
from ._front import Front
from ._leadership import Leadership
from ._member_change import ChangeStatus, MemberChange
from ._messages import (
    PEER_PROTOCOL_OLDEST,
    PEER_PROTOCOL_VERSION,
    Hello,
    encode_message,
)
from ._options import ReplicaOptions
from ._own_disk import OwnDisk
from ._peer_history import PeerHistory
from ._peers import Peers
from ._ready import Ready
from ._reconfig import Reconfigs
from ._recovered import Recovered
from ._snapshots import Snapshots
from ._transfer import StateTransfer
from ._voting import Voting

OUTAGE_TIMEOUTS: Final = 4
"""Number of election timeouts without a leader after which clients are disconnected, and the time does not count as
their silence. While a session is silent, cell time reaches the log every election timeout, so three are left for an
election."""


class Parts:
    """The parts of one replica. No method here changes anything: `Replica` adds the inputs.

    Args:
        id: which replica of the cell this is.
        configuration: the first one of the cell; the tree and the log have the later ones.
        incarnation: which life of its id this is.
        disk: the number of its disk; see `Member`.
        recovered: what its log holds.
        tree: the state at the slot of its latest snapshot, or a new one.
        boot: its boot count, raised and made durable before.
        rng: chance for the election timeouts.
        draw_secret: returns this many unpredictable bytes; for session passwords.
        now: microseconds of its monotonic clock.
        wall_ms: milliseconds since 1970.
    """

    # Interpreted, an object with more than 30 attributes in its dict has slower calls and reads.
    __slots__ = (
        "_disk_number",
        "_lag_patience",
        "_now",
        "_out",
        "_served_at",
        "_ticked_at",
        "_unapplied",
        "_wall_offset_ms",
        "age",
        "boot",
        "clock",
        "digest_board",
        "digests",
        "disk",
        "first",
        "forwarder",
        "front",
        "granted_ask",
        "id",
        "incarnation",
        "leadership",
        "member_change",
        "observer",
        "options",
        "outdated",
        "paxos",
        "peers",
        "reconfigs",
        "snapshots",
        "stopped",
        "transfer",
        "tree",
        "voting",
    )

    def __init__(
        self,
        *,
        id: ReplicaId,  # noqa: A002 -- the word of the configuration
        configuration: Configuration,
        options: ReplicaOptions,
        recovered: Recovered,
        tree: Tree,
        boot: int,
        rng: Rng,
        draw_secret: Callable[[int], bytes],
        now: Micros,
        wall_ms: int,
        incarnation: int = 1,
        disk: int = 0,
    ) -> None:
        self.id = id
        self.first = configuration
        self.incarnation = incarnation
        self._disk_number = disk
        self.options = options
        self.boot = boot
        self.tree = tree
        self.stopped: str | None = None
        self.outdated: str | None = None
        """Why this observer applies nothing more: its version does not know the rules of the cell."""
        self._ticked_at = now
        self.observer: Callable[[Slot, bytes], None] | None = None
        """Told every value just before it is applied: what the simulator compares between replicas."""
        self._now = now
        self._wall_offset_ms = wall_ms - now // MILLISECOND
        self.paxos = Paxos(
            me=id,
            configuration=Configuration.decode(tree.configuration),
            incarnation=incarnation,
            disk=disk,
            options=options.paxos,
            durable=Durable(
                promised=recovered.promised,
                entries=recovered.entries,
                chosen_mark=recovered.chosen_mark,
                log_start=recovered.log_start,
                unknown=recovered.unknown,
                lost_upto=recovered.lost_upto,
            ),
            applied=tree.slot,
            rng=rng,
            now=now,
        )
        self.paxos.looks_first = True
        # A disk of the first members that holds nothing, or only the backup that its cell began with, may be an emptied
        # one.
        has_begun = recovered.log_start > configuration.begins_at
        is_empty = not (recovered.promised > BALLOT_ZERO or recovered.entries or has_begun)
        history = PeerHistory(recovered.peers)
        self.peers = Peers(id, incarnation, configuration, self.paxos.configuration, history, now)
        self.disk = OwnDisk(id, recovered, write_every=options.paxos.heartbeat, now=now)
        self.voting = Voting(
            self.peers,
            self.paxos,
            disk=disk,
            is_empty=is_empty,
            # A first voter writes down which peers it meets before it votes.
            has_never_voted=is_empty and (boot == 1 or bool(recovered.peers)),
            options=options,
            now=now,
        )
        for ballot in {recovered.promised, *(entry.ballot for entry in recovered.entries)}:
            if ballot.replica not in (0, id):
                history.raised(ballot)
        self.age = StateAge(history.current, now, wall_ms)
        self.front = Front(origin=id, boot=boot, tree=tree, options=options, draw_secret=draw_secret, age=self.age)
        if self.has_left:
            self.front.close_for_removal()
        self._out = Ready()
        self._unapplied = Backlog(options.unapplied_bytes_max, options.paxos.election_timeout, self.paxos.chosen_mark)
        self._lag_patience = LagPatience()
        self.digest_board = DigestBoard(id, self.configuration.voters)
        self.member_change = MemberChange(
            self.peers, self.paxos, tree.configuration, disk=disk, patience=options.paxos.election_timeout
        )
        self.reconfigs = Reconfigs(
            self.front,
            self.disk_of,
            is_made=self.member_change.is_made,
            is_known=self.member_change.is_known,
            note=self._note_members,
        )
        outage = OUTAGE_TIMEOUTS * options.paxos.election_timeout
        self.clock = CellClock(tree.cell_time_ms, outage, now)
        self.forwarder = Forwarder(
            self.front, self.peers, self.paxos, outage=outage, options=options, age=self.age, now=now
        )
        self.leadership: Leadership | None = None  # while this replica leads
        self.granted_ask = 0
        """The latest ask of this replica that a quorum has answered."""
        self._served_at = now
        self.snapshots = Snapshots(options, recovered, now)
        self.transfer = StateTransfer(self.paxos, now)
        self.digests = DigestSchedule(tree.digest_slot, now)
        self._ticked_at = now
        self.voting.admit(now, self._out)

    # -- questions ---------------------------------------------------------------------------------------

    def _note_members(self, text: str) -> None:
        """Note an event of the members for the operator."""
        self._out.note("members", text)

    def hello(self, to: ReplicaId = 0) -> bytes:
        """The first message on every peer connection.

        To a peer that has not accepted this process yet it says what the disk held at the start, even if that is nothing.
        Slots that were learned since then would hide those that a rolled-back disk has lost. All hellos until then say
        the same: a hello that another one overtakes would otherwise look like that of a rolled-back disk.

        Args:
            to: the peer, if it is known.
        """
        promised, last_slot = self.disk.shows(to)
        return encode_message(
            Hello(
                oldest=PEER_PROTOCOL_OLDEST,
                newest=PEER_PROTOCOL_VERSION,
                cell_id=bytes.fromhex(self.first.cell_id),
                configuration=self.first.digest(),
                id=self.id,
                incarnation=self.incarnation,
                boot=self.boot,
                feature_level=self.tree.supported_level,
                cell_level=self.tree.feature_level,
                promised=promised,
                last_slot=last_slot,
                disk=self._disk_number,
                changes=self.paxos.changes_known,
                chosen=self.paxos.chosen_somewhere,
                client=self.options.client_address,
                http=self.options.http_address,
                founding=0 if self.voting.founding is None else self.voting.founding.flags,
                changes_chosen=self.paxos.configuration.generation,
                to=to,
            )
        )

    @property
    def _has_data(self) -> bool:
        """Whether this replica has promised or accepted anything, durably or not."""
        return self.paxos.ballot > BALLOT_ZERO or self.disk.slot > self.first.begins_at

    @property
    def awaited(self) -> tuple[ReplicaId, ...]:
        """The voters that must look at this disk before this replica votes."""
        return self.voting.awaited

    def change_status(self, change: Change) -> ChangeStatus:
        """Whether a change that this replica was asked to propose has been applied."""
        return self.member_change.change_status(change, self.tree.slot)

    def no_quorum(self, new: Configuration) -> str | None:
        """Why the cell would stand still with other members, as this leader sees it."""
        return self.member_change.no_quorum(new)

    def disk_of(self, peer: ReplicaId) -> int | None:
        """The number of a connected peer's disk, or of this replica's."""
        return self._disk_number if peer == self.id else self.peers.disk_of(peer)

    @property
    def configuration(self) -> Configuration:
        """The members of the cell, as far as this replica knows."""
        return self.peers.configuration

    @property
    def has_left(self) -> bool:
        """Whether this replica was removed or replaced, as far as it knows."""
        return self.peers.has_left

    @property
    def is_released(self) -> bool:
        """Whether it ends because the members say that it has left. It need not know that from its own log."""
        return self.peers.is_released

    @property
    def backup(self) -> Backup | None:
        """The backup that is under way."""
        return self.snapshots.backup

    @property
    def snapshot_slot(self) -> Slot:
        """The slot of the latest snapshot that is durable here."""
        return self.snapshots.slot

    @property
    def admitted(self) -> bool:
        """Whether this replica takes part: one that starts from an empty disk waits until the others accept it."""
        return not self.voting.admission.fresh

    @property
    def is_founder(self) -> bool:
        """Whether this replica knows the disks of all first voters, and accepts no others in their place."""
        return self.peers.history.is_founder

    @property
    def can_read(self) -> bool:
        """Whether linearizable reads can be served: this replica hears a leader that is connected to a quorum, and applies in time.

        While the whole cell is read-only, a replica without room can serve them too, unless it was behind before.
        """
        paxos = self.paxos
        if self.stopped is not None or self.outdated is not None or paxos.leader is None or self._unapplied.is_late:
            return False
        if paxos.abstaining:
            return paxos.read_only and not self.voting.admission.pending and not paxos.behind
        return paxos.quorum_connected or paxos.read_only

    @property
    def state_age(self) -> Micros | None:
        """The maximum age of the state; None if it is unknown, or not watched."""
        return self.age.at(self._now, self.tree.slot) if self.watches_age else None

    @property
    def watches_age(self) -> bool:
        """Whether this replica asks for the age of its state all the time. Others than observers do while it is needed."""
        return self.front.isolated or bool(self.front.local) or self.role == "observer"

    @property
    def is_damaged(self) -> bool:
        """Whether durable data is damaged here, and not yet fetched from the peers."""
        return bool(self.paxos.unknown) or self.paxos.repairing

    @property
    def role(self) -> str:
        """`leader`, `follower` or `electing` of a voter; `learner` before it votes; `observer` if it never will."""
        if self.paxos.votes:
            return self.paxos.role
        member = self.configuration.member(self.id)
        return "observer" if member is not None and member.role == "observer" else "learner"
