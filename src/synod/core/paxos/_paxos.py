"""One replica's Multi-Paxos state machine: the message handlers and role changes that connect the other modules.

`Paxos` does no I/O, and takes the time and a random number generator as arguments. A message that depends on a disk
write waits in the `WriteBarrier` until the host calls `persisted`. So a Promise, an Accepted or a candidate's Prepare
cannot be sent too early, whatever the host does.

Start at `step`, which dispatches messages. A write passes through these methods:

    leader      `propose`, `_propose`                 send the Accepts, and write the entry locally
    follower    `_on_accept`, `persisted`             write the entry, then send Accepted
    leader      `_on_accepted`, `_count_acceptance`   a quorum has accepted: the slot is chosen
    follower    `_on_leader_mark`                     learn that the slot is chosen
    all         `ready`                               pass the entry to the host, which applies it

An election passes through `_on_leader_timeout`, `_become_candidate`, `_on_prepare`, `_advance_phase_one` and
`_become_leader`. See `_on_slots` for catch-up, `_serve_read_requests` for reads and `_reconfigure` for membership.

The table shows how each role handles each message. A *follower* is a replica that is neither leader nor candidate. `!`
means that the replica becomes a follower. An empty cell means that the message is ignored, because it is late or meant
for another role. "Gone" is the response that the leader is gone; see `_election`.

|              | follower                       | candidate                      | leader                         |
|--------------|--------------------------------|--------------------------------|--------------------------------|
| Probe        | gone, unless vouched or held   | gone, after its timeout        | gone, if it has no quorum      |
| ProbeAnswer  | counts toward the pre-vote     | shows what can be fetched      |                                |
| Prepare      | Promise or Preempted           | Promise ! or Preempted         | Promise ! or Preempted         |
| Promise      |                                | counts toward phase 1          |                                |
| Accept       | Accepted or Preempted          | Accepted ! or Preempted        | Accepted ! or Preempted        |
| Accepted     |                                |                                | counts toward phase 2          |
| Preempted    | remembers the ballot           | steps down !                   | steps down !                   |
| Chosen       | learns                         | learns !                       | learns !                       |
| Heartbeat    | HeartbeatAck or Preempted      | HeartbeatAck ! or Preempted    | HeartbeatAck ! or Preempted    |
| HeartbeatAck |                                |                                | confirms quorum and reads      |
| Fetch        | Slots                          | Slots                          | Slots                          |
| Slots        | learns                         | learns                         | steps down ! if superseded     |
| ReadAsk      |                                |                                | ReadGrant, once confirmed      |
| ReadGrant    | releases reads                 | releases reads                 | releases reads                 |
| TakeOver     | becomes a candidate            |                                |                                |
"""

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
from ._sites import SITE_HEARTBEAT, SITE_PATIENCE, sites_of
from ._write_barrier import SLOWDOWN_FACTOR_MAX, Fetched, OwnAccepted, OwnPromise, Send, WriteBarrier

HAND_OVER_TIMEOUTS_MAX: Final = 2
"""Number of election timeouts after which a leader abandons a leadership transfer and resumes proposing."""

LAGGING_TIMEOUTS: Final = 4
"""For this many election timeouts after the leader's last message, a replica with an apply backlog lets others run
first."""

NEVER: Final = 1 << 62
"""A time that is never reached."""

LARGE_CHUNK_TIMEOUTS: Final = 2
"""Number of election timeouts that a candidate and its acceptors wait for an oversized Promise chunk, which holds a
single value. A slow link needs one timeout to transmit it."""

REPEATED_BYTES_MAX: Final = 1024
"""Maximum size of the values in a Promise chunk that is resent for a duplicate Prepare. This fits into one packet."""

FULL_CHUNK_BALLOTS: Final = 2
"""Number of consecutive rounds without a leader that get full-size Promise chunks. Later rounds get chunks of
`REPEATED_BYTES_MAX`, or single values, because a slow link may carry no more before a candidate times out."""

UNCONNECTED_TIMEOUTS_MAX: Final = 4
"""Number of election timeouts after which a leader without a quorum steps down, and probes like any follower. The other
replicas replace it sooner than this, so the limit matters only when they cannot."""


type RoleName = Literal["leader", "follower", "electing"]


