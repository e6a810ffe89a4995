"""What a participant of Paxos consists of, and what its host may ask it.

    part           it knows
    -------------  ----------------------------------------------------------------------------
    `_acceptor`    the ballot that is promised here, and the entries that are accepted
    `_gate`        what waits for a write to be durable
    `_learner`     which slots are chosen, and the members that follow from them
    `_catch_up`    what is fetched from a peer, and what peers fetch from here
    `_election`    the leader that this replica hears, and the round of probes
    `_candidacy`   phase 1 of the ballot that this replica has raised; else None
    `_reign`       phase 2 of the ballot with which it leads; else None
    `_asks`        the reads of this replica that wait for the leader

Only `Paxos` knows all parts, and only it moves a participant from one role to another.
"""

from __future__ import annotations

from typing import Literal

from synod.base import BALLOT_ZERO, Ballot, Configuration, Micros, ReplicaId, Rng, Slot, invariant, is_change

from ._acceptor import Acceptor
from ._catch_up import CatchUp
from ._election import Election
from ._gate import Gate
from ._leader import Candidacy, Reign
from ._learner import Learner
from ._options import Durable, PaxosOptions, PaxosReady
from ._quorum import is_quorum
from ._reads import Asks

RoleName = Literal["leader", "follower", "electing"]


