"""Sends the leader what this replica's clients need from it.

That is their writes, their session heartbeats, and the read index requests that linearizable reads wait for. If this
replica is the leader, writes and heartbeats go directly to its `Leadership`.
"""

from collections import deque
from collections.abc import Iterable
from typing import Final

from synod.base import BALLOT_ZERO, MILLISECOND, Ballot, Micros, ReplicaId, Slot
from synod.core.paxos import Paxos
from synod.core.tree import Tree

from ._age import StateAge
from ._frontend import READ_ONLY, Frontend
from ._leadership import Leadership
from ._messages import Forward
from ._options import ReplicaOptions
from ._peers import Peers
from ._ready import Ready

FORWARD_BYTES_MAX: Final = 1 << 20
"""Maximum size of the groups in one Forward; a batch is as long."""

FORWARD_WINDOW_BYTES: Final = 2 << 20
"""Maximum size of the clients' writes on their way to the leader. Heartbeats, reads and votes stand behind them: at 100
Mbit/s for 0.2 s."""


RESEND_BACKOFF_MAX: Final = 8
"""Maximum wait before the groups that are not applied are sent again, as a multiple of the first one. Each wait is twice the
last: on a narrow link they may only be on their way, and every copy would delay what follows."""

ASK_EVERY: Final = 5 * MILLISECOND
"""Minimum time between two read index requests while the first is in flight, the same as between two slots of a
high-latency leader. On a local network the response arrives sooner."""

ASKS_MAX: Final = 8
"""Maximum number of read index requests in flight. They are spread over a round trip, so a read waits at most an
eighth of a round trip before its request is sent."""


