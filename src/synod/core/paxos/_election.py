"""Failure detection and pre-vote: decides when a replica may start phase 1.

Paxos is safe with any number of competing proposers, but each new ballot interrupts the current leader. So before a
replica starts a ballot, it sends a round of *probes*, and a quorum, itself included, must agree that the leader is
gone. If the leader is connected to a quorum, every other quorum includes a replica that still hears from the leader and
disagrees. A replica that restarts or is partitioned therefore cannot disrupt a working leader.

A leader that has lost its quorum reports this in its heartbeats. Such heartbeats no longer *vouch* for the leader, so a
replica that is connected to a quorum can take over even if it still receives them.

A replica that does not lead is in one of three states:

    following   It hears from a leader. Messages that the leader sends while it has a quorum vouch for it until
                `vouched_at` + election_timeout.
    holding     A candidate has just started a ballot. The replica waits for it until `hold_until`.
    searching   There is no known leader. The replica probes at `suspect_at`.

Responses to probes accumulate for an election timeout, because a distant response arrives after the next probe. A candidate
keeps waiting while parts of its peers' promises arrive, however distant the peers are, and the peers wait for the
candidate.

Ref: Ongaro 2014 s9.6 (pre-vote); Ng, Haridi & Carbone 2023 (Omni-Paxos: quorum-connected leaders make progress under
partial partitions).
"""

from typing import Final

from synod.base import Ballot, Micros, ReplicaId, Rng, invariant

from ._messages import ProbeAnswer
from ._options import PaxosOptions
from ._quorum import Verdict, verdict

CLOSED_CONNECTION_SPREAD: Final = 8
"""All peers notice simultaneously that a leader's connections closed. Each waits up to heartbeat / 8 before probing, so
that two rarely start ballots at the same moment. A killed leader is still replaced well within 200 ms."""

CONNECT_SPREAD: Final = 4
"""After startup, a replica probes within heartbeat / 4 of its first peer connecting. Most peers are connected by then."""


