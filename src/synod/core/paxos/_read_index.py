"""Linearizable reads by read index: finds the slot that a replica must apply before it serves a read.

A read must see every write that completed before the read arrived. Reads are not written to the log, and no clock is
trusted. Instead:

1. After reads have arrived, the replica sends the leader a read index request (ReadAsk).
2. The leader confirms that it still leads: a quorum must show, after the request, that it has promised no higher
   ballot.
3. The leader responds with its chosen mark (ReadGrant). The replica serves the reads once it has applied that slot.

Step 2 is sufficient. If a higher ballot had chosen anything before the request, a quorum would have promised that
ballot. The two quorums share a voter, and that voter would not have confirmed.

Only evidence that is newer than the reads counts. There are two kinds:

- The request itself carries the ballot that its sender had promised after the reads arrived. In a cell of three, the
  sender and the leader are a quorum, so a read on a follower costs one round trip and no disk access.
- A response to a message that the leader sent after the request arrived. Every Heartbeat and Accept carries the number
  of a *confirm round*, which the response echoes. A request joins the next round for which nothing has been sent yet.

A replica's response is not evidence if the replica may have forgotten a promise, has unreadable slots, or is not a
voter. A replica with a full disk still remembers its promises, so its response counts.

On a local network, a replica has one request in flight, so that reads accumulate. Over distance it sends more, or a
read would first wait for another client's round trip. Late responses are harmless: a confirm round counts only for its
own ballot, and the id of a request contains a nonce of its process.
"""

from collections import deque
from typing import Final

from synod.base import Micros, ReplicaId, Slot, invariant

ROUNDS_MAX: Final = 8
"""Maximum number of confirm rounds in flight. Further requests share the next round. With a single round, a request
could wait for two long round trips. Without a limit, a flood of requests would cause a flood of heartbeats."""

READ_REQUESTS_MAX: Final = 65_536
"""Maximum number of open requests of one replica. The host has about ten at a time; exceeding this is a bug in the
host."""


class ReadIndexRequests:
    """This replica's open read index requests.

    The response to a request also covers all earlier requests, so only the latest one is sent.

    Args:
        nonce: 31 random bits that form the upper part of every id, so that a response meant for this replica before a
            restart matches no request.
    """

    __slots__ = ("_last", "_nonce", "_open", "sent", "sent_at")

    def __init__(self, nonce: int) -> None:
        self._nonce = nonce
        self._last = nonce << 32
        self._open: deque[int] = deque()
        self.sent = 0
        self.sent_at: Micros = 0

    def open(self) -> int:
        """Open a request, and return its id."""
        invariant(len(self._open) < READ_REQUESTS_MAX, "a host lets its reads share an ask")
        self._last += 1
        self._open.append(self._last)
        return self._last

    @property
    def latest(self) -> int:
        """The id of the latest open request, or 0."""
        return self._open[-1] if self._open else 0

    def unsent(self) -> bool:
        """Whether an open request has not been sent to the current leader."""
        return bool(self._open) and self._open[-1] > self.sent

    def send(self, now: Micros) -> int:
        """Record that the latest request is being sent, and return its id."""
        self.sent = self._open[-1]
        self.sent_at = now
        return self.sent

    def resend_all(self) -> None:
        """Mark the open requests as unsent, because the leader has changed, is gone, or does not respond."""
        self.sent = 0

    def granted(self, upto: int) -> list[int]:
        """Close and return the open requests that the response to request `upto` covers."""
        out: list[int] = []
        if upto >> 32 == self._nonce:
            while self._open and self._open[0] <= upto:
                out.append(self._open.popleft())
        return out


class _Round:
    """The requests that wait for one confirm round: the latest request of each replica."""

    __slots__ = ("mark", "requests", "seq")

    def __init__(self, seq: int, mark: Slot) -> None:
        self.seq = seq
        self.mark = mark
        self.requests: dict[ReplicaId, int] = {}


class Confirmations:
    """A leader's confirm rounds.

    Invariant: the rounds are in increasing order, and `seq` is the last one if there are any.
    Invariant: a request is in a round for which nothing had been sent when the request arrived.
    """

    __slots__ = ("_late", "_rounds", "_stamped", "seq")

    def __init__(self) -> None:
        self.seq = 1
        self._stamped = True
        self._rounds: list[_Round] = []
        self._late: dict[ReplicaId, int] = {}

    def stamp(self) -> int:
        """Return the round number for an outgoing message. Call this for every message that is sent."""
        self._stamped = True
        return self.seq

    def join(self, peer: ReplicaId, request_id: int, mark: Slot) -> None:
        """Add a request to the next round. `mark` is the chosen mark at the time the request arrived."""
        if self._stamped:
            if len(self._rounds) >= ROUNDS_MAX:
                self._late[peer] = request_id
                return
            self.seq += 1
            self._stamped = False
            self._rounds.append(_Round(self.seq, mark))
        last = self._rounds[-1]
        last.mark = mark
        last.requests[peer] = request_id

    @property
    def waiting(self) -> bool:
        """Whether any request is waiting for a round. If so, the latest round is `seq`."""
        return bool(self._rounds)

    def confirmed(self, seq: int, mark: Slot) -> list[tuple[ReplicaId, int, Slot]]:
        """End the confirmed rounds up to `seq`, and return (replica, request id, mark) for each of their requests."""
        out: list[tuple[ReplicaId, int, Slot]] = []
        while self._rounds and self._rounds[0].seq <= seq:
            done = self._rounds.pop(0)
            for peer, request_id in done.requests.items():
                out.append((peer, request_id, done.mark))
        if self._late and len(self._rounds) < ROUNDS_MAX:
            late, self._late = self._late, {}
            for peer, request_id in late.items():
                self.join(peer, request_id, mark)
        return out

    def forget(self, peer: ReplicaId) -> None:
        """Drop the requests of a disconnected peer, which will send them again."""
        self._late.pop(peer, None)
        for waiting in self._rounds:
            waiting.requests.pop(peer, None)

    def check(self) -> None:
        """Assert the invariants."""
        invariant(len(self._rounds) <= ROUNDS_MAX, "few confirm rounds are under way")
        invariant(not self._rounds or self._rounds[-1].seq == self.seq, "the last round is the one being sent")
