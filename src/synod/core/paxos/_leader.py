"""The proposer in phase 2: send proposals to the peers, and count acceptances until each slot is chosen.

After phase 1, a leader proposes one slot after another under the same ballot. A proposal goes through four steps:

1. `LeaderState.add` assigns it the next slot. The slot is now *open*.
2. `send_accepts` sends it to each peer, as far as that peer's send window allows. `resend` retries with backoff.
3. `accepted` counts durable acceptances, including the leader's own. With a quorum the value is chosen. The chosen mark
   advances in slot order, so a slot stays open until all earlier slots are chosen.
4. The next Accept carries the new mark to the peers. If there is none, `send_mark` sends a Chosen message.

The peers' responses also show whether the leader is still connected to a quorum, and they confirm reads.

Ref: Lamport 2001 s3.
"""

from typing import Final

from synod.base import Ballot, Entry, Micros, ReplicaId, Slot, invariant, is_change

from ._acceptor import new_entry
from ._host import PaxosReady
from ._messages import Accept, Accepted, Chosen, Heartbeat, HeartbeatAck, ReadAsk, TakeOver
from ._options import PaxosOptions
from ._pipelining import RoundTrips, slots_for
from ._quorum import is_quorum, quorum_mark
from ._read_index import Confirmations
from ._sites import SITE_HEARTBEAT, SITE_WINDOW_BYTES

RESEND_BACKOFF_MAX: Final = 8
"""Maximum backoff for an unacknowledged Accept, as a multiple of the initial wait of 2 heartbeats. Each wait doubles.
An open connection loses no messages, so the usual cause is a slow disk at the peer or a low-bandwidth link."""

RESEND_TIMEOUTS_MIN: Final = 2
"""Lower bound for the maximum backoff, in election timeouts. A slow link may need one timeout for a single Accept."""


class Proposal:
    """A proposed entry that is not chosen yet, and the replicas that have accepted it."""

    __slots__ = ("accepted", "entry")

    def __init__(self, entry: Entry) -> None:
        self.entry = entry
        self.accepted: dict[ReplicaId, None] = {}


class PeerProgress:
    """The leader's view of one peer: its chosen mark, its last response, and the Accepts in flight to it.

    Invariant: `in_flight` lists (slot, bytes) in the order sent, and `in_flight_bytes` is their total size.
    """

    __slots__ = (
        "accepts",
        "acked_at",
        "confirms",
        "heartbeat_at",
        "in_flight",
        "in_flight_bytes",
        "is_site",
        "mark",
        "mark_sent",
        "next_slot",
        "resend_after",
        "resend_at",
        "resent",
        "round_trips",
        "seq",
        "seq_sent",
    )

    def __init__(self, next_slot: Slot, acked_at: Micros, *, is_site: bool = False) -> None:
        self.is_site = is_site
        self.heartbeat_at: Micros = 0  # of the last periodic heartbeat to a site
        self.accepts = True
        self.confirms = True
        self.acked_at = acked_at
        self.mark: Slot = 0
        self.seq = 0
        self.resend_after: Micros = 0
        self.round_trips = RoundTrips()
        self.reset(next_slot)

    def reset(self, next_slot: Slot) -> None:
        """Reset for a new connection: nothing is in flight, and nothing has been sent."""
        self.next_slot = next_slot
        self.in_flight: list[tuple[Slot, int]] = []
        self.in_flight_bytes = 0
        self.mark_sent: Slot = 0
        self.seq_sent = 0
        self.resend_at: Micros = 0
        self.resend_after = 0
        self.resent = False  # since the last response

    def answered(self, message: Accepted | HeartbeatAck, now: Micros) -> None:
        """Record a response: the peer is alive, and reports its chosen mark and confirm round."""
        self.acked_at = now
        self.mark = max(self.mark, message.mark)
        self.seq = max(self.seq, message.seq)

    def sent(self, slot: Slot, size: int) -> None:
        """Record that an Accept is in flight."""
        self.in_flight.append((slot, size))
        self.in_flight_bytes += size

    def accepted(self, slot: Slot) -> None:
        """Record that the peer accepted this slot. Earlier ones may be missing: an abstaining peer does not respond."""
        if self.in_flight and self.in_flight[0][0] == slot:
            self.in_flight_bytes -= self.in_flight.pop(0)[1]
            return
        for position, (sent, size) in enumerate(self.in_flight):
            if sent == slot:
                del self.in_flight[position]
                self.in_flight_bytes -= size
                return

    def restart_resend_timer(self, now: Micros, shortest: Micros) -> None:
        """Restart the resend timer after an acceptance, allowing at least as long as that acceptance took.

        On a slow link, a resent Accept delays the next one, which would then be resent as well.
        """
        took = now - (self.resend_at - self.resend_after)
        if not self.resent and 4 * took < self.resend_after:
            self.resend_after //= 2
        self.resend_after = max(self.resend_after, shortest)
        self.resend_at = now + self.resend_after
        self.resent = False

    def done(self, mark: Slot, leaders_mark: Slot) -> None:
        """Forget the Accepts of slots that both the peer and its leader know to be chosen.

        The peer may have learned a later slot from another replica. The leader still needs its acceptance of that slot.
        """
        upto = min(mark, leaders_mark)
        while self.in_flight and self.in_flight[0][0] <= upto:
            self.in_flight_bytes -= self.in_flight.pop(0)[1]