class Parts:
    """The parts of one participant. No method here changes its role, sends or writes anything: `Paxos` does.

    Args:
        me: this replica.
        configuration: the members at the slot `applied`; later slots in the log may have changed them.
        options: periods and bounds.
        durable: what the log holds.
        applied: the slot of the state that the host begins with.
        rng: chance for timeouts.
        now: microseconds.
        incarnation: how many replicas have had this id, this one included; each votes for itself.
        disk: the number of its disk; see `Member`.

    Invariant: at most one of candidacy and reign exists, and its ballot is the one promised here.
    Invariant: a leader proposes past everything that it knows to be chosen.
    """

    # Interpreted, an object with more than 30 attributes in its dict has slower calls and reads.
    __slots__ = (
        "_abstained_at",
        "_acceptor",
        "_asks",
        "_ballot_times",
        "_ballots_promised",
        "_candidacy",
        "_catch_up",
        "_changes",
        "_changes_of",
        "_chunks_asked",
        "_connected",
        "_disk",
        "_election",
        "_gate",
        "_incarnation",
        "_learner",
        "_lost_upto",
        "_marks_probed",
        "_now",
        "_only_learns",
        "_out",
        "_promised_before",
        "_reign",
        "_remembers",
        "_undecidable",
        "_unproven",
        "_votes",
        "_woken_late",
        "abstaining",
        "is_saturated",
        "lags",
        "looks_first",
        "me",
        "options",
        "voters",
    )

    def __init__(
        self,
        *,
        me: ReplicaId,
        configuration: Configuration,
        options: PaxosOptions,
        durable: Durable,
        applied: Slot,
        rng: Rng,
        now: Micros,
        incarnation: int = 1,
        disk: int = 0,
    ) -> None:
        self.me = me
        self._incarnation = incarnation
        self._disk = disk
        self.options = options
        self.abstaining = False
        self._remembers = True
        self._only_learns = False
        self.is_saturated = False
        """Whether the host has so much to apply that this replica should accept, fetch and propose nothing more."""
        self.lags = False
        """Whether the host lags in applying: as a leader this replica could serve only later, so others stand first."""
        self.looks_first = False
        """Whether a replica that becomes a voter only learns, until the host says that it may vote."""
        self._abstained_at = now
        self._lost_upto = durable.lost_upto
        self._undecidable: tuple[Slot, list[ReplicaId]] | None = None
        self._chunks_asked: dict[ReplicaId, tuple[Ballot, Slot]] = {}
        """The chunk of a Promise that each connected candidate asked for last: its ballot and first slot."""
        self._now = now
        self._out = PaxosReady()
        self._connected: dict[ReplicaId, None] = {}
        self._gate = Gate()
        self._changes_of: dict[ReplicaId, int] = {}
        self._marks_probed: dict[ReplicaId, Slot] = {}  # the chosen marks in the peers' last answers to a probe
        self._acceptor = Acceptor(durable, applied)
        self._learner = Learner(self._acceptor, durable, applied, configuration, options.cache_bytes_max)
        self._catch_up = CatchUp(me, self._learner, options)
        self._take_members()
        self._election = Election(me, options, self._acceptor.promised, rng, now)
        if len(self.voters) > 1:
            self._election.wait(now)  # a leader that is there already has time to call
        self._woken_late = False
        self._candidacy: Candidacy | None = None
        self._reign: Reign | None = None
        self._promised_before = BALLOT_ZERO  # by this replica, before it became a candidate
        self._ballot_times = 1  # how long the next ballot may take; longer after one that got no quorum in time
        self._ballots_promised = 0  # since a leader was known, up to one more than `FULL_CHUNK_BALLOTS`
        self._asks = Asks(rng.getrandbits(31))

    def _take_members(self) -> None:
        configuration = self._learner.configuration
        self._changes = self._learner.changes
        self.voters = configuration.voters
        self._take_unproven()
        self._votes = configuration.votes(self.me, self._incarnation, self._disk)

    def _take_unproven(self) -> None:
        """Find the promoted voters that may not know of their promotion: their last hello told of fewer changes."""
        configuration = self._learner.configuration
        self._unproven = frozenset(
            member.id
            for member in configuration.members
            if member.role == "voter" and member.disk and self._changes_of.get(member.id, 0) < configuration.generation
        )

    # -- questions of the host -----------------------------------------------------------------------------

    @property
    def role(self) -> RoleName:
        """The present role of this replica."""
        if self._reign is not None:
            return "leader"
        return "follower" if self._election.leader is not None else "electing"

    @property
    def configuration(self) -> Configuration:
        """The members after the last slot that is known to be chosen."""
        return self._learner.configuration

    @property
    def unreadable(self) -> str | None:
        """Why this replica must stop: this version cannot read a change of the members that was chosen."""
        return self._learner.unreadable

    @property
    def votes(self) -> bool:
        """Whether this replica, with this disk, is a voter."""
        return self._votes

    @property
    def chosen_somewhere(self) -> Slot:
        """The last slot that is known to be chosen, here or elsewhere."""
        return self._learner.target

    @property
    def changes_known(self) -> int:
        """Number of changes of the members that are known here, including one that is accepted and perhaps not chosen."""
        ahead = any(is_change(e.value) for e in self._acceptor.entries.values() if e.slot > self._learner.mark)
        return self._learner.configuration.generation + ahead

    @property
    def leader(self) -> ReplicaId | None:
        """The leader that this replica hears, or itself if it leads."""
        return self.me if self._reign is not None else self._election.leader

    @property
    def heard_at(self) -> Micros:
        """When this follower last heard the leader."""
        return self._election.heard_at

    @property
    def ballot(self) -> Ballot:
        """The highest ballot promised here."""
        return self._acceptor.promised

    @property
    def chosen_mark(self) -> Slot:
        """The last slot up to which everything is chosen and held here."""
        return self._learner.mark

    @property
    def repairing(self) -> bool:
        """Whether state that was lost with a damaged snapshot is still being fetched. Until then this replica does not vote."""
        return self._learner.mark < self._lost_upto

    @property
    def unknown(self) -> frozenset[Slot]:
        """Slots whose record is damaged and not repaired yet."""
        return frozenset(self._acceptor.unknown)

    @property
    def serving(self) -> bool:
        """Whether this replica leads, and the host was given its opening slot and everything before it."""
        reign = self._reign
        return reign is not None and 0 < reign.opening_slot <= self._learner.delivered

    @property
    def needs_opening(self) -> bool:
        """Whether the host should call `propose_opening`."""
        return self._reign is not None and self._reign.opening_slot == 0 and not self._reign.changing

    @property
    def can_propose(self) -> bool:
        """Whether a slot is free for the next batch."""
        reign = self._reign
        return (
            reign is not None
            and 0 < reign.opening_slot <= self._learner.delivered
            and not reign.handing_over
            and not reign.changing
            and not self.is_saturated
            and len(reign.open) < reign.slots_max
            and self._gate.unsynced < self.options.unsynced_writes_max
        )

    @property
    def at_rest(self) -> bool:
        """Whether this replica leads, and all that it proposed is chosen."""
        return self._reign is not None and not self._reign.open

    @property
    def outpaced(self) -> bool:
        """Whether a voter that keeps up has still to answer for the last slot, which is chosen; see `Reign.outpaced`."""
        return self._reign is not None and self._reign.outpaced()

    @property
    def can_change(self) -> bool:
        """Whether a change of the members may be proposed: nothing else is under way."""
        return self.can_propose and self.at_rest

    def reaches(self, voters: tuple[ReplicaId, ...]) -> bool:
        """Whether this leader is connected to a quorum of these voters, the present ones or others."""
        return self._reign is not None and is_quorum(self._reign.able(self._now), voters)

    def takes_part(self, peer: ReplicaId) -> bool:
        """Whether a peer is connected to this leader, answers it, and is able to accept."""
        reign = self._reign
        return reign is not None and peer in self._connected and peer in reign.able(self._now)

    def remembers(self, voter: ReplicaId) -> bool:
        """Whether another voter has told this leader last that it knows all its votes: no record of its log is damaged."""
        progress = None if self._reign is None else self._reign.progress.get(voter)
        return progress is not None and progress.confirms

    @property
    def quorum_connected(self) -> bool:
        """Whether the leader, this or the one that is heard, is answered by a quorum."""
        if self._reign is not None:
            return self._reign.quorum_able(self._now)
        return self._election.leader is not None and self._election.leader_connected

    @property
    def asked(self) -> ReplicaId | None:
        """The peer that this replica has asked for chosen slots, while it waits for the answer."""
        return self._catch_up.asked

    @property
    def behind(self) -> bool:
        """Whether a slot is known to be chosen that this replica lacks."""
        return self._learner.mark < self._learner.target

    @property
    def read_only(self) -> bool:
        """Whether the cell serves reads only: a quorum answers the leader, and no quorum has room to accept."""
        reign = self._reign
        if reign is None:
            return self._election.leader is not None and self._election.leader_read_only
        # After a pause of this process `able_at` is old as well, so the newest answers of the peers count too.
        was_able = self._now - reign.able_at <= self.options.election_timeout
        if was_able or reign.quorum_able(self._now, with_me=not self.abstaining):
            return False
        return self._confirms() and reign.quorum_heard(self._now)

    def lag(self, peer: ReplicaId) -> int | None:
        """How many chosen slots a peer is behind; None if this replica does not lead."""
        if self._reign is None or peer not in self._reign.progress:
            return None
        return max(0, self._learner.mark - self._reign.progress[peer].mark)

    def known(self, slot: Slot) -> bool:
        """Whether a quorum has told this replica that it knows everything up to a slot to be chosen.

        A leader hears that all the time. A follower hears it in answers to probes.
        """
        marks = self._marks_probed
        if self._reign is not None:
            marks = {peer: progress.mark for peer, progress in self._reign.progress.items()}
        know = [self.me, *(peer for peer, mark in marks.items() if mark >= slot)]
        return self._learner.mark >= slot and is_quorum(know, self.voters)

    def silence(self, peer: ReplicaId) -> Micros | None:
        """How long a connected peer has not answered; None if this replica does not lead.

        When a peer connects, it counts as silent for an election timeout until it answers.
        """
        if self._reign is None or peer not in self._reign.progress:
            return None
        return self._now - self._reign.progress[peer].acked_at

    @property
    def only_learns(self) -> bool:
        """Whether this replica does not vote until `only_learn(False)`."""
        return self._only_learns

    # -- what this replica can do --------------------------------------------------------------------------

    def _stalled(self) -> bool:
        """Whether the disk hangs. A replica that cannot write must neither lead nor raise ballots."""
        return self._gate.stalled(self._now, self.options.election_timeout)

    def _able(self) -> bool:
        """Whether this replica can promise and accept."""
        if self._only_learns or self.abstaining:
            return False
        return self._votes and not self.repairing and not self._stalled()

    def _accepts(self) -> bool:
        """Whether this replica can write what it accepts. A learner must, too, or it could never become a voter.

        A learner with a damaged record says no: as a voter it would not count for that slot in the next election.
        """
        return self._able() or (
            self.me not in self.voters
            and not self._acceptor.unknown
            and not (self._only_learns or self.abstaining or self.repairing or self._stalled())
        )

    def _confirms(self) -> bool:
        """Whether this replica knows all its promises, so that its answers count for reads."""
        return (
            self._votes
            and self._remembers
            and not self._only_learns
            and not self.repairing
            and not self._acceptor.unknown
        )

    # -- invariants ----------------------------------------------------------------------------------------

    def check(self) -> None:
        """Assert what must hold between any two steps."""
        if not self.options.checks:
            return
        self._gate.check()
        self._acceptor.check()
        self._learner.check()
        self._election.check()
        reign, candidacy = self._reign, self._candidacy
        if reign is not None:
            invariant(candidacy is None, "a leader is no candidate")
            invariant(self._acceptor.promised == reign.ballot, "a leader has promised no higher ballot")
            reign.check(self._learner.mark)
        elif candidacy is not None:
            invariant(self._acceptor.promised == candidacy.ballot, "a candidate has promised no higher ballot")
