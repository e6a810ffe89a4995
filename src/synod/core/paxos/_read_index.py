"""Read-index: what must be applied before a read may be served, without trusting any clock.

A replica asks the leader after the reads have arrived. The leader answers with its chosen mark, once a quorum has shown
after the ask that the leader's ballot is still the highest one that it has promised. That is enough: if a later ballot had
chosen anything before the ask, a quorum would have promised it. The two quorums share a voter, which would have said no.

Evidence is only what is later than the ask:

- the ask itself, which carries its sender's promised ballot, read after the reads had arrived: with the leader
  a quorum of three, so that a read at a follower costs one round trip and no disk;
- the answer to a message that the leader sent after the ask came. Every Heartbeat and every Accept carries the
  number of a *confirm round*, the answers give it back; an ask joins the next round of which nothing was sent.

The answer of a replica is no evidence if it may have forgotten a promise, has unreadable slots, or is no voter. A replica
without room to write remembers its promises, so its answer counts.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from synod.base import Micros, ReplicaId, Slot, invariant

ROUNDS_MAX: Final = 8
"""Maximum number of confirm rounds under way. Further asks share the next one. With one round, an ask could wait for two
long round trips; with many, a flood of asks would cause a flood of heartbeats."""

READ_REQUESTS_MAX: Final = 65_536
"""Maximum number of open asks of one replica. The host has some ten at a time; more than this is a bug in the host."""


class ReadIndexRequests:
    """The asks of this replica's own reads.

    An ask that was made later covers the earlier ones, so only the latest travels.

    Args:
        nonce: 31 random bits, the upper part of every number: a grant that was meant for an earlier life of
            this replica covers nothing in this one.
    """

    __slots__ = ("_last", "_nonce", "_open", "sent", "sent_at")

    def __init__(self, nonce: int) -> None:
        self._nonce = nonce
        self._last = nonce << 32
        self._open: deque[int] = deque()
        self.sent = 0
        self.sent_at: Micros = 0

    def open(self) -> int:
        """Open an ask; returns its number."""
        invariant(len(self._open) < READ_REQUESTS_MAX, "a host lets its reads share an ask")
        self._last += 1
        self._open.append(self._last)
        return self._last

    @property
    def latest(self) -> int:
        """The latest open ask, or 0."""
        return self._open[-1] if self._open else 0

    def unsent(self) -> bool:
        """Whether an open ask was not sent to the present leader."""
        return bool(self._open) and self._open[-1] > self.sent

    def send(self, now: Micros) -> int:
        """Note that the latest ask is sent; returns its number."""
        self.sent = self._open[-1]
        self.sent_at = now
        return self.sent

    def resend_all(self) -> None:
        """Send the open asks again: the leader has changed, was lost, or does not answer."""
        self.sent = 0

    def granted(self, upto: int) -> list[int]:
        """The open asks that an answer to the ask `upto` covers."""
        out: list[int] = []
        if upto >> 32 == self._nonce:
            while self._open and self._open[0] <= upto:
                out.append(self._open.popleft())
        return out


class _Round:
    """Asks that wait for the answers to the messages of one round; per asker the latest."""

    __slots__ = ("mark", "requests", "seq")

    def __init__(self, seq: int, mark: Slot) -> None:
        self.seq = seq
        self.mark = mark
        self.requests: dict[ReplicaId, int] = {}


class Confirmations:
    """The confirm rounds of one reign.

    Invariant: rounds rise; `seq` is the last of them while there is any.
    Invariant: an ask is in a round of which nothing had been sent when the ask came.
    """

    __slots__ = ("_late", "_rounds", "_stamped", "seq")

    def __init__(self) -> None:
        self.seq = 1
        self._stamped = True
        self._rounds: list[_Round] = []
        self._late: dict[ReplicaId, int] = {}

    def stamp(self) -> int:
        """The number of the round that a message asks about; call this for every message that is sent."""
        self._stamped = True
        return self.seq

    def join(self, peer: ReplicaId, request_id: int, mark: Slot) -> None:
        """Have an ask, which arrived when `mark` was chosen, wait for the next round."""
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
        """Whether any ask waits for the answers to a round; the latest round is `seq` then."""
        return bool(self._rounds)

    def confirmed(self, seq: int, mark: Slot) -> list[tuple[ReplicaId, int, Slot]]:
        """End the rounds up to `seq`, which a quorum has answered; returns (asker, ask, mark) for each of their asks."""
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
        """Drop the asks of a peer whose connection is gone: it will ask again."""
        self._late.pop(peer, None)
        for waiting in self._rounds:
            waiting.requests.pop(peer, None)

    def check(self) -> None:
        """Assert the invariants."""
        invariant(len(self._rounds) <= ROUNDS_MAX, "few confirm rounds are under way")
        invariant(not self._rounds or self._rounds[-1].seq == self.seq, "the last round is the one being sent")