class LeaderState:
    """The state of phase 2 for one ballot: the leader's open proposals, and what it has sent to each peer.

    The object exists for as long as this replica leads with the ballot. Only `Paxos` decides when that ends. Methods
    that send take the chosen mark and the time as arguments, and append their messages to `out`.

    Invariant: `open` holds exactly the slots from the chosen mark + 1 to `next_slot` - 1, in order.
    Invariant: while `changing` is set, the last open slot is a membership change, and nothing more is proposed.
    Invariant: `progress` has an entry for each connected peer.
    """

    __slots__ = (
        "_accept",
        "_me",
        "_options",
        "able_at",
        "ballot",
        "changing",
        "confirmations",
        "connected_at",
        "early_reads",
        "handing_over_until",
        "heartbeat_at",
        "mark_sent",
        "next_slot",
        "open",
        "opening_slot",
        "progress",
        "slots_max",
        "successors",
        "transfer_target",
        "voters",
    )

    def __init__(
        self,
        me: ReplicaId,
        ballot: Ballot,
        voters: tuple[ReplicaId, ...],
        next_slot: Slot,
        options: PaxosOptions,
        now: Micros,
    ) -> None:
        self._me = me
        self._options = options
        self.ballot = ballot
        self.voters = voters
        self.next_slot = next_slot
        self.open: dict[Slot, Proposal] = {}
        self.opening_slot: Slot = 0
        self.changing = False
        self.confirmations = Confirmations()
        self.early_reads: dict[ReplicaId, ReadAsk] = {}
        """Read requests that arrived before the opening slot was applied."""
        self.progress: dict[ReplicaId, PeerProgress] = {}
        self.connected_at = now
        self.able_at = now
        self.heartbeat_at: Micros = now
        self.handing_over_until: Micros | None = None
        self.transfer_target: ReplicaId = 0
        """The only voter that may take over in a leadership transfer; 0 allows any voter."""
        self.successors: dict[ReplicaId, Micros] = {}
        """The voters that were asked to take over, and when each was asked last."""
        self.mark_sent: Slot = 0
        self.slots_max = options.in_flight_slots_max
        self._accept: Accept | None = None

    @property
    def handing_over(self) -> bool:
        """Whether this leader has stopped proposing and is waiting for another voter to take over."""
        return self.handing_over_until is not None

    # -- proposals -----------------------------------------------------------------------------------------

    def add(self, value: bytes) -> Entry:
        """Propose a value for the next slot."""
        invariant(not self.changing, "nothing is proposed behind a change of the members that is not chosen")
        self.changing = is_change(value)
        entry = new_entry(self.next_slot, self.ballot, value)
        self.next_slot += 1
        self.open[entry.slot] = Proposal(entry)
        return entry

    def accepted(self, voter: ReplicaId, slot: Slot, mark: Slot) -> Slot:
        """Count a voter's durable acceptance of a slot at this ballot, and return the new chosen mark.

        Each slot is chosen once and in order, even if acceptances are duplicated or late.
        """
        proposal = self.open.get(slot)
        if proposal is None:
            return mark
        proposal.accepted[voter] = None
        if slot != mark + 1:
            proposal = self.open.get(mark + 1)
        while proposal is not None and is_quorum(proposal.accepted, self.voters):
            mark += 1
            del self.open[mark]
            proposal = self.open.get(mark + 1)
        return mark

    def settle(self, mark: Slot) -> None:
        """Close the slots up to `mark`: they were learned as chosen from a peer."""
        while self.open:
            first = next(iter(self.open))
            if first > mark:
                break
            del self.open[first]

    # -- sending -------------------------------------------------------------------------------------------

    def add_peer(self, peer: ReplicaId, mark: Slot, acked_at: Micros, *, is_site: bool = False) -> None:
        """Start tracking a peer that has connected."""
        self.progress[peer] = PeerProgress(mark + 1, acked_at, is_site=is_site)

    def forget(self, peer: ReplicaId) -> None:
        """Drop the state of a disconnected peer, including its messages in flight."""
        self.progress.pop(peer, None)
        self.confirmations.forget(peer)
        self.early_reads.pop(peer, None)

    def send_accepts(self, peer: ReplicaId, mark: Slot, now: Micros, out: PaxosReady) -> None:
        """Send a peer the proposals that fit into its send window. All peers share one message object."""
        progress = self.progress[peer]
        while True:
            entry = self._next_accept(peer, progress, mark)
            if entry is None:
                return
            seq = progress.seq_sent = self.confirmations.stamp()
            progress.mark_sent = mark
            if len(progress.in_flight) == 1:
                progress.resend_after = progress.resend_after or 2 * self._options.heartbeat
                progress.resend_at = now + progress.resend_after
            accept = self._accept
            if accept is None or accept.slot != entry.slot or accept.seq != seq or accept.mark != mark:
                accept = self._accept = Accept(self.ballot, entry.slot, mark, seq, entry.value)
            out.messages.append((peer, accept))

    def _next_accept(self, peer: ReplicaId, progress: PeerProgress, mark: Slot) -> Entry | None:
        """The next proposal for a peer, in slot order; None if there is none, or if its window is full.

        Slots that are chosen already are left out: the peer fetches them.
        """
        progress.next_slot = max(progress.next_slot, mark + 1)
        while progress.next_slot < self.next_slot:
            if progress.in_flight and progress.in_flight_bytes >= self._options.send_window_bytes:
                return None
            if progress.is_site and progress.in_flight_bytes >= SITE_WINDOW_BYTES:
                return None
            proposal = self.open[progress.next_slot]
            progress.next_slot += 1
            if peer not in proposal.accepted:
                progress.sent(proposal.entry.slot, len(proposal.entry.value))
                return proposal.entry
        return None

    def _has_unaccepted(self, peer: ReplicaId, progress: PeerProgress) -> bool:
        """Whether the peer has not accepted something that was sent to it."""
        return bool(progress.in_flight) and any(peer not in proposal.accepted for proposal in self.open.values())

    def resend(self, mark: Slot, now: Micros, out: PaxosReady) -> None:
        """Resend to each peer whose response is overdue, starting at the first open slot that it has not accepted."""
        options = self._options
        longest = max(2 * RESEND_BACKOFF_MAX * options.heartbeat, RESEND_TIMEOUTS_MIN * options.election_timeout)
        for peer, progress in self.progress.items():
            if not progress.in_flight or now < progress.resend_at:
                continue
            if progress.is_site:  # more data would only wait behind what it has not read
                progress.resend_at = now + longest
                continue
            has_unaccepted = self._has_unaccepted(peer, progress)
            progress.in_flight.clear()
            progress.in_flight_bytes = 0
            progress.resend_after = min(2 * progress.resend_after, longest)
            progress.resent = True
            if has_unaccepted:
                progress.next_slot = mark + 1
                self.send_accepts(peer, mark, now, out)

    def send_mark(self, mark: Slot, out: PaxosReady) -> None:
        """Send the chosen mark to the peers that have not already received it in an Accept or a heartbeat."""
        if mark == self.mark_sent:
            return  # a peer that connected since then got the mark with its first heartbeat
        self.mark_sent = mark
        chosen: Chosen | None = None
        for peer, progress in self.progress.items():
            if progress.mark_sent < mark:
                progress.mark_sent = mark
                chosen = chosen or Chosen(self.ballot, mark)
                out.messages.append((peer, chosen))

    def take_due_peers(self, now: Micros) -> list[ReplicaId]:
        """Return the peers that get this periodic heartbeat.

        A site that lacks the opening slot may not know yet that it is a site, and expects every heartbeat.
        """
        due = []
        for peer, progress in self.progress.items():
            if progress.is_site and 0 < self.opening_slot <= progress.mark:
                if now - progress.heartbeat_at < SITE_HEARTBEAT:
                    continue
                progress.heartbeat_at = now
            due.append(peer)
        return due

    def send_heartbeat(
        self, peer: ReplicaId, mark: Slot, now: Micros, out: PaxosReady, *, able: bool, read_only: bool
    ) -> None:
        """Send a heartbeat: whether a quorum is `able` to accept, and whether the cell is `read_only`."""
        progress = self.progress[peer]
        progress.round_trips.sent(now, progress.in_flight_bytes)
        seq = progress.seq_sent = self.confirmations.stamp()
        progress.mark_sent = mark
        out.messages.append((peer, Heartbeat(self.ballot, mark, seq, able, read_only)))

    def hand_over(self, voters: tuple[ReplicaId, ...], now: Micros, out: PaxosReady) -> None:
        """Ask the most up-to-date voter to start an election. If it does not, ask each of the others in turn."""
        if self.successors and now - max(self.successors.values()) < 2 * self._options.probe_timeout:
            return
        if self.transfer_target:
            voters = (self.transfer_target,)
        # A stalled voter would start its election when it resumes, and depose whichever replica leads by then.
        able = self.able(now)
        candidates = [
            (peer not in self.successors, -self.successors.get(peer, 0), progress.mark, peer)
            for peer, progress in self.progress.items()
            if peer in voters and peer in able
        ]
        if candidates:
            successor = max(candidates)[3]
            self.successors[successor] = now
            out.messages.append((successor, TakeOver(self.ballot)))

    # -- what the responses show ---------------------------------------------------------------------------

    def heartbeat_answered(self, peer: ReplicaId, now: Micros) -> None:
        """Record the response to a heartbeat, and adapt the number of slots in flight to the round-trip time."""
        if self.progress[peer].round_trips.answered(now):
            trips = [progress.round_trips.shortest for voter, progress in self.progress.items() if voter in self.voters]
            options = self._options
            self.slots_max = slots_for(
                trips, len(self.voters) // 2, near=options.in_flight_slots_max, far=options.in_flight_slots_far
            )

    def outpaced(self) -> bool:
        """Whether every proposal is chosen, but a voter that normally keeps up has not acknowledged the last one.

        A voter with more than one outstanding Accept is slow, stalled or down, and is not worth waiting for.
        """
        if self.open:
            return False
        for peer, progress in self.progress.items():
            if progress.accepts and len(progress.in_flight) == 1 and peer in self.voters:
                return True
        return False

    def able(self, now: Micros, *, with_me: bool = True) -> list[ReplicaId]:
        """The members that can accept: peers that have said so within the election timeout, and this leader.

        Learners and observers are among them.
        """
        able = [self._me] if with_me else []
        for peer, progress in self.progress.items():
            if progress.accepts and now - progress.acked_at <= self._options.election_timeout:
                able.append(peer)
        return able

    def quorum_able(self, now: Micros, *, with_me: bool = True) -> bool:
        """Whether the members that can accept are a quorum, with this leader or without it."""
        return is_quorum(self.able(now, with_me=with_me), self.voters)

    def quorum_heard(self, now: Micros) -> bool:
        """Whether a quorum that can confirm reads, this leader included, responded within the election timeout."""
        heard = [self._me]
        for peer, progress in self.progress.items():
            confirms = progress.accepts or progress.confirms
            if confirms and now - progress.acked_at <= self._options.election_timeout:
                heard.append(peer)
        return is_quorum(heard, self.voters)

    def confirmed_seq(self) -> int:
        """Return the latest confirm round that a quorum, this leader included, has acknowledged."""
        reached = {peer: progress.seq for peer, progress in self.progress.items()}
        reached[self._me] = self.confirmations.seq
        return quorum_mark(reached, self.voters)

    def check(self, mark: Slot) -> None:
        """Assert the invariants."""
        invariant(len(self.open) == self.next_slot - mark - 1, "every proposed slot past the mark is open")
        invariant(not self.open or mark + 1 in self.open, "the first open slot follows the mark")
        self.confirmations.check()
