"""The proposer: phase 1 as a `Candidacy`, phase 2 as a `LeaderState`.

Phase 1 runs once per ballot for all open slots; a reign then proposes slot after slot without it.
Ref: Lamport 2001 s3 (a leader executes phase 1 for infinitely many instances at once).
"""

from __future__ import annotations

from typing import Final

from synod.base import Ballot, Entry, Micros, ReplicaId, Slot, invariant, is_change

from ._acceptor import new_entry
from ._host import PaxosReady
from ._messages import Accept, Accepted, Chosen, Heartbeat, HeartbeatAck, ReadAsk, TakeOver
from ._options import PaxosOptions
from ._pipelining import RoundTrips, slots_for
from ._quorum import is_quorum, quorum_mark
from ._read_index import Confirmations

RESEND_BACKOFF_MAX: Final = 8
"""Maximum backoff of an Accept that is not answered, as a multiple of the first wait of 2 heartbeats; each wait is twice
the last. A connection loses nothing while it is open, so most often the peer's disk is slow, or the link to it narrow."""

RESEND_TIMEOUTS_MIN: Final = 2
"""Minimum of that maximum, in election timeouts. A narrow link may need one for an Accept."""


class Proposal:
    """A slot that is proposed and not known chosen yet."""

    __slots__ = ("accepted", "entry")

    def __init__(self, entry: Entry) -> None:
        self.entry = entry
        self.accepted: dict[ReplicaId, None] = {}