class Election:
    """One replica's view of the leader, and its current round of probes.

    Invariant: no round of probes is open while the replica follows a leader that has a quorum.
    Invariant: `highest_seen` is at least every ballot seen here. This replica's next ballot is higher.
    """

    __slots__ = (
        "_first_round",
        "_me",
        "_no",
        "_options",
        "_probing_since",
        "_rng",
        "_timeout",
        "_yes",
        "heard_at",
        "highest_seen",
        "hold_for",
        "hold_until",
        "leader",
        "leader_connected",
        "leader_read_only",
        "patience",
        "probing",
        "round",
        "suspect_at",
        "vouched_at",
    )

    def __init__(self, me: ReplicaId, options: PaxosOptions, promised: Ballot, rng: Rng, now: Micros) -> None:
        self._me = me
        self._options = options
        self._rng = rng
        self.leader: ReplicaId | None = None
        self.leader_connected = False
        self.leader_read_only = False
        self.vouched_at = now
        self.heard_at = now
        self.patience: Micros = 0
        """How much longer than the election timeout the leader may be silent."""
        self._timeout: Micros = 0
        self.hold_for: ReplicaId | None = None
        self.hold_until: Micros = now
        self.suspect_at = now
        self.highest_seen = promised
        # Start at a random number, so that a response to a probe from before a restart matches no round.
        self.round = rng.getrandbits(48)
        self.probing = False
        self._probing_since = now
        self._first_round = self.round  # responses to earlier rounds do not count
        self._yes: dict[ReplicaId, None] = {}
        self._no: dict[ReplicaId, None] = {}

    def _random(self, below: Micros) -> Micros:
        return self._rng.randrange(0, max(1, below))

    # -- the view of the leader ----------------------------------------------------------------------------

    def follow(self, leader: ReplicaId, quorum_connected: bool | None, now: Micros) -> bool:
        """Record a message from the leader, and return whether the leader has changed.

        `quorum_connected` is the flag in the message, or None if that kind of message has no such flag.
        """
        new = self.leader != leader
        if new:
            self.leader = leader
            self.leader_connected = False
            self.leader_read_only = False
            self._randomize_timeout()
        if quorum_connected is not None:
            self.leader_connected = quorum_connected
        self.heard_at = now
        if self.leader_connected:
            self.vouched_at = now
            self.suspect_at = now + self._timeout + self.patience
            self.probing = False
        return new

    def _randomize_timeout(self) -> None:
        timeout = self._options.election_timeout
        self._timeout = timeout + self._random(timeout // 2)

    def hold(self, candidate: ReplicaId, now: Micros, timeouts: int = 1) -> None:
        """Wait for `candidate`, which has started a ballot. There is no leader until it succeeds or times out."""
        self.leader = None
        self.vouched_at = now
        self.probing = False
        self.hold_for = candidate
        self.hold_until = now + timeouts * self._options.election_timeout
        self.suspect_at = self.hold_until + self._random(self._options.election_timeout // 2)

    def forget_leader(self, now: Micros, within: Micros) -> None:
        """Stop following the leader, and schedule a probe at a random time within `within`."""
        self.leader = None
        self.probing = False
        self.hold_for = None
        self.hold_until = now
        self.suspect_at = now + self._random(within)

    def probe_soon(self, now: Micros, within: Micros) -> None:
        """Schedule a probe within `within`, unless an earlier one is scheduled, a leader is known, or a hold applies."""
        if self.leader is None and now >= self.hold_until:
            self.suspect_at = min(self.suspect_at, now + self._random(within))

    def wait(self, now: Micros) -> None:
        """Probe again after about one probe timeout."""
        probe = self._options.probe_timeout
        self.suspect_at = now + probe // 2 + self._random(probe)

    def leader_gone(self, now: Micros) -> bool:
        """Whether this replica, which does not lead, agrees that no leader can choose anything."""
        if self.leader is None:
            return now >= self.hold_until
        return now - self.vouched_at >= self._options.election_timeout

    # -- probes --------------------------------------------------------------------------------------------

    def begin_round(self, now: Micros) -> int:
        """Start a round of probes with this replica's own vote, and return the number of the round.

        With high latency, responses arrive after the next round has started. So all responses within one election
        timeout are counted together.
        """
        self.round += 1
        if not self.probing or now - self._probing_since >= self._options.election_timeout:
            self._probing_since = now
            self._first_round = self.round
            self._yes = {self._me: None}
            self._no = {}
        self.probing = True
        self.wait(now)
        return self.round

    def answered(self, peer: ReplicaId, answer: ProbeAnswer, voters: tuple[ReplicaId, ...]) -> Verdict:
        """Count the response to a recent probe. Only the latest response of each peer counts."""
        if not self.probing or not self._first_round <= answer.round <= self.round:
            return "pending"
        self._yes.pop(peer, None)
        self._no.pop(peer, None)
        (self._yes if answer.gone else self._no)[peer] = None
        return self.counted(voters)

    def counted(self, voters: tuple[ReplicaId, ...]) -> Verdict:
        """Return the outcome of the round so far, and end the round if it is decided."""
        outcome = verdict(self._yes, self._no, voters)
        if outcome != "pending":
            self.probing = False
        return outcome

    def back_off(self, now: Micros) -> None:
        """Delay the next probe. No quorum agreed, so some voter still hears from a leader."""
        timeout = self._options.election_timeout
        self.suspect_at = now + timeout // 2 + self._random(timeout // 2)

    def next_ballot(self) -> Ballot:
        """A ballot above every one that was seen."""
        return Ballot(self.highest_seen.round + 1, self._me)

    def check(self) -> None:
        """Assert the invariants."""
        vouched = self.leader is not None and self.leader_connected
        invariant(not vouched or not self.probing, "a replica that hears a leader with a quorum does not probe")