class Paxos:
    """One replica's participant in Multi-Paxos.

    The state is divided among these parts. Only this class knows all of them, and only this class changes the role.

        `_acceptor`        the promised ballot and the accepted entries
        `_barrier`         the actions that wait for a write to become durable
        `_learner`         the chosen slots, and the membership that follows from them
        `_catch_up`        the Fetch requests to and from peers
        `_election`        the known leader and the round of probes
        `_candidacy`       phase 1, while this replica is a candidate; otherwise None
        `_leader_state`    phase 2, while this replica leads; otherwise None
        `_read_requests`   this replica's read index requests that wait for the leader

    Args:
        configuration: the membership at slot `applied`. Later slots in the log may change it.
        durable: the state recovered from the log.
        applied: the last slot that the host's initial state includes.
        rng: the source of randomness for timeouts and request ids.
        incarnation: how many replicas have used this id, including this one. Each incarnation is a different voter.
        disk: the number that identifies this replica's disk; see `Member`.
        is_veteran: whether this disk votes while the configuration names no disk for it; see `Configuration.votes`.

    Invariant: at most one of `_candidacy` and `_leader_state` is set, and its ballot is the promised one.
    Invariant: a leader proposes only in slots past those that it knows to be chosen.
    """

    # In the interpreter, calls and reads are slower on an object with more than 30 attributes in its dict.
    __slots__ = (
        "_abstained_at",
        "_acceptor",
        "_ballot_timeout_factor",
        "_ballots_promised",
        "_barrier",
        "_candidacy",
        "_catch_up",
        "_changes",
        "_chunks_asked",
        "_connected",
        "_disk",
        "_election",
        "_incarnation",
        "_is_veteran",
        "_leader_state",
        "_learner",
        "_lost_upto",
        "_marks_probed",
        "_now",
        "_only_learns",
        "_out",
        "_promised_before",
        "_read_requests",
        "_reask_after",
        "_undecidable",
        "_votes",
        "_woken_late",
        "abstaining",
        "is_saturated",
        "lags",
        "me",
        "options",
        "sites",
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
        is_veteran: bool = True,
    ) -> None:
        self.me = me
        self._incarnation = incarnation
        self._disk = disk
        self._is_veteran = is_veteran
        self.options = options
        self.abstaining = False
        self._only_learns = False
        self.is_saturated = False
        """Backpressure: the host's apply backlog is full, so this replica accepts, fetches and proposes nothing more.
        The host assigns this and `lags` directly in every turn, to save a call on the path of each request."""
        self.lags = False
        """Whether the host is behind in applying. As a leader this replica would serve late, so it lets others run
        first."""
        self._abstained_at = now
        self._lost_upto = durable.lost_upto
        self._undecidable: tuple[Slot, list[ReplicaId]] | None = None
        self._chunks_asked: dict[ReplicaId, tuple[Ballot, Slot]] = {}
        """The Promise chunk that each connected candidate requested last: its ballot and first slot."""
        self._now = now
        self._out = PaxosReady()
        self._connected: dict[ReplicaId, None] = {}
        self._barrier = WriteBarrier()
        self._marks_probed: dict[ReplicaId, Slot] = {}  # each peer's chosen mark in its last ProbeAnswer
        delivered = max(applied, durable.unloaded_upto)
        self._acceptor = Acceptor(durable, delivered)
        self._learner = Learner(self._acceptor, durable, delivered, configuration, options.cache_bytes_max)
        self._catch_up = CatchUp(me, self._learner, options)
        self._election = Election(me, options, self._acceptor.promised, rng, now)
        self._load_members()
        if len(self.voters) > 1:
            self._election.wait(now)  # give an existing leader time to make contact
        self._woken_late = False
        self._candidacy: Candidacy | None = None
        self._leader_state: LeaderState | None = None
        self._promised_before = BALLOT_ZERO  # the promise before this replica became a candidate
        self._ballot_timeout_factor = 1  # doubles after each ballot that times out
        self._ballots_promised = 0  # since a leader was known, up to one more than `FULL_CHUNK_BALLOTS`
        self._read_requests = ReadIndexRequests(rng.getrandbits(31))

    def _load_members(self) -> None:
        configuration = self._learner.configuration
        self._changes = self._learner.changes
        self.voters = configuration.voters
        self._votes = configuration.votes(self.me, self._incarnation, self._disk, is_veteran=self._is_veteran)
        self.sites = sites_of(configuration)
        is_site = self.me in self.sites
        self._election.patience = SITE_PATIENCE if is_site else 0
        self._reask_after = SITE_HEARTBEAT if is_site else 2 * self.options.heartbeat  # for a read index

    # -- inputs: connections and messages ------------------------------------------------------------------

    def connected(self, peer: ReplicaId, now: Micros) -> None:
        """Handle a new connection to a peer. Messages arrive in order, and those of an earlier connection are lost."""
        self._now = now
        if peer in self._connected:
            self._drop_messages(peer)
        self._connected[peer] = None
        leader, candidacy = self._leader_state, self._candidacy
        if leader is not None:
            acked_at = now - self.options.election_timeout - 1
            leader.add_peer(peer, self._learner.mark, acked_at, is_site=peer in self.sites)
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
        """Handle a closed connection. If the peer was the leader, start probing without waiting for the timeout."""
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
        """Drop the state of messages in flight to or from a peer, since they may never arrive.

        Messages that still wait for the disk are dropped too. If they followed the Hello of the next connection, the
        peer would assume that they reflect knowledge which this replica gained only later.
        """
        self._barrier.forget(peer)
        self._marks_probed.pop(peer, None)
        self._out.messages = [sent for sent in self._out.messages if sent[0] != peer]
        self._catch_up.forget(peer)
        self._chunks_asked.pop(peer, None)
        if self._leader_state is not None:
            self._leader_state.forget(peer)

    def step(self, peer: ReplicaId, message: PaxosMessage, now: Micros) -> None:
        """Handle one message from a connected peer."""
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
        """Record that all writes up to this one are durable, and run the actions that waited for them."""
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
        """Record that the disk is not stalled: it finished another sync, such as for a snapshot or a new segment."""
        self._barrier.disk_worked(now)

    def disk_silence(self, now: Micros) -> Micros:
        """See `WriteBarrier.silence`."""
        return self._barrier.silence(now)

    def create(self, value: bytes, now: Micros) -> None:
        """Create the cell: write its first slot as chosen, without a vote. No peer may connect before it is durable.

        The ballot has round 0, which no election uses.
        """
        self._now = now
        invariant(not self._acceptor.entries and not self._connected, "only a blank disk creates a cell")
        entry = new_entry(self._learner.mark + 1, Ballot(0, self.me), value)
        self._acceptor.promise(entry.ballot)
        self._acceptor.accept(entry)
        self._barrier.put(entry)
        self._learner.fetched(
            entry.slot
        )  # the mark is in the same write, since no peer could supply it after a restart
        self._reconfigure()
        self._election.forget_leader(now, 1)
        self.check()

    def propose(self, value: bytes, now: Micros) -> Slot:
        """Propose a value for the next slot, and return the slot. Requires `can_propose`."""
        self._now = now
        invariant(self.can_propose, "only a serving leader with a free slot proposes")
        invariant(not is_change(value) or self.can_change, "a change of the members is alone under way")
        assert self._leader_state is not None
        return self._propose(self._leader_state, value)

    def propose_opening(self, value: bytes, now: Micros) -> Slot:
        """Propose the opening batch of this ballot, and return its slot. Requires `needs_opening`."""
        self._now = now
        invariant(self.needs_opening, "a ballot opens once")
        assert self._leader_state is not None
        self._leader_state.opening_slot = self._leader_state.next_slot
        return self._propose(self._leader_state, value)

    def request_read_index(self, now: Micros) -> int:
        """Request the slot that must be applied before the reads received so far may be served.

        Returns the id of the request. The result appears in `PaxosReady.grants`.
        """
        self._now = now
        request_id = self._read_requests.open()
        if self._leader_state is not None and self.serving:
            self._request_own_read_index(self._leader_state)  # so that an Accept in this same turn can confirm it
        return request_id

    def hand_over(self, now: Micros, to: ReplicaId = 0) -> None:
        """Start a leadership transfer to `to`, or to the most up-to-date voter.

        The leader stops proposing, and asks that voter to take over once every proposal is chosen. If no peer takes
        over within two election timeouts, the leader resumes. A leader whose disk is full keeps trying until it has
        disk space again.
        """
        self._now = now
        if self._leader_state is not None and len(self.voters) > 1 and not self.abstaining:
            self._leader_state.handing_over_until = now + HAND_OVER_TIMEOUTS_MAX * self.options.election_timeout
            self._leader_state.transfer_target = to

    def abstain(self, abstaining: bool, now: Micros, why: str = "out of disk space") -> None:
        """Stop or resume voting. An abstaining replica promises and accepts nothing, because it cannot write.

        It still knows all its promises, so its responses confirm reads. `why` is the reason to log.
        """
        self._now = now
        self._abstained_at = now
        if abstaining == self.abstaining:
            return
        self.abstaining = abstaining
        self._note("disk", f"{why}: stopped voting" if abstaining else "resumed voting")
        if self._leader_state is not None:
            self._leader_state.handing_over_until = NEVER if abstaining else None
            self._leader_state.transfer_target = 0
        elif self._candidacy is not None and abstaining:
            if self.me not in self._candidacy.promises:
                # Its own promise is not durable and no Prepare was sent, so it can revert to following the leader.
                held = (entry.ballot for entry in self._acceptor.entries.values())
                self._acceptor.promised = max((self._promised_before, *held))
            self._step_down(why)
            self._election.wait(now)
        self.check()

    def only_learn(self, only: bool) -> None:
        """Learn chosen slots without voting until the peers have checked this disk, or resume voting."""
        self._only_learns = only
        self.check()

    def log_read(self, request_id: int, entries: Sequence[Entry], now: Micros) -> None:
        """Send the result of a `LogRead` to the peer that is waiting for it."""
        self._now = now
        response = self._catch_up.log_read(request_id, entries, now)
        if response is not None:
            self._send(*response)

    def installed(self, slot: Slot, configuration: Configuration, now: Micros) -> None:
        """Continue after the host has installed a peer's snapshot of `slot`, with the membership at that slot."""
        self._now = now
        if self._leader_state is not None and slot > self._learner.mark:
            # Another leader got those slots chosen, possibly with different values than this leader proposed. So this
            # leader must not send a mark that covers them under its own ballot.
            self._step_down("a snapshot contains slots that it has not committed")
            self._election.forget_leader(now, self.options.heartbeat // CLOSED_CONNECTION_SPREAD)
        self._barrier.drop(slot)
        self._learner.installed(slot, configuration)
        self._catch_up.asked = None
        self._reconfigure()
        if self._candidacy is not None:
            self._advance_phase_one()
        elif self._election.leader is not None:
            self.fetch(self._election.leader)
        self.check()

    def note_chosen(self, slot: Slot) -> None:
        """Record a peer's report that slots up to this one are chosen. A candidate must not propose new values there."""
        self._learner.target = max(self._learner.target, slot)

    def write_soon(self) -> None:
        """Force a write even if no Paxos state has changed, so that the host can attach its own data to it."""
        self._barrier.mark_dirty()

    def log_trimmed(self, slot: Slot) -> None:
        """Note that entries up to `slot` are no longer in the log."""
        self._learner.log_start = max(self._learner.log_start, min(slot, self._learner.delivered))

    def tick(self, now: Micros) -> None:
        """Handle the timeouts that have expired. Pass in the messages that have already arrived first."""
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
            and now - self._read_requests.sent_at >= self._reask_after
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
            due = min(due, self._read_requests.sent_at + self._reask_after)
        if self._catch_up.asked is not None:
            due = min(due, self._catch_up.due)
        return max(due, self._now)

    def ready(self) -> PaxosReady:
        """Return the host's pending work, and clear it. Call this after every batch of inputs."""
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

    # -- output --------------------------------------------------------------------------------------------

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
        """Respond to a candidate with a Promise (phase 1b). Ref: Lamport 2001 s2.2 phase 1 (b)."""
        self._fetch_membership_changes(peer)
        if self.abstaining or self._only_learns or self.repairing or not self._votes or message.ballot.replica != peer:
            return
        if peer not in self.voters:
            return  # not a voter, or promoted by a change that this replica lacks and has just requested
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
            # The chunk may still be in transit. Resending it for each Prepare would delay the next chunk and the
            # election.
            return
        self._chunks_asked[peer] = asked
        is_next_chunk = before is not None and before[0] == message.ballot and asked != before
        if (is_large or is_next_chunk) and self._election.leader is None:
            # With high latency, a Promise of many chunks takes longer than an election timeout. Keep waiting for this
            # candidate, because another one would have to request all chunks again.
            self._election.hold(peer, self._now, LARGE_CHUNK_TIMEOUTS if is_large else 1)
        self._send_durable(peer, chunk)

    def _promise(self, ballot: Ballot) -> bool:
        """Promise a ballot (P1a). A higher ballot than before ends this replica's own candidacy or leadership."""
        before = self._acceptor.promised
        if not self._acceptor.promise(ballot):
            return False
        if ballot > before:
            self._barrier.mark_dirty()
            self._yield_to(ballot)
        if ballot.round > before.round:  # competing ballots in one round do not mean that an election failed
            self._ballots_promised = min(self._ballots_promised, FULL_CHUNK_BALLOTS) + 1
        return True

    def _yield_to(self, ballot: Ballot) -> None:
        """Step down in favor of a higher ballot, and wait for its candidate."""
        election = self._election
        election.highest_seen = max(election.highest_seen, ballot)
        if ballot.replica != self.me:
            self._step_down(f"another replica started ballot {ballot}")
        election.hold(ballot.replica, self._now)

    def _on_accept(self, peer: ReplicaId, message: Accept) -> None:
        """Accept the leader's proposal, and respond once it is durable (phase 2b). Ref: Lamport 2001 s2.2 phase 2 (b)."""
        if self.abstaining or not self._follow(peer, message.ballot, None):
            return
        if self.repairing:
            self._on_leader_mark(peer, message.ballot, message.mark)
            return
        slot, acceptor, learner = message.slot, self._acceptor, self._learner
        held = acceptor.entries.get(slot)
        if slot <= learner.mark:
            # The slot is already chosen, so this ballot must be proposing the same value.
            invariant(held is None or held.value == message.value, "a chosen slot keeps its value")
        elif held is None or held.ballot != message.ballot:
            is_ahead = slot > learner.mark + 1 and learner.ahead_bytes > self.options.ahead_bytes_max
            if held is None and (is_ahead or self.is_saturated):
                self._on_leader_mark(peer, message.ballot, message.mark)
                return  # catch up or apply the backlog first; the leader will resend
            entry = new_entry(slot, message.ballot, message.value)
            acceptor.accept(entry)
            self._barrier.put(entry)
        else:
            invariant(held.value == message.value, "a ballot proposes one value in a slot")
        self._on_leader_mark(peer, message.ballot, message.mark)
        if self._only_learns:
            return  # the value is stored, but this replica may not vote yet; the leader will resend
        seq = message.seq if self._can_confirm_reads() else 0
        self._send_durable(peer, Accepted(message.ballot, slot, learner.mark, seq))

    # -- proposer: phase 1 ---------------------------------------------------------------------------------

    def _become_candidate(self) -> None:
        """Start phase 1 with a new ballot. The Prepares are sent once this replica's own promise is durable."""
        ballot, before = self._election.next_ballot(), self._acceptor.promised
        self._promise(ballot)
        # Expect the peers to report about as much as this replica has accepted.
        timeouts = LARGE_CHUNK_TIMEOUTS if self._learner.ahead_bytes > self.options.promise_chunk_bytes_max else 1
        timeout = timeouts * self._ballot_timeout_factor * self.options.election_timeout
        self._candidacy = Candidacy(ballot, self.voters, self._learner.mark + 1, self._now, timeout)
        self._promised_before = before
        self._barrier.after(OwnPromise(ballot))
        self._note("election", f"starting ballot {ballot}", "raised")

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
        """Request the next chunk of a voter's Promise (phase 1a), provided that this replica's own promise is durable."""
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
        """Become the leader once a quorum has promised, its chosen slots are fetched, and every open slot is decidable."""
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
                    f"slot {found[0]} cannot be decided: its record is corrupted on too many replicas (replicas "
                    f"{replicas})",
                )
        elif (lost := candidacy.first_lost_slot(self._learner.mark, self._learner.target)) is not None:
            self._report_lost_slot(candidacy, lost)
        else:
            self._become_leader(candidacy, proposals)

    def _report_lost_slot(self, candidacy: Candidacy, slot: Slot) -> None:
        """Report a chosen slot that no voter in the quorum has, which means that a disk has lost an acceptance.

        Becoming the leader would give the slot a different value. So phase 1 waits for a voter that has the slot, until
        it times out.
        """
        if self._undecidable is None or self._undecidable[0] != slot:
            self._undecidable = (slot, candidacy.promised())
            self._note(
                "disk", f"slot {slot} was committed, but no responding voter has it: one of their disks has lost it"
            )

    def _become_leader(self, candidacy: Candidacy, proposals: list[tuple[Slot, bytes]]) -> None:
        """Start phase 2 by proposing the values that may already be chosen. The host's values follow them."""
        self._candidacy = None
        self._ballot_timeout_factor = 1
        self._ballots_promised = 0
        mark, now = self._learner.mark, self._now
        leader = self._leader_state = LeaderState(self.me, candidacy.ballot, self.voters, mark + 1, self.options, now)
        promised = candidacy.promised()
        for peer in self._connected:
            # The peers that promised have just responded, so the leader starts out connected to a quorum.
            acked_at = now if peer in promised else now - self.options.election_timeout - 1
            leader.add_peer(peer, mark, acked_at, is_site=peer in self.sites)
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
            self._step_down("it did not reach a quorum in time")
            self._election.forget_leader(now, self.options.probe_timeout)
            self._ballot_timeout_factor = min(2 * self._ballot_timeout_factor, SLOWDOWN_FACTOR_MAX)
        elif now - candidacy.asked_at >= self.options.probe_timeout:
            candidacy.asked_at = now
            self._send_prepares(candidacy)
            self._advance_phase_one()

    # -- proposer: phase 2 ---------------------------------------------------------------------------------

    def _propose(self, leader: LeaderState, value: bytes) -> Slot:
        """Propose a value (phase 2a). The leader writes its own acceptance while the Accepts are in flight."""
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
            # A leader with a stalled disk must stop its heartbeats, so that the other replicas elect a new leader.
            self._note("disk", "a log write is taking longer than the election timeout", "hangs")
            self._step_down("its disk is hanging")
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
            self._send_heartbeats(leader, leader.take_due_peers(now))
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
        """Ask another voter to take over, once every proposal is chosen.

        A leader with a full disk can still serve reads, so it waits until the others form a quorum without it. It also
        waits for one election timeout, because disks of equal size fill up at about the same time.

        If one of its writes is waiting for disk space, it leaves its open slots to the next leader. Those slots may
        need a follower that must catch up first, and the log reads for that follower are queued behind the write.
        """
        if self.abstaining and (
            self._now - self._abstained_at < self.options.election_timeout
            or not leader.quorum_able(self._now, with_me=False)
        ):
            return
        leader.hand_over(self.voters, self._now, self._out)

    # -- following and learning ----------------------------------------------------------------------------

    def _follow(self, peer: ReplicaId, ballot: Ballot, quorum_connected: bool | None) -> bool:
        """Follow the sender as the leader of `ballot`, and promise it. Return False if a higher ballot is promised.

        An abstaining replica cannot write a promise, but it still follows the leader.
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
        """Learn the slots up to the leader's mark that were accepted at its ballot, and fetch the others."""
        missing = self._learner.on_leader_mark(ballot, mark)
        self._reconfigure()
        if missing:
            self.fetch(peer)

    def fetch(self, peer: ReplicaId) -> None:
        """Request the missing chosen slots from this peer, unless a Fetch is already outstanding."""
        if peer in self._connected and not self.abstaining and not self.is_saturated:
            self._catch_up.fetch(peer, self._now, self._out)

    def fetch_from(self, peer: ReplicaId) -> None:
        """Request the missing chosen slots from this peer, even if a Fetch to another peer is outstanding.

        A Fetch may just have gone to the leader, since each of its messages shows that slots are missing.
        """
        if self._catch_up.asked != peer:
            self._catch_up.asked = None
            self.fetch(peer)

    def _on_slots(self, peer: ReplicaId, message: Slots) -> None:
        """Store chosen entries that were fetched from a peer. They are applied once they are durable here."""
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
            return  # a leader has already fetched everything that was chosen before its ballot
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
            self._step_down("its missing slots are only available in a snapshot")
            self._election.back_off(self._now)

    def _on_fetched_durable(self, slot: Slot) -> None:
        """Learn the fetched entries, which are durable now, and fetch more if any are still missing."""
        self._learner.fetched(slot)
        self._reconfigure()
        if self._leader_state is not None:
            self._leader_state.settle(self._learner.mark)
        elif self._candidacy is not None:
            self._advance_phase_one()
        elif self._election.leader is not None:
            self.fetch(self._election.leader)
        elif self.repairing or self.chosen_somewhere > slot:
            self._repair()

    def _repair(self) -> None:
        """Fetch from any peer while there is no leader, since there may be no quorum without this replica."""
        source = self._catch_up.next_source(self.sources)
        if source is not None:
            self.fetch(source)

    # -- members -------------------------------------------------------------------------------------------

    def _reconfigure(self) -> None:
        """Switch to the new membership if a change was chosen. The new voters decide the slots after the change.

        Promises from the old voters do not cover those slots. So a leader or candidate immediately starts a higher
        ballot with the new voters. Ref: Lamport 2001 s3 (the membership is part of the state, with alpha = 1).
        """
        if self._changes == self._learner.changes:
            return
        leader, candidacy = self._leader_state, self._candidacy
        if leader is not None:
            # Removed replicas get the mark too. This message is their only chance to learn of their removal.
            leader.send_mark(self._learner.mark, self._out)
        self._load_members()
        if not self.abstaining:
            self._barrier.mark_dirty()  # persist the mark: after a restart, no replica may be left to send it
        if leader is None and candidacy is None:
            return
        hands_over = leader is not None and leader.handing_over
        self._step_down("the membership has changed")
        if self._may_campaign() and not hands_over:
            self._become_candidate()
            return
        if leader is not None:
            self._hand_over(leader)
        self._election.forget_leader(self._now, self.options.probe_timeout)

    def _fetch_membership_changes(self, peer: ReplicaId) -> None:
        """Fetch from a peer if either side is not a known voter: a membership change may be missing here."""
        if not (self._votes and peer in self.voters) and not self.abstaining:
            self._catch_up.ask(peer, self._now, self._out)

    # -- elections -----------------------------------------------------------------------------------------

    def _may_campaign(self) -> bool:
        return self._leader_state is None and self._can_vote()

    def _on_leader_timeout(self) -> None:
        """Start a pre-vote: ask the other voters whether they also consider the leader gone."""
        now, election = self._now, self._election
        if not self._woken_late and len(self.voters) > 1 and now - election.suspect_at >= self.options.heartbeat:
            # This process was paused, so messages from the leader may be waiting in its sockets.
            self._woken_late = True
            election.suspect_at = now + self.options.heartbeat // 2
            return
        self._woken_late = False
        candidate = self._acceptor.promised.replica
        if election.leader is None and candidate != self.me and self._barrier.has_promise:
            election.hold(candidate, now)  # the candidate is waiting for this replica's disk
            return
        if election.leader is not None and now - election.heard_at >= self.options.election_timeout + election.patience:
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
            return  # the leader will ask another voter
        if message.ballot == self._acceptor.promised and self._may_campaign() and self._candidacy is None:
            self._note("election", f"replica {peer} hands over", "hand-over")
            self._become_candidate()

    def _agrees_leader_gone(self, prober: ReplicaId) -> bool:
        """Decide how to respond to a probe. A replica that cannot promise never agrees that the leader is gone."""
        if self._leader_state is not None:
            return not self.abstaining and not self._leader_state.quorum_able(self._now)
        if not self._can_vote():
            return False
        # If the leader itself is probing, it has stepped down.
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
            # Skip a peer with an overdue Fetch: if its disk is stalled, it responds to probes first but never to a
            # Fetch.
            self.fetch(peer)
        able = message.gone  # a replica that cannot lead always disagrees, so do not wait for it
        if election.probing and able and message.mark > learner.mark + self.options.candidate_lag_slots_max:
            election.probing = False  # let that peer lead; the missing slots are being fetched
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
        """Step down if a peer has promised a higher ballot, which will preempt this replica's proposals."""
        election = self._election
        election.highest_seen = max(election.highest_seen, ballot)
        if self._leader_state is not None and ballot > self._leader_state.ballot:
            # That ballot may have no leader. If so, the probe finds out, and this replica is reelected immediately.
            self._step_down(f"ballot {ballot} was promised")
            election.forget_leader(self._now, self.options.heartbeat // CLOSED_CONNECTION_SPREAD)
        elif self._candidacy is not None and ballot > self._candidacy.ballot:
            self._step_down(f"ballot {ballot} was promised")
            election.forget_leader(self._now, self.options.probe_timeout)

    def _step_down(self, why: str) -> None:
        """Stop being the leader or a candidate."""
        if self._leader_state is not None:
            self._note("election", f"replica {self.me} steps down: {why}", "stands down")
        elif self._candidacy is not None:
            self._note("election", f"ballot {self._candidacy.ballot} was abandoned: {why}", "given up")
        self._leader_state = None
        self._candidacy = None
        self._read_requests.resend_all()

    # -- reading -------------------------------------------------------------------------------------------

    def _on_read_ask(self, peer: ReplicaId, message: ReadAsk) -> None:
        leader = self._leader_state
        if leader is None:
            return  # the sender will find the new leader, or retry
        if message.ballot > leader.ballot:
            self._observe_ballot(message.ballot)
        elif self.serving:
            self._handle_read_request(leader, peer, message)
        else:
            leader.early_reads[peer] = message

    def _handle_read_request(self, leader: LeaderState, peer: ReplicaId, message: ReadAsk) -> None:
        """Respond immediately if the sender and this leader form a quorum, and otherwise after a confirm round."""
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
        """Respond to the requests whose round a quorum has confirmed, and send heartbeats for the next round."""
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

    # -- queries of the host -------------------------------------------------------------------------------

    @property
    def role(self) -> RoleName:
        """The current role of this replica."""
        if self._leader_state is not None:
            return "leader"
        return "follower" if self._election.leader is not None else "electing"

    @property
    def configuration(self) -> Configuration:
        """The members after the last slot that is known to be chosen."""
        return self._learner.configuration

    @property
    def unreadable(self) -> str | None:
        """Why this replica must stop, if this version cannot decode a chosen membership change."""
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
        """Number of membership changes known here, including one that is accepted but possibly not chosen."""
        ahead = any(is_change(e.value) for e in self._acceptor.entries.values() if e.slot > self._learner.mark)
        return self._learner.configuration.generation + ahead

    @property
    def leader(self) -> ReplicaId | None:
        """The leader that this replica follows, or its own id if it leads."""
        return self.me if self._leader_state is not None else self._election.leader

    @property
    def heard_at(self) -> Micros:
        """When this follower last received a message from the leader."""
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
        """Whether state lost with a corrupted snapshot is still being fetched. The replica does not vote until then."""
        return self._learner.mark < self._lost_upto

    @property
    def entries(self) -> list[Entry]:
        """The accepted entries that are in memory. They include all that the host has not received as chosen."""
        return list(self._acceptor.entries.values())

    @property
    def unknown(self) -> frozenset[Slot]:
        """Slots whose record is corrupted and not repaired yet."""
        return frozenset(self._acceptor.unknown)

    @property
    def serving(self) -> bool:
        """Whether this replica leads, and has delivered every slot up to its opening slot to the host."""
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
        """Whether a voter that keeps up has yet to acknowledge the last chosen slot; see `LeaderState.outpaced`."""
        return self._leader_state is not None and self._leader_state.outpaced()

    @property
    def can_change(self) -> bool:
        """Whether a membership change may be proposed, which requires that no other slot is open."""
        return self.can_propose and self.is_idle

    def reaches_quorum_of(self, voters: tuple[ReplicaId, ...]) -> bool:
        """Whether this leader is connected to a quorum of these voters, which need not be the current ones."""
        return self._leader_state is not None and is_quorum(self._leader_state.able(self._now), voters)

    def is_accepting(self, peer: ReplicaId) -> bool:
        """Whether a peer is connected to this leader, responds, and is able to accept."""
        leader = self._leader_state
        return leader is not None and peer in self._connected and peer in leader.able(self._now)

    def remembers(self, voter: ReplicaId) -> bool:
        """Whether a voter last reported to this leader that it knows all its votes: none of its records is corrupted."""
        progress = None if self._leader_state is None else self._leader_state.progress.get(voter)
        return progress is not None and progress.confirms

    @property
    def quorum_connected(self) -> bool:
        """Whether a quorum responds to the current leader, which may be this replica."""
        if self._leader_state is not None:
            return self._leader_state.quorum_able(self._now)
        return self._election.leader is not None and self._election.leader_connected

    @property
    def sources(self) -> list[ReplicaId]:
        """The connected peers that may be asked for missing slots or a snapshot. A site's link is too slow for that."""
        return [peer for peer in self._connected if peer not in self.sites or len(self.voters) == 1]

    @property
    def asked(self) -> ReplicaId | None:
        """The peer with an outstanding Fetch from this replica, if any."""
        return self._catch_up.asked

    @property
    def behind(self) -> bool:
        """Whether a slot is known to be chosen that this replica lacks."""
        return self._learner.mark < self._learner.target

    @property
    def read_only(self) -> bool:
        """Whether the cell serves only reads: a quorum responds to the leader, but no quorum has disk space to accept."""
        leader = self._leader_state
        if leader is None:
            return self._election.leader is not None and self._election.leader_read_only
        # `able_at` is also old after this process was paused, so check the peers' latest responses too.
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
        """Whether a quorum has reported to this replica that it knows all slots up to `slot` to be chosen.

        A leader gets these reports continuously. A follower gets them in the responses to its probes.
        """
        marks = self._marks_probed
        if self._leader_state is not None:
            marks = {peer: progress.mark for peer, progress in self._leader_state.progress.items()}
        know = [self.me, *(peer for peer, mark in marks.items() if mark >= slot)]
        return self._learner.mark >= slot and is_quorum(know, self.voters)

    def silence(self, peer: ReplicaId) -> Micros | None:
        """Return the time since a connected peer last responded; None if this replica does not lead.

        A newly connected peer counts as unresponsive for one election timeout until its first response.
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
        """Whether the disk is stalled. A replica that cannot write must neither lead nor start a ballot."""
        return self._barrier.stalled(self._now, self.options.election_timeout)

    def _can_vote(self) -> bool:
        """Whether this replica can promise and accept."""
        if self._only_learns or self.abstaining:
            return False
        return self._votes and not self.repairing and not self._disk_stalled()

    def _can_accept(self) -> bool:
        """Whether this replica can persist what it accepts. A non-voting learner must too, or it could not be promoted.

        A learner with a corrupted record reports False: as a voter, it would not count for that slot in an election.
        """
        return self._can_vote() or (
            self.me not in self.voters
            and not self._acceptor.unknown
            and not (self._only_learns or self.abstaining or self.repairing or self._disk_stalled())
        )

    def _can_confirm_reads(self) -> bool:
        """Whether this replica knows all its promises, so that its responses can confirm reads."""
        return self._votes and not self._only_learns and not self.repairing and not self._acceptor.unknown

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