class Forwarder:
    """Forwards client traffic to the current leader, and resends it when it may have been lost.

    Args:
        outage: after this long without a leader, clients are disconnected. The time does not count as their silence.
        age: is updated with each read index, which bounds the staleness of the state.
    """

    def __init__(
        self,
        frontend: Frontend,
        peers: Peers,
        paxos: Paxos,
        *,
        outage: Micros,
        options: ReplicaOptions,
        age: StateAge,
        now: Micros,
    ) -> None:
        self._frontend = frontend
        self._peers = peers
        self._paxos = paxos
        self._outage = outage
        # A narrow link may need an election timeout for a write, and as long for the slot that comes back with it.
        self._resend_first = max(options.resend_after, 2 * options.paxos.election_timeout)
        self._resend_after = self._resend_first
        self.leader: ReplicaId | None = None
        self.ballot = BALLOT_ZERO
        self._age = age
        # Read index requests in flight: each with its round of reads, and when it was sent by the clock of
        # this process and by the clock of `StateAge`.
        self._read_asks: deque[tuple[int, int, Micros, Micros]] = deque()
        self._ask_took: Micros = 0  # the time of the latest answer to one
        # The slot that must be applied before a round of reads, the round, when it was asked for, and when answered.
        self._awaiting_apply: deque[tuple[Slot, int, Micros, Micros]] = deque()
        self._led_at = now  # when reads could be served last
        self._written_at = now  # when the cell could write last

    @property
    def is_connected(self) -> bool:
        """Whether the leader is a peer that can be sent something."""
        return self.leader is not None and self.leader != self._peers.me and self.leader in self._peers.connected

    def follow(self, leader: ReplicaId | None, ballot: Ballot) -> None:
        """Record the current leader. If the leader or its ballot has changed, send everything again."""
        changed = leader != self.leader or ballot != self.ballot
        self.leader, self.ballot = leader, ballot
        if changed:
            self.send_again()

    def send_again(self) -> None:
        """Whatever was sent to the leader may be lost: send it again."""
        self._resend_after = self._resend_first
        self._frontend.outbox.send_again()
        self._frontend.heartbeats.leader_changed()

    # -- writes ------------------------------------------------------------------------------------------

    def forward(self, leadership: Leadership | None, tree: Tree, promised: Ballot, out: Ready) -> None:
        """Send the leader the groups that it has not been sent yet."""
        outbox = self._frontend.outbox
        if leadership is not None:
            for group in outbox.unsent(FORWARD_WINDOW_BYTES):  # clients of other replicas want their turn
                leadership.batcher.add_group(group, tree.origins)
            return
        leader = self.leader
        if leader is None or not self.is_connected:
            return
        if promised == BALLOT_ZERO:
            return  # peers take a replica that has sent requests and promised nothing for one with a wiped disk
        part: list[bytes] = []
        size = 0
        for group in outbox.unsent(FORWARD_WINDOW_BYTES):
            if part and size + len(group) > FORWARD_BYTES_MAX:
                out.send(leader, Forward(tuple(part)))
                part, size = [], 0
            part.append(group)
            size += len(group)
        if part:
            out.send(leader, Forward(tuple(part)))

    def resend(self, now: Micros) -> None:
        """Send the groups again if none of them was applied for long."""
        outbox = self._frontend.outbox
        stuck = outbox.stuck_since()
        if stuck is not None and now - stuck >= self._resend_after:
            outbox.send_again()
            outbox.restart_timer(now)
            self._resend_after = min(2 * self._resend_after, RESEND_BACKOFF_MAX * self._resend_first)

    # -- reads -------------------------------------------------------------------------------------------

    def request_read_index(self, now: Micros) -> None:
        """Request one read index for all reads since the last request, unless that request was sent too recently."""
        due = self.next_ask_at()
        if due is not None and now >= due:
            self._frontend.reads.reads_gathered = False
            self._read_asks.append(
                (self._paxos.request_read_index(now), self._frontend.reads.reading, now, self._age.ask(now))
            )
            self._frontend.reads.reading += 1

    def next_ask_at(self) -> Micros | None:
        """When the next read index request may be sent. None while `ASKS_MAX` requests are in flight."""
        if not self._read_asks:
            return 0
        if len(self._read_asks) >= ASKS_MAX:
            return None
        return self._read_asks[-1][2] + max(ASK_EVERY, self._ask_took // ASKS_MAX)

    def read_index_received(self, ask: int, slot: Slot, now: Micros) -> None:
        """Record a read index: everything that was chosen before the request is at or below `slot`."""
        if self._read_asks and ask == self._read_asks[0][0]:
            _, round_, left_at, asked_at = self._read_asks.popleft()
            self._awaiting_apply.append((slot, round_, asked_at, now))
            self._ask_took = now - left_at

    def serve_reads(self, applied: Slot) -> None:
        """Serve the rounds of reads whose slot is applied."""
        while self._awaiting_apply and self._awaiting_apply[0][0] <= applied:
            _, round_, asked_at, _ = self._awaiting_apply.popleft()
            self._age.confirm(asked_at)
            self._frontend.reads.confirm(round_)

    def is_behind(self, now: Micros) -> bool:
        """Whether this replica has waited for an outage to apply a slot that the leader named, or for the leader's answer.

        The latter happens if this replica hears its leader and is not heard.
        """
        if self._read_asks and now - self._read_asks[0][2] >= self._outage + 2 * min(self._ask_took, self._outage):
            return True
        return bool(self._awaiting_apply) and now - self._awaiting_apply[0][3] >= self._outage

    # -- heartbeats -----------------------------------------------------------------------------------------

    def send_heartbeats(self, leadership: Leadership | None, tree: Tree, now: Micros, out: Ready) -> None:
        """Start a round of session heartbeats if a leader is reachable. Called only when there is something to report."""
        heartbeats = self._frontend.heartbeats
        heartbeats.note_wait(now)
        if not self._is_heard(leadership):
            return
        heartbeats.retry_refused(now)
        oldest = 0
        if now - heartbeats.answered_at > self._outage:
            oldest = now - self._client_wait_max()
            self._frontend.close_unheard(oldest)
        heartbeat = heartbeats.start(tree.sessions, now, oldest)
        if leadership is not None:
            leadership.take_heartbeat(self._peers.me, heartbeat, tree, now)
        elif self.leader is not None:
            out.send(self.leader, heartbeat)

    def heartbeat_acked(self, round_: int, refused: Iterable[int], tree: Tree, now: Micros) -> None:
        """The leader has answered a round of heartbeats."""
        heartbeats = self._frontend.heartbeats
        # The sessions of an earlier round went along with the latest one. A late refusal would report them once more.
        counts = heartbeats.awaits(round_)
        for session in heartbeats.answered(round_, refused, now):
            self._frontend.pong(session)
        if counts:
            heartbeats.refuse([session for session in refused if session in tree.sessions], now)
        if heartbeats.probes and (self._paxos.behind or tree.slot < self._paxos.chosen_mark):
            self._frontend.leases.close_timed_out(now)

    def next_heartbeat_at(self, leadership: Leadership | None) -> Micros | None:
        """When the next round of heartbeats starts. None while no leader hears it: no clock makes one come."""
        due = self._frontend.heartbeats.next_deadline()
        return due if due is not None and self._is_heard(leadership) else None

    def _is_heard(self, leadership: Leadership | None) -> bool:
        if leadership is not None:
            return leadership.deadlines is not None
        return self.is_connected

    # -- without a leader --------------------------------------------------------------------------------

    def _client_wait_max(self) -> Micros:
        """How long clients wait here for a leader.

        It is an outage, or a third of the shortest session served if that is longer. That is enough for the cell to
        elect, and for the client to reach another replica within its session.
        """
        return max(self._outage, self._frontend.smallest_timeout_ms() * MILLISECOND // 3)

    def is_cut_off(self, can_read: bool, now: Micros) -> bool:
        """Note whether the cell works. True if it has not for an outage: clients may have to be disconnected."""
        if not self._frontend.read_only:
            self._written_at = now
        if can_read:
            self._led_at = now
        # Finding the shortest session timeout costs more than a whole turn, so `close_waiting` does that.
        return now - (self._written_at if can_read else self._led_at) >= self._outage

    def is_isolated(self, now: Micros) -> bool:
        """Whether no leader with a quorum was heard for an outage."""
        return now - self._led_at >= self._outage

    def close_waiting(self, can_read: bool, why: str, now: Micros) -> None:
        """Disconnect clients that have waited for too long: their requests get an unknown outcome, in bounded time.

        If reads can be served, these are the clients that wait for a write; otherwise all.
        """
        limit = self._client_wait_max()
        if now - (self._written_at if can_read else self._led_at) < limit:
            return
        for c in list(self._frontend.connections.values()):
            if c.is_local:
                continue
            if can_read:
                if c.awaits_log and now - c.opened_at >= limit:
                    self._frontend.table.close(c, f"{READ_ONLY}; requests in flight may or may not be applied")
            elif now - max(c.opened_at, self._led_at) >= limit:
                self._frontend.table.close(c, f"this replica {why}; requests in flight may or may not be applied")
