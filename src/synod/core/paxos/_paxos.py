"""Multi-Paxos for one replica: acceptor, proposer, learner and elections composed into one sans-IO object.

Nothing here reads a clock, has a source of chance, or does I/O. A message that depends on a write passes the `WriteBarrier`, and
is sent once `persisted` says that the write is durable. So a Promise, an Accepted, or a candidate's Prepare cannot be sent
too early, whatever the host does.

Read `step` first, then `_on_prepare` and `_on_accept` (the acceptor), `_advance_phase_one` and `_count_acceptance` (the proposer),
`_on_leader_mark` and `_on_slots` (the learner), `_on_leader_timeout` (elections), `_serve_read_requests` (reads), `_reconfigure` (members).
Every change of a role is in this file. `Paxos` has a table of the parts, which hold the state.

The table says what a replica in each role does with each message. Where it is empty the message is ignored, because it is
late or meant for another role. A *follower* is a replica that neither leads nor has raised a ballot; `!` marks the end of
the role.

|              | follower                       | candidate                      | leader                         |
|--------------|--------------------------------|--------------------------------|--------------------------------|
| Probe        | gone, unless vouched or held   | gone, once its time is over    | gone, if without its quorum    |
| ProbeAnswer  | counts towards standing        | what may be fetched            |                                |
| Prepare      | Promise or Preempted           | Promise ! or Preempted         | Promise ! or Preempted         |
| Promise      |                                | counts towards phase 1         |                                |
| Accept       | Accepted or Preempted          | Accepted ! or Preempted        | Accepted ! or Preempted        |
| Accepted     |                                |                                | counts towards phase 2         |
| Preempted    | remembers the ballot           | stands down !                  | stands down !                  |
| Chosen       | learns                         | learns !                       | learns !                       |
| Heartbeat    | HeartbeatAck or Preempted      | HeartbeatAck ! or Preempted    | HeartbeatAck ! or Preempted    |
| HeartbeatAck |                                |                                | counts: connected, reads       |
| Fetch        | Slots                          | Slots                          | Slots                          |
| Slots        | learns                         | learns                         | stands down ! if superseded    |
| ReadAsk      |                                |                                | ReadGrant, when confirmed      |
| ReadGrant    | grants                         | grants                         | grants                         |
| TakeOver     | raises a ballot                |                                |                                |
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final, Literal

from synod.base import BALLOT_ZERO, Ballot, Configuration, Entry, Micros, ReplicaId, Rng, Slot, invariant, is_change

from ._acceptor import Acceptor, new_entry
from ._candidate import Candidacy
from ._catch_up import CatchUp
from ._election import CLOSED_CONNECTION_SPREAD, CONNECT_SPREAD, Election
from ._host import NOTHING, Durable, Note, PaxosReady
from ._leader import LeaderState
from ._learner import Learner
from ._messages import (
    Accept,
    Accepted,
    Chosen,
    Fetch,
    Heartbeat,
    HeartbeatAck,
    PaxosMessage,
    Preempted,
    Prepare,
    Probe,
    ProbeAnswer,
    Promise,
    ReadAsk,
    ReadGrant,
    Slots,
    TakeOver,
)
from ._options import PaxosOptions
from ._quorum import is_quorum
from ._read_index import ReadIndexRequests
from ._write_barrier import SLOWDOWN_FACTOR_MAX, Fetched, OwnAccepted, OwnPromise, Send, WriteBarrier

HAND_OVER_TIMEOUTS_MAX: Final = 2
"""Number of election timeouts after which a leader whose transfer has failed goes on leading."""

LAGGING_TIMEOUTS: Final = 4
"""Number of election timeouts since the leader was heard in which a replica that lags in applying lets others stand first."""

NEVER: Final = 1 << 62
"""A time that is never reached."""

LARGE_CHUNK_TIMEOUTS: Final = 2
"""Number of election timeouts that a candidate and its acceptors wait for a large chunk of a Promise, which is a single
value. A narrow link needs one for it."""

REPEATED_BYTES_MAX: Final = 1024
"""Maximum size of the values in a chunk of a Promise that is sent again for a repeated Prepare: they fit into one packet."""

FULL_CHUNK_BALLOTS: Final = 2
"""Number of rounds in a row without a leader that get Promises in chunks of the full size. Later ones get chunks of
`REPEATED_BYTES_MAX`, or single values: a narrow link may carry no more before a candidate gives up."""

UNCONNECTED_TIMEOUTS_MAX: Final = 4
"""Number of election timeouts after which a leader without a quorum stands down by itself. The others need less time to
replace it, so this matters only when they cannot. It then probes its peers as every follower does."""


RoleName = Literal["leader", "follower", "electing"]


class Paxos:
    """One participant: its parts, its inputs, and what each role makes of them.

    part           it knows
    -------------  ----------------------------------------------------------------------------
    `_acceptor`    the ballot that is promised here, and the entries that are accepted
    `_barrier`        what waits for a write to be durable
    `_learner`     which slots are chosen, and the members that follow from them
    `_catch_up`    what is fetched from a peer, and what peers fetch from here
    `_election`    the leader that this replica hears, and the round of probes
    `_candidacy`   phase 1 of the ballot that this replica has raised; else None
    `_leader_state`       phase 2 of the ballot with which it leads; else None
    `_read_requests`        the reads of this replica that wait for the leader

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
        "_ballot_timeout_factor",
        "_ballots_promised",
        "_barrier",
        "_candidacy",
        "_catch_up",
        "_changes",
        "_changes_of",
        "_chunks_asked",
        "_connected",
        "_disk",
        "_election",
        "_incarnation",
        "_leader_state",
        "_learner",
        "_lost_upto",
        "_marks_probed",
        "_now",
        "_only_learns",
        "_out",
        "_promised_before",
        "_read_requests",
        "_remembers_promises",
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
        await_disk_check: bool = False,
    ) -> None:
        self.me = me
        self._incarnation = incarnation
        self._disk = disk
        self.options = options
        self.abstaining = False
        self._remembers_promises = True
        self._only_learns = False
        self.is_saturated = False
        """Whether the host has so much to apply that this replica should accept, fetch and propose nothing more."""
        self.lags = False
        """Whether the host lags in applying: as a leader this replica could serve only later, so others stand first."""
        self.looks_first = await_disk_check  # TEMPORARY
        self._abstained_at = now
        self._lost_upto = durable.lost_upto
        self._undecidable: tuple[Slot, list[ReplicaId]] | None = None
        self._chunks_asked: dict[ReplicaId, tuple[Ballot, Slot]] = {}
        """The chunk of a Promise that each connected candidate asked for last: its ballot and first slot."""
        self._now = now
        self._out = PaxosReady()
        self._connected: dict[ReplicaId, None] = {}
        self._barrier = WriteBarrier()
        self._changes_of: dict[ReplicaId, int] = {}
        self._marks_probed: dict[ReplicaId, Slot] = {}  # the chosen marks in the peers' last answers to a probe
        self._acceptor = Acceptor(durable, applied)
        self._learner = Learner(self._acceptor, durable, applied, configuration, options.cache_bytes_max)
        self._catch_up = CatchUp(me, self._learner, options)
        self._load_members()
        self._election = Election(me, options, self._acceptor.promised, rng, now)
        if len(self.voters) > 1:
            self._election.wait(now)  # a leader that is there already has time to call
        self._woken_late = False
        self._candidacy: Candidacy | None = None
        self._leader_state: LeaderState | None = None
        self._promised_before = BALLOT_ZERO  # by this replica, before it became a candidate
        self._ballot_timeout_factor = (
            1  # how long the next ballot may take; longer after one that got no quorum in time
        )
        self._ballots_promised = 0  # since a leader was known, up to one more than `FULL_CHUNK_BALLOTS`
        self._read_requests = ReadIndexRequests(rng.getrandbits(31))

    def _load_members(self) -> None:
        configuration = self._learner.configuration
        self._changes = self._learner.changes
        self.voters = configuration.voters
        self._find_unproven_voters()
        self._votes = configuration.votes(self.me, self._incarnation, self._disk)

    def _find_unproven_voters(self) -> None:
        """Find the promoted voters that may not know of their promotion: their last hello told of fewer changes."""
        configuration = self._learner.configuration
        self._unproven = frozenset(
            member.id
            for member in configuration.members
            if member.role == "voter" and member.disk and self._changes_of.get(member.id, 0) < configuration.generation
        )

    # -- inputs: connections and messages ------------------------------------------------------------------

    def note_peer_generation(self, peer: ReplicaId, changes: int) -> None:
        """Take from a peer's hello how many changes of the members it knows to be chosen; before `connected`."""
        self._changes_of[peer] = changes
        self._find_unproven_voters()

    def connected(self, peer: ReplicaId, now: Micros) -> None:
        """Note a new connection to a peer: messages pass in order, and those of an earlier connection are lost."""
        self._now = now
        if peer in self._connected:
            self._drop_messages(peer)
        self._connected[peer] = None
        leader, candidacy = self._leader_state, self._candidacy
        if leader is not None:
            leader.add_peer(peer, self._learner.mark, now - self.options.election_timeout - 1)
            self._send_heartbeats(leader, (peer,))
            leader.send_accepts(peer, self._learner.mark, now, self._out)
        elif candidacy is not None:
            self._send_prepare(candidacy, peer)
        elif self._election.leader == peer:
            self._read_requests.resend_all()
        else:
            self._election.probe_soon(now, self.options.heartbeat // CONNECT_SPREAD)
        self.check()

    def disconnected(self, peer: ReplicaId, now: Micros) -> None:
        """Note that the connection to a peer is gone. If the peer was the leader, look for another one at once."""
        self._now = now
        if peer not in self._connected:
            return
        del self._connected[peer]
        self._drop_messages(peer)
        if self._candidacy is not None:
            self._candidacy.forget(peer)
            self._advance_phase_one()
        elif self._leader_state is None and peer in (self._election.leader, self._election.hold_for):
            self._note("election", f"the connection to replica {peer} closed", "connection closed")
            self._election.forget_leader(now, self.options.heartbeat // CLOSED_CONNECTION_SPREAD)
            self._read_requests.resend_all()
        self.check()

    def _drop_messages(self, peer: ReplicaId) -> None:
        """Forget the messages that were on their way to or from a peer: they may never arrive.

        Those that still wait for the disk go as well. Behind the hello of the next connection they would pass for answers of
        a replica that knows what this one knew only later.
        """
        self._barrier.forget(peer)
        self._marks_probed.pop(peer, None)
        self._out.messages = [sent for sent in self._out.messages if sent[0] != peer]
        self._catch_up.forget(peer)
        self._chunks_asked.pop(peer, None)
        if self._leader_state is not None:
            self._leader_state.forget(peer)

    def step(self, peer: ReplicaId, message: PaxosMessage, now: Micros) -> None:
        """Handle one message of a connected peer."""
        self._now = now
        if peer not in self._connected:
            return  # left over from a connection that is gone
        # No `match`: compiled, it looks up every class and attribute by its name. The messages of every write come first.
        if isinstance(message, Accept):
            self._on_accept(peer, message)
        elif isinstance(message, Accepted):
            self._on_accepted(peer, message)
        elif isinstance(message, Chosen):
            if self._follow(peer, message.ballot, None):
                self._on_leader_mark(peer, message.ballot, message.mark)
        elif isinstance(message, ReadAsk):
            self._on_read_ask(peer, message)
        elif isinstance(message, ReadGrant):
            self._complete_read_requests(message.id, message.mark)
        elif isinstance(message, Heartbeat):
            self._on_heartbeat(peer, message)
        elif isinstance(message, HeartbeatAck):
            self._on_heartbeat_ack(peer, message)
        elif isinstance(message, Prepare):
            self._on_prepare(peer, message)
        elif isinstance(message, Promise):
            self._on_promise(peer, message)
        elif isinstance(message, Preempted):
            self._observe_ballot(message.ballot)
        elif isinstance(message, Probe):
            gone = self._agrees_leader_gone(peer)
            self._send(peer, ProbeAnswer(message.round, gone, self._acceptor.promised, self._learner.mark))
            self._fetch_membership_changes(peer)
        elif isinstance(message, ProbeAnswer):
            self._on_probe_answer(peer, message)
        elif isinstance(message, Fetch):
            self._catch_up.serve_fetch(peer, message.slot, self._now, self._out)
        elif isinstance(message, Slots):
            self._on_slots(peer, message)
        else:
            self._on_take_over(peer, message)
        self.check()

    # -- inputs: the host ----------------------------------------------------------------------------------

    def persisted(self, write_id: int, now: Micros) -> None:
        """Note that this write and all before it are durable, and do what has waited for them."""
        self._now = now
        for action in self._barrier.persisted(write_id, now):
            if isinstance(action, Send):
                self._send(action.peer, action.message)
            elif isinstance(action, OwnAccepted):
                if self._leader_state is not None and self._leader_state.ballot == action.ballot:
                    self._count_acceptance(self._leader_state, self.me, action.slot)
            elif isinstance(action, Fetched):
                self._on_fetched_durable(action.slot)
            else:
                self._on_own_promise(action.ballot)
        self.check()

    def disk_worked(self, now: Micros) -> None:
        """Note that the disk has finished another sync, such as one of a snapshot or of a new segment: it does not hang."""
        self._barrier.disk_worked(now)

    def propose(self, value: bytes, now: Micros) -> Slot:
        """Propose a value for the next slot; only when `can_propose`."""
        self._now = now
        invariant(self.can_propose, "only a serving leader with a free slot proposes")
        invariant(not is_change(value) or self.can_change, "a change of the members is alone under way")
        assert self._leader_state is not None
        return self._propose(self._leader_state, value)

    def propose_opening(self, value: bytes, now: Micros) -> Slot:
        """Propose the opening batch of this ballot; only when `needs_opening`."""
        self._now = now
        invariant(self.needs_opening, "a ballot opens once")
        assert self._leader_state is not None
        self._leader_state.opening_slot = self._leader_state.next_slot
        return self._propose(self._leader_state, value)

    def request_read_index(self, now: Micros) -> int:
        """Ask which slot must be applied before the reads that have arrived so far may be served; returns the ask's number."""
        self._now = now
        request_id = self._read_requests.open()
        if self._leader_state is not None and self.serving:
            self._request_own_read_index(self._leader_state)  # so that an Accept of this very turn can confirm it
        return request_id

    def hand_over(self, now: Micros, to: ReplicaId = 0) -> None:
        """Stop proposing, and have another voter take over once every proposal is chosen: `to`, or the most caught-up one.

        If no peer takes over within two election timeouts, this replica goes on leading. A leader whose disk is full keeps
        trying to hand over until it has room.
        """
        self._now = now
        if self._leader_state is not None and len(self.voters) > 1 and not self.abstaining:
            self._leader_state.handing_over_until = now + HAND_OVER_TIMEOUTS_MAX * self.options.election_timeout
            self._leader_state.transfer_target = to

    def abstain(self, abstaining: bool, now: Micros, why: str = "no room to write", *, remembers: bool = True) -> None:
        """Begin or end to abstain: promise and accept nothing, since nothing can be written.

        Args:
            abstaining: whether this replica abstains.
            now: the time.
            why: the reason, for the operator.
            remembers: whether this replica knows all its promises, so that its answers still count for reads.
        """
        self._now = now
        self._remembers_promises = remembers
        self._abstained_at = now
        if abstaining == self.abstaining:
            return
        self.abstaining = abstaining
        self._note("disk", f"{why}: abstains" if abstaining else "votes again")
        if self._leader_state is not None:
            self._leader_state.handing_over_until = NEVER if abstaining else None
            self._leader_state.transfer_target = 0
        elif self._candidacy is not None and abstaining:
            if self.me not in self._candidacy.promises:
                # The promise of its own ballot is not durable, and no peer was asked: it follows the leader again.
                held = (entry.ballot for entry in self._acceptor.entries.values())
                self._acceptor.promised = max((self._promised_before, *held))
            self._step_down(why)
            self._election.wait(now)
        self.check()

    def only_learn(self, only: bool) -> None:
        """Learn what is chosen and do not vote, until the peers have looked at this disk; or vote again."""
        self._only_learns = only
        self.check()

    def log_read(self, request_id: int, entries: Sequence[Entry], now: Micros) -> None:
        """Take the answer to a `LogRead`, and send it to the peer that waits for it."""
        self._now = now
        response = self._catch_up.log_read(request_id, entries, now)
        if response is not None:
            self._send(*response)

    def installed(self, slot: Slot, configuration: Configuration, now: Micros) -> None:
        """Go on after a snapshot that was taken over: it has the state up to `slot` and the members at that slot."""
        self._now = now
        if self._leader_state is not None and slot > self._learner.mark:
            # Another leader has chosen those slots, perhaps with other values than this one has proposed. So this leader must
            # not send a mark for its own ballot that covers them.
            self._step_down("a snapshot holds slots that it has not chosen")
            self._election.forget_leader(now, self.options.heartbeat // CLOSED_CONNECTION_SPREAD)
        self._barrier.drop(slot)
        self._learner.installed(slot, configuration)
        self._catch_up.asked = None
        self._reconfigure(historical=True)
        if self._candidacy is not None:
            self._advance_phase_one()
        elif self._election.leader is not None:
            self.fetch(self._election.leader)
        self.check()

    def note_chosen(self, slot: Slot) -> None:
        """Note that slots up to this one are chosen, as a peer knows: a candidate must not propose other values there."""
        self._learner.target = max(self._learner.target, slot)

    def write_soon(self) -> None:
        """Make a write although nothing here has changed: the host adds data of its own to it."""
        self._barrier.mark_dirty()

    def log_trimmed(self, slot: Slot) -> None:
        """Note that entries up to `slot` are no longer in the log."""
        self._learner.log_start = max(self._learner.log_start, min(slot, self._learner.delivered))

    def tick(self, now: Micros) -> None:
        """Do what is due by now. Hand in the messages that have already arrived first."""
        self._now = now
        if self._leader_state is not None:
            self._tick_leader(self._leader_state)
        elif self._candidacy is not None:
            self._tick_candidacy(self._candidacy)
        elif now >= self._election.suspect_at:
            self._on_leader_timeout()
        if (
            self._leader_state is None
            and self._read_requests.latest
            and now - self._read_requests.sent_at >= 2 * self.options.heartbeat
        ):
            self._read_requests.resend_all()
        self._catch_up.tick(now)
        self.check()

    def next_deadline(self) -> Micros:
        """When `tick` is due."""
        leader, candidacy, options = self._leader_state, self._candidacy, self.options
        if leader is not None:
            due = leader.heartbeat_at + options.heartbeat
            for progress in leader.progress.values():
                if progress.in_flight and progress.resend_at < due:
                    due = progress.resend_at
        elif candidacy is not None:
            due = candidacy.asked_at + options.probe_timeout
            if candidacy.ends_at is not None:
                due = min(due, candidacy.ends_at)
        else:
            due = self._election.suspect_at
        if leader is None and self._read_requests.sent and self._read_requests.latest:
            due = min(due, self._read_requests.sent_at + 2 * options.heartbeat)
        if self._catch_up.asked is not None:
            due = min(due, self._catch_up.due)
        return max(due, self._now)

    def ready(self) -> PaxosReady:
        """Return what the host should do, and forget it. Call this after every batch of inputs."""
        learner, leader = self._learner, self._leader_state
        if learner.delivered < learner.mark:
            self._out.chosen.extend(learner.deliver())
        if leader is not None:
            self._serve_read_requests(leader)
            leader.send_mark(learner.mark, self._out)
            if leader.handing_over and (not leader.open or (self.abstaining and self._disk_stalled())):
                self._hand_over(leader)
        elif self._read_requests.unsent() and self._election.leader in self._connected:
            request = ReadAsk(self._acceptor.promised, self._read_requests.send(self._now), self._can_confirm_reads())
            self._send(self._election.leader, request)
        write = self._barrier.flush(self._acceptor.promised, learner.mark, self._now)
        if write is not None:
            self._out.writes.append(write)
        out = self._out
        if out.empty:
            return NOTHING
        self._out = PaxosReady()
        return out

    # -- small things --------------------------------------------------------------------------------------

    def _send(self, peer: ReplicaId | None, message: PaxosMessage) -> None:
        if peer is not None and peer in self._connected:
            self._out.messages.append((peer, message))

    def _send_durable(self, peer: ReplicaId, message: PaxosMessage) -> None:
        """Send a message once every change so far is durable."""
        if self._barrier.after(Send(peer, message)):
            self._send(peer, message)

    def _note(self, kind: str, text: str, reason: str = "") -> None:
        self._out.notes.append(Note(kind, text, reason))

    # -- acceptor ------------------------------------------------------------------------------------------

    def _on_prepare(self, peer: ReplicaId, message: Prepare) -> None:
        """Answer a candidate (phase 1b). Ref: Lamport 2001 s2.2 phase 1 (b)."""
        self._fetch_membership_changes(peer)
        if self.abstaining or self._only_learns or self.repairing or not self._votes or message.ballot.replica != peer:
            return
        if peer not in self.voters:
            return  # it is no voter, or this replica lacks the change that made it one, and has just asked for it
        if not self._promise(message.ballot):
            self._send_durable(peer, Preempted(self._acceptor.promised))
            return
        size_max = self.options.promise_chunk_bytes_max
        if self._ballots_promised > FULL_CHUNK_BALLOTS:
            size_max = min(size_max, REPEATED_BYTES_MAX)
        chunk = self._acceptor.report(message.from_slot, self._learner.mark, size_max)
        size = sum([len(entry.value) for entry in chunk.entries])
        is_large = size > size_max
        asked, before = (message.ballot, message.from_slot), self._chunks_asked.get(peer)
        if (is_large or size > REPEATED_BYTES_MAX) and asked == before:
            # It may be on its way for long. Sent again for each Prepare, it would delay the next chunk and the next leader.
            return
        self._chunks_asked[peer] = asked
        is_next_chunk = before is not None and before[0] == message.ballot and asked != before
        if (is_large or is_next_chunk) and self._election.leader is None:
            # Over distance a Promise of many chunks takes longer than an election timeout. Another candidate would have to
            # ask for all of them again.
            self._election.hold(peer, self._now, LARGE_CHUNK_TIMEOUTS if is_large else 1)
        self._send_durable(peer, chunk)

    def _promise(self, ballot: Ballot) -> bool:
        """Promise a ballot (P1a). A higher one than before ends this replica's own candidacy or reign."""
        before = self._acceptor.promised
        if not self._acceptor.promise(ballot):
            return False
        if ballot > before:
            self._barrier.mark_dirty()
            self._yield_to(ballot)
        if ballot.round > before.round:  # rivals in one round do not show that an election has failed
            self._ballots_promised = min(self._ballots_promised, FULL_CHUNK_BALLOTS) + 1
        return True

    def _yield_to(self, ballot: Ballot) -> None:
        """Stand down for a higher ballot, and wait for its candidate."""
        election = self._election
        election.highest_seen = max(election.highest_seen, ballot)
        if ballot.replica != self.me:
            self._step_down(f"ballot {ballot} was raised")
        election.hold(ballot.replica, self._now)

    def _on_accept(self, peer: ReplicaId, message: Accept) -> None:
        """Accept a proposal of the leader (phase 2b). Ref: Lamport 2001 s2.2 phase 2 (b)."""
        if self.abstaining or not self._follow(peer, message.ballot, None):
            return
        if self.repairing:
            self._on_leader_mark(peer, message.ballot, message.mark)
            return
        slot, acceptor, learner = message.slot, self._acceptor, self._learner
        held = acceptor.entries.get(slot)
        if slot <= learner.mark:
            # It was chosen below this ballot, so this ballot has the same value.
            invariant(held is None or held.value == message.value, "a chosen slot keeps its value")
        elif held is None or held.ballot != message.ballot:
            is_ahead = slot > learner.mark + 1 and learner.ahead_bytes > self.options.ahead_bytes_max
            if held is None and (is_ahead or self.is_saturated):
                self._on_leader_mark(peer, message.ballot, message.mark)
                return  # fetch the missing slots first, or apply what is here; the leader sends this again
            entry = new_entry(slot, message.ballot, message.value)
            acceptor.accept(entry)
            self._barrier.put(entry)
        else:
            invariant(held.value == message.value, "a ballot proposes one value in a slot")
        self._on_leader_mark(peer, message.ballot, message.mark)
        if self._only_learns:
            return  # the value is held, but this replica does not vote yet; the leader sends it again
        seq = message.seq if self._can_confirm_reads() else 0
        self._send_durable(peer, Accepted(message.ballot, slot, learner.mark, seq))

    # -- proposer: phase 1 ---------------------------------------------------------------------------------

    def _become_candidate(self) -> None:
        """Raise a ballot. The peers are asked once this replica's own promise is durable."""
        ballot, before = self._election.next_ballot(), self._acceptor.promised
        self._promise(ballot)
        # The peers report about as much as this replica holds itself.
        timeouts = LARGE_CHUNK_TIMEOUTS if self._learner.ahead_bytes > self.options.promise_chunk_bytes_max else 1
        timeout = timeouts * self._ballot_timeout_factor * self.options.election_timeout
        self._candidacy = Candidacy(ballot, self.voters, self._learner.mark + 1, self._now, timeout)
        self._promised_before = before
        self._barrier.after(OwnPromise(ballot))
        self._note("election", f"ballot {ballot} is raised", "raised")

    def _on_own_promise(self, ballot: Ballot) -> None:
        candidacy = self._candidacy
        if candidacy is None or candidacy.ballot != ballot:
            return
        candidacy.begin(self._now)
        candidacy.add_chunk(self.me, self._acceptor.report(candidacy.from_slot, self._learner.mark, 1 << 62), self._now)
        self._send_prepares(candidacy)
        self._advance_phase_one()

    def _send_prepares(self, candidacy: Candidacy) -> None:
        for voter in self.voters:
            self._send_prepare(candidacy, voter)

    def _send_prepare(self, candidacy: Candidacy, voter: ReplicaId) -> None:
        """Ask a voter for the part of its Promise that is missing, unless the own promise is not durable yet."""
        wanted = candidacy.wanted(voter)
        if voter in self.voters and wanted is not None and self.me in candidacy.promises:
            self._send(voter, Prepare(candidacy.ballot, wanted))

    def _on_promise(self, peer: ReplicaId, message: Promise) -> None:
        candidacy = self._candidacy
        if candidacy is None or message.ballot != candidacy.ballot or peer not in self.voters:
            return
        wanted = candidacy.add_chunk(peer, message, self._now)
        if wanted is not None:
            self._send(peer, Prepare(candidacy.ballot, wanted))
        self._advance_phase_one()

    def _advance_phase_one(self) -> None:
        """Lead, once a quorum has promised, its chosen slots are fetched, and the value of every open slot is known."""
        candidacy = self._candidacy
        if candidacy is None:
            return
        promised = candidacy.promised()
        if self.me not in promised or not is_quorum(promised, self.voters):
            return
        mark, holder = candidacy.best_mark()
        if mark > self._learner.mark:
            self._learner.target = max(self._learner.target, mark)
            self.fetch(holder)
            return
        proposals = candidacy.open_slots(self._learner.mark)
        if proposals is None:
            found = candidacy.undecidable(self._learner.mark)
            if found is not None and found != self._undecidable:
                self._undecidable = found
                replicas = ", ".join(map(str, found[1]))
                self._note(
                    "disk",
                    f"slot {found[0]} cannot be decided: its record is damaged at too many (replicas {replicas})",
                )
        elif (lost := candidacy.first_lost_slot(self._learner.mark, self._learner.target)) is not None:
            self._report_lost_slot(candidacy, lost)
        else:
            self._become_leader(candidacy, proposals)

    def _report_lost_slot(self, candidacy: Candidacy, slot: Slot) -> None:
        """Wait: a slot was chosen, and no voter of a quorum has it, so one of their disks has lost an acceptance.

        To lead now would give the slot another value. Phase 1 waits for a voter that has it, until it times out.
        """
        if self._undecidable is None or self._undecidable[0] != slot:
            self._undecidable = (slot, candidacy.promised())
            self._note(
                "disk", f"slot {slot} was chosen, and no voter that answers has it: one of their disks has lost it"
            )

    def _become_leader(self, candidacy: Candidacy, proposals: list[tuple[Slot, bytes]]) -> None:
        """Lead: first propose the values that may have been chosen, then those of the host."""
        self._candidacy = None
        self._ballot_timeout_factor = 1
        self._ballots_promised = 0
        mark, now = self._learner.mark, self._now
        leader = self._leader_state = LeaderState(self.me, candidacy.ballot, self.voters, mark + 1, self.options, now)
        promised = candidacy.promised()
        for peer in self._connected:
            # The peers that have promised have just been heard: the reign begins quorum-connected.
            leader.add_peer(peer, mark, now if peer in promised else now - self.options.election_timeout - 1)
        leader.handing_over_until = NEVER if self.abstaining else None
        self._read_requests.resend_all()
        self._note(
            "election", f"replica {self.me} leads with ballot {candidacy.ballot}, {len(proposals)} slots open", "leads"
        )
        self._send_heartbeats(leader, leader.progress)
        for slot, value in proposals:
            invariant(slot == leader.next_slot, "open slots are proposed without a gap")
            self._propose(leader, value)

    def _tick_candidacy(self, candidacy: Candidacy) -> None:
        now = self._now
        if self._disk_stalled() or (candidacy.ends_at is not None and now >= candidacy.ends_at):
            self._step_down("it got no quorum in time")
            self._election.forget_leader(now, self.options.probe_timeout)
            self._ballot_timeout_factor = min(2 * self._ballot_timeout_factor, SLOWDOWN_FACTOR_MAX)
        elif now - candidacy.asked_at >= self.options.probe_timeout:
            candidacy.asked_at = now
            self._send_prepares(candidacy)
            self._advance_phase_one()

    # -- proposer: phase 2 ---------------------------------------------------------------------------------

    def _propose(self, leader: LeaderState, value: bytes) -> Slot:
        """Propose a value (phase 2a). This replica writes its own acceptance while the Accepts travel."""
        entry = leader.add(value)
        self._acceptor.accept(entry)
        self._barrier.put(entry)
        self._barrier.after(OwnAccepted(leader.ballot, entry.slot))
        for peer in leader.progress:
            leader.send_accepts(peer, self._learner.mark, self._now, self._out)
        return entry.slot

    def _on_accepted(self, peer: ReplicaId, message: Accepted) -> None:
        leader = self._leader_state
        if leader is None or message.ballot != leader.ballot:
            return
        progress = leader.progress[peer]
        progress.answered(message, self._now)
        progress.done(message.mark, self._learner.mark)
        if peer in self._unproven and message.mark < self._learner.changed_at:
            # Its disk may be an older one, of a time when it was a learner. Before its votes count, it must learn of its
            # promotion, and other replicas must look at its disk.
            return
        progress.accepted(message.slot)
        progress.restart_resend_timer(self._now, 2 * self.options.heartbeat)
        self._count_acceptance(leader, peer, message.slot)
        leader.send_accepts(peer, self._learner.mark, self._now, self._out)

    def _count_acceptance(self, leader: LeaderState, voter: ReplicaId, slot: Slot) -> None:
        """Count a durable acceptance at this leader's ballot. This is the only place where a slot becomes chosen."""
        mark = leader.accepted(voter, slot, self._learner.mark)
        if mark > self._learner.mark:
            self._learner.declare(mark)
            self._reconfigure()

    def _tick_leader(self, leader: LeaderState) -> None:
        now, options = self._now, self.options
        if self._disk_stalled() and not self.abstaining:
            # A leader whose disk hangs must stop its heartbeats, so that the others elect another one.
            self._note("disk", "a write is older than the election timeout", "hangs")
            self._step_down("its disk hangs")
            self._election.wait(now)
            return
        if leader.quorum_able(now, with_me=not self.abstaining):
            leader.able_at = now
        if leader.quorum_heard(now):
            leader.connected_at = now
        elif now - leader.connected_at >= UNCONNECTED_TIMEOUTS_MAX * options.election_timeout:
            self._step_down("it has lost its quorum")
            self._election.wait(now)
            return
        if leader.handing_over_until is not None and now >= leader.handing_over_until:
            leader.handing_over_until = None
        if now - leader.heartbeat_at >= options.heartbeat:
            leader.heartbeat_at = now
            self._send_heartbeats(leader, leader.progress)
        leader.resend(self._learner.mark, now, self._out)

    def _on_heartbeat_ack(self, peer: ReplicaId, message: HeartbeatAck) -> None:
        leader = self._leader_state
        if leader is None or message.ballot != leader.ballot:
            return
        progress = leader.progress[peer]
        progress.answered(message, self._now)
        progress.accepts = message.accepts
        progress.confirms = message.seq > 0
        leader.heartbeat_answered(peer, self._now)
        if progress.in_flight:
            progress.done(message.mark, self._learner.mark)
            leader.send_accepts(peer, self._learner.mark, self._now, self._out)

    def _send_heartbeats(self, leader: LeaderState, peers: Iterable[ReplicaId]) -> None:
        able = leader.quorum_able(self._now, with_me=not self.abstaining)
        read_only = self.read_only
        for peer in peers:
            leader.send_heartbeat(peer, self._learner.mark, self._now, self._out, able=able, read_only=read_only)

    def _hand_over(self, leader: LeaderState) -> None:
        """Have another voter take over, now that every proposal is chosen.

        A leader without room to write waits until the others are a quorum without it: until then it can serve reads. It also
        waits for an election timeout, because equal disks are full at about the same time.

        If one of its writes waits for room, it leaves its open slots to the next leader. They may need a follower that must
        catch up first, and the reads of the log for that follower wait behind the write.
        """
        if self.abstaining and (
            self._now - self._abstained_at < self.options.election_timeout
            or not leader.quorum_able(self._now, with_me=False)
        ):
            return
        leader.hand_over(self.voters, self._now, self._out)

    # -- following and learning ----------------------------------------------------------------------------

    def _follow(self, peer: ReplicaId, ballot: Ballot, quorum_connected: bool | None) -> bool:
        """Follow the sender of a message that only the leader of `ballot` sends. False when a higher ballot is promised.

        A replica that abstains cannot write a promise, but it follows too.
        """
        if ballot.replica != peer:
            return False
        promised = self._acceptor.promised
        if ballot != promised:
            if ballot < promised:
                self._send_durable(peer, Preempted(promised))
                return False
            if not self.abstaining:
                self._promise(ballot)
            elif self._election.leader != peer:
                self._yield_to(ballot)
        if self._election.follow(peer, quorum_connected, self._now):
            self._read_requests.resend_all()
            self._ballot_timeout_factor = 1
            self._ballots_promised = 0
        self._woken_late = False
        return True

    def _on_heartbeat(self, peer: ReplicaId, message: Heartbeat) -> None:
        if self._follow(peer, message.ballot, message.quorum_connected):
            self._election.leader_read_only = message.read_only
            self._on_leader_mark(peer, message.ballot, message.mark)
            seq = message.seq if self._can_confirm_reads() else 0
            self._send(peer, HeartbeatAck(message.ballot, seq, self._learner.mark, self._can_accept()))

    def _on_leader_mark(self, peer: ReplicaId, ballot: Ballot, mark: Slot) -> None:
        """Take over the leader's mark as far as slots are held at its ballot, and fetch the others."""
        missing = self._learner.on_leader_mark(ballot, mark)
        self._reconfigure()
        if missing:
            self.fetch(peer)

    def fetch(self, peer: ReplicaId) -> None:
        """Ask this peer for the chosen slots that are missing here, unless another one is being asked."""
        if peer in self._connected and not self.abstaining and not self.is_saturated:
            self._catch_up.fetch(peer, self._now, self._out)

    def fetch_from(self, peer: ReplicaId) -> None:
        """Ask this peer for the chosen slots that are missing here, and wait for no other one.

        The leader may have been asked a moment before, since each of its messages shows that something is missing.
        """
        if self._catch_up.asked != peer:
            self._catch_up.asked = None
            self.fetch(peer)

    def _on_slots(self, peer: ReplicaId, message: Slots) -> None:
        """Take chosen entries of a peer. They are applied once they are durable here."""
        learner = self._learner
        self._catch_up.answered(peer, self._now)
        if message.snapshot:
            if message.slot == learner.mark + 1 and self._leader_state is None:
                self._want_snapshot(peer)
            return
        if self.abstaining:
            return
        highest = max((entry.ballot for entry in message.entries), default=BALLOT_ZERO)
        self._observe_ballot(highest)
        if self._leader_state is not None:
            return  # a leader has fetched all that was chosen before it
        missing = learner.entries_to_write(message)
        if missing:
            self._promise_silently(max(entry.ballot for entry in missing))
        for entry in missing:
            self._acceptor.accept(entry)
            self._barrier.put(entry)
        if learner.writing > learner.mark and self._barrier.after(Fetched(learner.writing)):
            self._on_fetched_durable(learner.writing)
        elif self._candidacy is not None:
            self._advance_phase_one()

    def _promise_silently(self, ballot: Ballot) -> None:
        """Promise the ballot of fetched entries, without waiting for a candidate: the entries are chosen already."""
        if ballot > self._acceptor.promised:
            self._acceptor.promise(ballot)
            self._barrier.mark_dirty()
            if self._election.leader not in (None, ballot.replica):
                self._election.forget_leader(self._now, self.options.probe_timeout)

    def _want_snapshot(self, peer: ReplicaId) -> None:
        self._out.snapshot_wanted = peer
        if self._candidacy is not None:
            self._step_down("the slots that it lacks are only in a snapshot")
            self._election.back_off(self._now)

    def _on_fetched_durable(self, slot: Slot) -> None:
        """Apply fetched entries, which are durable now, and fetch on if more are missing."""
        self._learner.fetched(slot)
        self._reconfigure(historical=True)
        if self._leader_state is not None:
            self._leader_state.settle(self._learner.mark)
        elif self._candidacy is not None:
            self._advance_phase_one()
        elif self._election.leader is not None:
            self.fetch(self._election.leader)
        elif self.repairing or self.chosen_somewhere > slot:
            self._repair()

    def _repair(self) -> None:
        """Without a leader, learn from any peer: perhaps there is no quorum without this replica."""
        source = self._catch_up.next_source(self._connected)
        if source is not None:
            self.fetch(source)

    # -- members -------------------------------------------------------------------------------------------

    def _reconfigure(self, *, historical: bool = False) -> None:
        """Follow a change of the members, if one was chosen: other voters may decide the slots after it.

        A ballot that the old voters have promised is void there. So a leader or candidate raises a higher one at once, and
        asks the new voters. Ref: Lamport 2001 s3 (the members are part of the state, with alpha = 1).
        """
        if self._changes == self._learner.changes:
            return
        leader, candidacy = self._leader_state, self._candidacy
        if leader is not None:
            # Removed replicas are told too. They learn of their removal from this message, or never.
            leader.send_mark(self._learner.mark, self._out)
        voted = self._votes
        self._load_members()
        if self.looks_first and self._votes and (not voted or historical):
            # The disk may be an older one, of a time when this replica was no voter, or other replicas were voters.
            self._only_learns = True
        if not self.abstaining:
            self._barrier.mark_dirty()  # write the mark: after a restart, perhaps no replica is left that sends it
        if leader is None and candidacy is None:
            return
        hands_over = leader is not None and leader.handing_over
        self._step_down("the members of the cell have changed")
        if self._may_campaign() and not hands_over:
            self._become_candidate()
            return
        if leader is not None:
            self._hand_over(leader)
        self._election.forget_leader(self._now, self.options.probe_timeout)

    def _fetch_membership_changes(self, peer: ReplicaId) -> None:
        """Fetch from a peer if this replica, or the peer, is no voter: this replica may lack a change of the members."""
        if not (self._votes and peer in self.voters) and not self.abstaining:
            self._catch_up.ask(peer, self._now, self._out)

    # -- elections -----------------------------------------------------------------------------------------

    def _may_campaign(self) -> bool:
        return self._leader_state is None and self._can_vote()

    def _on_leader_timeout(self) -> None:
        """Probe: ask the other voters whether the leader is gone for them too, before raising a ballot."""
        now, election = self._now, self._election
        if not self._woken_late and len(self.voters) > 1 and now - election.suspect_at >= self.options.heartbeat:
            # This replica was paused: messages of the leader may wait in its sockets.
            self._woken_late = True
            election.suspect_at = now + self.options.heartbeat // 2
            return
        self._woken_late = False
        candidate = self._acceptor.promised.replica
        if election.leader is None and candidate != self.me and self._barrier.has_promise:
            election.hold(candidate, now)  # it can lead only when the disk here is done
            return
        if election.leader is not None and now - election.heard_at >= self.options.election_timeout:
            self._note("election", f"replica {election.leader} was silent", "silence")
            election.forget_leader(now, 1)
            self._read_requests.resend_all()
        if self.repairing and election.leader is None:
            self._repair()
        lets_others = self.lags and now - election.heard_at < LAGGING_TIMEOUTS * self.options.election_timeout
        if not self._may_campaign() or not election.leader_gone(now) or (lets_others and len(self.voters) > 1):
            election.wait(now)
            return
        round_ = election.begin_round(now)
        for voter in self.voters:
            if voter != self.me:
                self._send(voter, Probe(round_))
        if election.counted(self.voters) == "won":
            self._become_candidate()

    def _on_take_over(self, peer: ReplicaId, message: TakeOver) -> None:
        if self.lags:
            return  # the leader asks another one
        if message.ballot == self._acceptor.promised and self._may_campaign() and self._candidacy is None:
            self._note("election", f"replica {peer} hands over", "hand-over")
            self._become_candidate()

    def _agrees_leader_gone(self, prober: ReplicaId) -> bool:
        """Whether the leader is gone, as an answer to a probe. A replica that cannot promise always says no."""
        if self._leader_state is not None:
            return not self.abstaining and not self._leader_state.quorum_able(self._now)
        if not self._can_vote():
            return False
        # If the leader itself probes, it has stood down.
        return self._election.leader == prober or self._election.leader_gone(self._now)

    def _on_probe_answer(self, peer: ReplicaId, message: ProbeAnswer) -> None:
        election, learner = self._election, self._learner
        election.highest_seen = max(election.highest_seen, message.promised)
        self._marks_probed[peer] = message.mark
        if self._leader_state is not None:
            return
        if message.mark > learner.target:
            learner.target = message.mark
        if message.mark > learner.mark and election.leader is None and peer not in self._catch_up.overdue:
            # Not from a peer that owes an answer: if its disk hangs, it answers probes first, and never a Fetch.
            self.fetch(peer)
        able = message.gone  # a replica that cannot lead always says no: do not wait for it
        if election.probing and able and message.mark > learner.mark + self.options.candidate_lag_slots_max:
            election.probing = False  # let that peer lead; the slots that are missing here are on their way
            election.wait(self._now)
            return
        match election.answered(peer, message, self.voters):
            case "won":
                if self._candidacy is None and self._may_campaign():
                    self._become_candidate()
            case "lost":
                election.back_off(self._now)
            case "pending":
                pass

    def _observe_ballot(self, ballot: Ballot) -> None:
        """Stand down if this ballot, which a peer has promised, is higher than the own one: that can choose nothing more."""
        election = self._election
        election.highest_seen = max(election.highest_seen, ballot)
        if self._leader_state is not None and ballot > self._leader_state.ballot:
            # Perhaps no replica leads with that ballot. Then the probe shows it, and this replica leads again at once.
            self._step_down(f"ballot {ballot} was promised")
            election.forget_leader(self._now, self.options.heartbeat // CLOSED_CONNECTION_SPREAD)
        elif self._candidacy is not None and ballot > self._candidacy.ballot:
            self._step_down(f"ballot {ballot} was promised")
            election.forget_leader(self._now, self.options.probe_timeout)

    def _step_down(self, why: str) -> None:
        """Stop leading, or give up the own ballot."""
        if self._leader_state is not None:
            self._note("election", f"replica {self.me} stands down: {why}", "stands down")
        elif self._candidacy is not None:
            self._note("election", f"ballot {self._candidacy.ballot} is given up: {why}", "given up")
        self._leader_state = None
        self._candidacy = None
        self._read_requests.resend_all()

    # -- reading -------------------------------------------------------------------------------------------

    def _on_read_ask(self, peer: ReplicaId, message: ReadAsk) -> None:
        leader = self._leader_state
        if leader is None:
            return  # the sender hears of another leader, or asks again
        if message.ballot > leader.ballot:
            self._observe_ballot(message.ballot)
        elif self.serving:
            self._handle_read_request(leader, peer, message)
        else:
            leader.early_reads[peer] = message

    def _handle_read_request(self, leader: LeaderState, peer: ReplicaId, message: ReadAsk) -> None:
        """Answer at once if the ask itself makes a quorum with this leader, else after a confirm round."""
        showed = [self.me, peer] if message.counts and message.ballot == leader.ballot else [self.me]
        if is_quorum(showed, self.voters):
            self._send(peer, ReadGrant(message.id, self._learner.mark))
        else:
            leader.confirmations.join(peer, message.id, self._learner.mark)

    def _request_own_read_index(self, leader: LeaderState) -> None:
        request_id = self._read_requests.send(self._now)
        if is_quorum((self.me,), self.voters):
            self._complete_read_requests(request_id, self._learner.mark)
        else:
            leader.confirmations.join(self.me, request_id, self._learner.mark)

    def _serve_read_requests(self, leader: LeaderState) -> None:
        """Answer the asks of rounds that a quorum has confirmed, and send heartbeats for the next round."""
        if not self.serving:
            return
        if leader.early_reads:
            early_reads, leader.early_reads = leader.early_reads, {}
            for peer, message in early_reads.items():
                self._handle_read_request(leader, peer, message)
        if self._read_requests.unsent():
            self._request_own_read_index(leader)
        confirmations = leader.confirmations
        if not confirmations.waiting:
            return
        for peer, request_id, mark in confirmations.confirmed(leader.confirmed_seq(), self._learner.mark):
            if peer == self.me:
                self._complete_read_requests(request_id, mark)
            else:
                self._send(peer, ReadGrant(request_id, mark))
        if confirmations.waiting:
            unsent = [
                peer
                for peer, progress in leader.progress.items()
                if progress.seq_sent < confirmations.seq and peer in self.voters
            ]
            if unsent:
                self._send_heartbeats(leader, unsent)

    def _complete_read_requests(self, upto: int, mark: Slot) -> None:
        for request_id in self._read_requests.granted(upto):
            self._out.grants.append((request_id, mark))

    # -- questions of the host -----------------------------------------------------------------------------

    @property
    def role(self) -> RoleName:
        """The present role of this replica."""
        if self._leader_state is not None:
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
        return self.me if self._leader_state is not None else self._election.leader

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
        leader = self._leader_state
        return leader is not None and 0 < leader.opening_slot <= self._learner.delivered

    @property
    def needs_opening(self) -> bool:
        """Whether the host should call `propose_opening`."""
        return (
            self._leader_state is not None and self._leader_state.opening_slot == 0 and not self._leader_state.changing
        )

    @property
    def can_propose(self) -> bool:
        """Whether a slot is free for the next batch."""
        leader = self._leader_state
        return (
            leader is not None
            and 0 < leader.opening_slot <= self._learner.delivered
            and not leader.handing_over
            and not leader.changing
            and not self.is_saturated
            and len(leader.open) < leader.slots_max
            and self._barrier.unsynced < self.options.unsynced_writes_max
        )

    @property
    def is_idle(self) -> bool:
        """Whether this replica leads, and all that it proposed is chosen."""
        return self._leader_state is not None and not self._leader_state.open

    @property
    def outpaced(self) -> bool:
        """Whether a voter that keeps up has still to answer for the last slot, which is chosen; see `LeaderState.outpaced`."""
        return self._leader_state is not None and self._leader_state.outpaced()

    @property
    def can_change(self) -> bool:
        """Whether a change of the members may be proposed: nothing else is under way."""
        return self.can_propose and self.is_idle

    def reaches_quorum_of(self, voters: tuple[ReplicaId, ...]) -> bool:
        """Whether this leader is connected to a quorum of these voters, the present ones or others."""
        return self._leader_state is not None and is_quorum(self._leader_state.able(self._now), voters)

    def is_accepting(self, peer: ReplicaId) -> bool:
        """Whether a peer is connected to this leader, answers it, and is able to accept."""
        leader = self._leader_state
        return leader is not None and peer in self._connected and peer in leader.able(self._now)

    def remembers(self, voter: ReplicaId) -> bool:
        """Whether another voter has told this leader last that it knows all its votes: no record of its log is damaged."""
        progress = None if self._leader_state is None else self._leader_state.progress.get(voter)
        return progress is not None and progress.confirms

    @property
    def quorum_connected(self) -> bool:
        """Whether the leader, this or the one that is heard, is answered by a quorum."""
        if self._leader_state is not None:
            return self._leader_state.quorum_able(self._now)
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
        leader = self._leader_state
        if leader is None:
            return self._election.leader is not None and self._election.leader_read_only
        # After a pause of this process `able_at` is old as well, so the newest answers of the peers count too.
        was_able = self._now - leader.able_at <= self.options.election_timeout
        if was_able or leader.quorum_able(self._now, with_me=not self.abstaining):
            return False
        return self._can_confirm_reads() and leader.quorum_heard(self._now)

    def lag(self, peer: ReplicaId) -> int | None:
        """How many chosen slots a peer is behind; None if this replica does not lead."""
        if self._leader_state is None or peer not in self._leader_state.progress:
            return None
        return max(0, self._learner.mark - self._leader_state.progress[peer].mark)

    def quorum_knows_chosen(self, slot: Slot) -> bool:
        """Whether a quorum has told this replica that it knows everything up to a slot to be chosen.

        A leader hears that all the time. A follower hears it in answers to probes.
        """
        marks = self._marks_probed
        if self._leader_state is not None:
            marks = {peer: progress.mark for peer, progress in self._leader_state.progress.items()}
        know = [self.me, *(peer for peer, mark in marks.items() if mark >= slot)]
        return self._learner.mark >= slot and is_quorum(know, self.voters)

    def silence(self, peer: ReplicaId) -> Micros | None:
        """How long a connected peer has not answered; None if this replica does not lead.

        When a peer connects, it counts as silent for an election timeout until it answers.
        """
        if self._leader_state is None or peer not in self._leader_state.progress:
            return None
        return self._now - self._leader_state.progress[peer].acked_at

    @property
    def only_learns(self) -> bool:
        """Whether this replica does not vote until `only_learn(False)`."""
        return self._only_learns

    # -- what this replica can do --------------------------------------------------------------------------

    def _disk_stalled(self) -> bool:
        """Whether the disk hangs. A replica that cannot write must neither lead nor raise ballots."""
        return self._barrier.stalled(self._now, self.options.election_timeout)

    def _can_vote(self) -> bool:
        """Whether this replica can promise and accept."""
        if self._only_learns or self.abstaining:
            return False
        return self._votes and not self.repairing and not self._disk_stalled()

    def _can_accept(self) -> bool:
        """Whether this replica can write what it accepts. A learner must, too, or it could never become a voter.

        A learner with a damaged record says no: as a voter it would not count for that slot in the next election.
        """
        return self._can_vote() or (
            self.me not in self.voters
            and not self._acceptor.unknown
            and not (self._only_learns or self.abstaining or self.repairing or self._disk_stalled())
        )

    def _can_confirm_reads(self) -> bool:
        """Whether this replica knows all its promises, so that its answers count for reads."""
        return (
            self._votes
            and self._remembers_promises
            and not self._only_learns
            and not self.repairing
            and not self._acceptor.unknown
        )

    # -- invariants ----------------------------------------------------------------------------------------

    def check(self) -> None:
        """Assert what must hold between any two steps."""
        if not self.options.checks:
            return
        self._barrier.check()
        self._acceptor.check()
        self._learner.check()
        self._election.check()
        leader, candidacy = self._leader_state, self._candidacy
        if leader is not None:
            invariant(candidacy is None, "a leader is no candidate")
            invariant(self._acceptor.promised == leader.ballot, "a leader has promised no higher ballot")
            leader.check(self._learner.mark)
        elif candidacy is not None:
            invariant(self._acceptor.promised == candidacy.ballot, "a candidate has promised no higher ballot")

    at_rest = is_idle  # TEMPORARY
    takes_part = is_accepting  # TEMPORARY
    hears_chosen = note_chosen  # TEMPORARY
    knows_changes = note_peer_generation  # TEMPORARY
    ask = request_read_index  # TEMPORARY
    known = quorum_knows_chosen  # TEMPORARY
    reaches = reaches_quorum_of  # TEMPORARY
    _able = _can_vote  # TEMPORARY