class PeerProgress:
    """What a leader knows of one peer, and which Accepts are on their way to it.

    Invariant: `in_flight_bytes` is the sum over `in_flight`, which is (slot, bytes) in the order sent.
    """

    __slots__ = (
        "accepts",
        "acked_at",
        "confirms",
        "in_flight",
        "in_flight_bytes",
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

    def __init__(self, next_slot: Slot, acked_at: Micros) -> None:
        self.accepts = True
        self.confirms = True
        self.acked_at = acked_at
        self.mark: Slot = 0
        self.seq = 0
        self.resend_after: Micros = 0
        self.round_trips = RoundTrips()
        self.reset(next_slot)

    def reset(self, next_slot: Slot) -> None:
        """A new connection: nothing is on its way, and the peer has been told nothing."""
        self.next_slot = next_slot
        self.in_flight: list[tuple[Slot, int]] = []
        self.in_flight_bytes = 0
        self.mark_sent: Slot = 0
        self.seq_sent = 0
        self.resend_at: Micros = 0
        self.resend_after = 0
        self.resent = False  # since the last answer

    def answered(self, message: Accepted | HeartbeatAck, now: Micros) -> None:
        """The peer has answered: it is connected, and knows what it says to be chosen."""
        self.acked_at = now
        self.mark = max(self.mark, message.mark)
        self.seq = max(self.seq, message.seq)

    def sent(self, slot: Slot, size: int) -> None:
        """An Accept is on its way."""
        self.in_flight.append((slot, size))
        self.in_flight_bytes += size

    def accepted(self, slot: Slot) -> None:
        """The peer holds this slot, and perhaps none before it: a peer that abstains does not answer."""
        if self.in_flight and self.in_flight[0][0] == slot:
            self.in_flight_bytes -= self.in_flight.pop(0)[1]
            return
        for position, (sent, size) in enumerate(self.in_flight):
            if sent == slot:
                del self.in_flight[position]
                self.in_flight_bytes -= size
                return

    def restart_resend_timer(self, now: Micros, shortest: Micros) -> None:
        """The peer has accepted a slot: wait again for the next one, but no less than this one took.

        On a narrow link an Accept that is sent again delays the next one, which would then be sent again as well.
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
    """Phase 2 of one ballot: what this leader has proposed, and what it has sent to each peer.

    It lasts as long as this replica leads with the ballot. `Paxos` decides when that is over; nothing here ends it.
    Methods that send take the chosen mark and the time, and write into `out`.

    Invariant: `open` holds exactly the slots from the chosen mark + 1 to `next_slot` - 1, in order.
    Invariant: while it is `changing`, the last open slot is a change of the members, and nothing more is proposed.
    Invariant: `progress` has the connected peers.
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
        """Asks that came before the opening slot was applied."""
        self.progress: dict[ReplicaId, PeerProgress] = {}
        self.connected_at = now
        self.able_at = now
        self.heartbeat_at: Micros = now
        self.handing_over_until: Micros | None = None
        self.transfer_target: ReplicaId = 0
        """The only voter that may take over; 0 is any."""
        self.successors: dict[ReplicaId, Micros] = {}
        """The voters that were asked to take over, and when each was asked last."""
        self.mark_sent: Slot = 0
        self.slots_max = options.in_flight_slots_max
        self._accept: Accept | None = None

    @property
    def handing_over(self) -> bool:
        """Whether this leader proposes no more, and waits for another to take over."""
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
        """Count a voter that holds a slot at this ballot, durably; returns the new chosen mark.

        Each slot is chosen once and in order, even if acceptances arrive twice or late.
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

    def add_peer(self, peer: ReplicaId, mark: Slot, acked_at: Micros) -> None:
        """Begin to send to a peer that has connected."""
        self.progress[peer] = PeerProgress(mark + 1, acked_at)

    def forget(self, peer: ReplicaId) -> None:
        """Forget a peer whose connection is gone, and the messages that were on their way."""
        self.progress.pop(peer, None)
        self.confirmations.forget(peer)
        self.early_reads.pop(peer, None)

    def send_accepts(self, peer: ReplicaId, mark: Slot, now: Micros, out: PaxosReady) -> None:
        """Send a peer the proposals that its window has room for. One message object serves all peers."""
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
        """Where a peer has not answered in time, go back to the first open slot that it has not accepted."""
        options = self._options
        longest = max(2 * RESEND_BACKOFF_MAX * options.heartbeat, RESEND_TIMEOUTS_MIN * options.election_timeout)
        for peer, progress in self.progress.items():
            if not progress.in_flight or now < progress.resend_at:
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
        """Tell the mark at once to the peers that no Accept of this turn has told."""
        if mark == self.mark_sent:
            return  # a peer that was met since then was told by its first heartbeat
        self.mark_sent = mark
        chosen: Chosen | None = None
        for peer, progress in self.progress.items():
            if progress.mark_sent < mark:
                progress.mark_sent = mark
                chosen = chosen or Chosen(self.ballot, mark)
                out.messages.append((peer, chosen))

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
        """Have the most caught-up of the present voters elect itself; each of the others in turn if it does not."""
        if self.successors and now - max(self.successors.values()) < 2 * self._options.probe_timeout:
            return
        if self.transfer_target:
            voters = (self.transfer_target,)
        # A voter that hangs would stand for election when it wakes, and depose the leader of that time.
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

    # -- what the answers say ------------------------------------------------------------------------------

    def heartbeat_answered(self, peer: ReplicaId, now: Micros) -> None:
        """Note the answer to a heartbeat, and find how many slots to keep in flight at this distance."""
        if self.progress[peer].round_trips.answered(now):
            trips = [progress.round_trips.shortest for voter, progress in self.progress.items() if voter in self.voters]
            options = self._options
            self.slots_max = slots_for(
                trips, len(self.voters) // 2, near=options.in_flight_slots_max, far=options.in_flight_slots_far
            )

    def outpaced(self) -> bool:
        """Whether every proposal is chosen, and a voter that keeps up has yet to answer for the last one.

        A voter that owes more answers than one is slow, or hangs, or is gone: do not wait for it.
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
        """Whether a quorum, this leader included, has answered within the election timeout and may confirm reads."""
        heard = [self._me]
        for peer, progress in self.progress.items():
            confirms = progress.accepts or progress.confirms
            if confirms and now - progress.acked_at <= self._options.election_timeout:
                heard.append(peer)
        return is_quorum(heard, self.voters)

    def confirmed_seq(self) -> int:
        """The latest confirm round that a quorum, this leader included, has answered."""
        reached = {peer: progress.seq for peer, progress in self.progress.items()}
        reached[self._me] = self.confirmations.seq
        return quorum_mark(reached, self.voters)

    def check(self, mark: Slot) -> None:
        """Assert the invariants."""
        invariant(len(self.open) == self.next_slot - mark - 1, "every proposed slot past the mark is open")
        invariant(not self.open or mark + 1 in self.open, "the first open slot follows the mark")
        self.confirmations.check()
