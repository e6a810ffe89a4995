"""When to look for a new leader, and what to tell others who look.

Before a replica raises a ballot, it sends a round of probes: a quorum, the prober included, must agree that the leader
is gone. If the leader is connected to a quorum, every other quorum has a member that hears it and says no. So neither a
replica that comes back nor one that is cut off disturbs the leader.

A leader that has lost its quorum says so in its heartbeats. Then they no longer vouch for it, and a replica that is
connected to a quorum can take over, even if it still hears the old leader.

Ref: Ongaro 2014 s9.6 (a pre-vote); Ng, Haridi & Carbone 2023 (Omni-Paxos: quorum-connected leaders make
progress under partial partitions).

What this replica believes is one of

    follows     a leader is heard. Messages that it sends while it is quorum-connected vouch for it, until
                `vouched_at` + election_timeout
    holds       a candidate has just raised a ballot: wait for it until `hold_until`
    looks       no leader is heard: probe at `suspect_at`
"""

from __future__ import annotations

from typing import Final

from synod.base import Ballot, Micros, ReplicaId, Rng, invariant

from ._messages import ProbeAnswer
from ._options import PaxosOptions
from ._quorum import Verdict, verdict

CLOSED_CONNECTION_SPREAD: Final = 8
"""All peers notice at once that a leader's connections closed. Each waits up to heartbeat / 8 before it probes, so that
two seldom raise ballots at the same moment. A killed leader is still replaced well within 200 ms."""

CONNECT_SPREAD: Final = 4
"""After its start, a replica probes up to heartbeat / 4 after its first peer has connected. By then most are there."""


class Election:
    """What one replica believes of the leader, and its round of probes.

    Invariant: while a leader is heard that has its quorum, no round of probes is open.
    Invariant: `highest_seen` is at least every ballot that was seen here; the next one raised is above it.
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
        self._timeout: Micros = 0
        self.hold_for: ReplicaId | None = None
        self.hold_until: Micros = now
        self.suspect_at = now
        self.highest_seen = promised
        # A random start, so that an answer to a probe of an earlier process fits no round of this one.
        self.round = rng.getrandbits(48)
        self.probing = False
        self._probing_since = now
        self._first_round = self.round  # answers to earlier ones do not count
        self._yes: dict[ReplicaId, None] = {}
        self._no: dict[ReplicaId, None] = {}

    def _random(self, below: Micros) -> Micros:
        return self._rng.randrange(0, max(1, below))

    # -- what is believed ----------------------------------------------------------------------------------

    def follow(self, leader: ReplicaId, quorum_connected: bool | None, now: Micros) -> bool:
        """Note that the leader was heard. Returns whether it is another one than before.

        Args:
            leader: the sender.
            quorum_connected: what the message says; None if it does not say.
            now: the time.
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
            self.suspect_at = now + self._timeout
            self.probing = False
        return new

    def _randomize_timeout(self) -> None:
        timeout = self._options.election_timeout
        self._timeout = timeout + self._random(timeout // 2)

    def hold(self, candidate: ReplicaId, now: Micros, timeouts: int = 1) -> None:
        """Wait for `candidate`, which has raised a ballot: there is no leader until it succeeds or times out."""
        self.leader = None
        self.vouched_at = now
        self.probing = False
        self.hold_for = candidate
        self.hold_until = now + timeouts * self._options.election_timeout
        self.suspect_at = self.hold_until + self._random(self._options.election_timeout // 2)

    def forget_leader(self, now: Micros, within: Micros) -> None:
        """Follow no leader any more, and probe at a random moment within the time given."""
        self.leader = None
        self.probing = False
        self.hold_for = None
        self.hold_until = now
        self.suspect_at = now + self._random(within)

    def probe_soon(self, now: Micros, within: Micros) -> None:
        """Probe within this time, or earlier if that was planned: something has changed."""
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
        """Begin a round of probes, with the vote of this replica; returns its number.

        Over distance, its answers come after the next round has begun. So the answers of an election timeout count together.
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
        """Count an answer, if it is recent; a peer's latest one counts."""
        if not self.probing or not self._first_round <= answer.round <= self.round:
            return "pending"
        self._yes.pop(peer, None)
        self._no.pop(peer, None)
        (self._yes if answer.gone else self._no)[peer] = None
        return self.counted(voters)

    def counted(self, voters: tuple[ReplicaId, ...]) -> Verdict:
        """How the round stands; it ends once that is clear."""
        outcome = verdict(self._yes, self._no, voters)
        if outcome != "pending":
            self.probing = False
        return outcome

    def back_off(self, now: Micros) -> None:
        """Wait longer before the next probe: no quorum agreed, so some voter hears a leader."""
        timeout = self._options.election_timeout
        self.suspect_at = now + timeout // 2 + self._random(timeout // 2)

    def next_ballot(self) -> Ballot:
        """A ballot above every one that was seen."""
        return Ballot(self.highest_seen.round + 1, self._me)

    def check(self) -> None:
        """Assert the invariants."""
        vouched = self.leader is not None and self.leader_connected
        invariant(not vouched or not self.probing, "a replica that hears a leader with a quorum does not probe")
