"""The ping schedule of a session, the detection of a dead connection, and the session's lease.

The cell measures the session timeout from the moment a ping arrives. The client cannot know that moment, so it measures
its lease from the moment it sent the ping, which is earlier. The lease therefore ends before the session can expire.
`Keepalive.prolong` has the formula.

Apache ZooKeeper's servers respond to pings without contacting their leader, even for some time after being partitioned
from it. With ZooKeeper, only an acknowledged write proves that the session is alive, and the lease is half as long.
"""

from collections import deque
from typing import Final

from synod.base import SECOND, Micros, RemoteProtocolError

LEASE_MARGIN_SHARE: Final = 16
"""The lease is shorter than the session timeout by a margin of 1/16 of it. The margin covers clocks that drift
apart by less than 6 %, and the time that it takes to stop the work that the lease protects."""

PING_SHARE: Final = 6
"""Pings per session timeout, even on a busy connection: only an acknowledged ping renews the lease."""

SLOW_LINE: Final = 100_000
"""The slowest link that is assumed, in bytes per second. A ping is overdue only after the requests before it had the
time to arrive over such a link."""

SILENCE_MIN: Final = 3 * SECOND // 2
"""Minimum time to wait for the response to a ping. A cell answers no pings during an election, so another replica would
not help."""


class Keepalive:
    """The pings and the lease of one session.

    Args:
        timeout: the session timeout.
        now: the time.
    """

    __slots__ = ("before", "due", "heard_at", "holds", "lease_deadline", "pings", "timeout", "vouched")

    def __init__(self, timeout: Micros, now: Micros) -> None:
        self.timeout = timeout
        self.lease_deadline = now
        self.holds = False
        """Whether the lease is in effect: the host was not yet told that it has expired."""
        self.vouched = True
        """Whether the response to a ping proves that the session is alive. False with Apache ZooKeeper."""
        self.pings: deque[Micros] = deque()
        """The send times of the pings that have no response yet."""
        self.due: Micros = 0
        """When the next ping is due."""
        self.before = 0
        """Bytes of the unanswered requests when the last ping was sent."""
        self.heard_at: Micros = 0
        """When something was received on the connection."""

    def connected(self, since: Micros, due: Micros) -> None:
        """Record a completed handshake: renew the lease from `since`, and schedule the next ping for `due`."""
        self.due = due
        self.prolong(since)

    def sent(self, now: Micros, before: int, *, interval_max: Micros | None = None) -> None:
        """Record that a ping was sent, queued behind `before` bytes of requests."""
        self.pings.append(now)
        self.before = before
        interval = self.timeout // PING_SHARE
        self.due = now + (interval if interval_max is None else min(interval, interval_max))

    def answered(self) -> Micros:
        """Record a response to the oldest ping, and return that ping's send time.

        Raises:
            RemoteProtocolError: no ping is outstanding.
        """
        if not self.pings:
            raise RemoteProtocolError("received a response to a ping that was never sent")
        return self.pings.popleft()

    def prolong(self, since: Micros) -> None:
        """Renew the lease from `since`, the time at which the client sent what the cell has acknowledged.

        ZooKeeper's leader learns of the pings to a follower up to half a session timeout late.
        """
        length = self.timeout - self.timeout // LEASE_MARGIN_SHARE if self.vouched else self.timeout // 2
        self.lease_deadline = since + length
        self.holds = True

    @property
    def deadline(self) -> Micros:
        """When the next ping is due, or the connection is given up because the last one has no response.

        That leaves a third of the session timeout to connect to another replica. If nothing at all was received since
        the ping, the connection is given up sooner: a third of the timeout after the previous ping, or a little later
        if the timeout is short. ZooKeeper's servers always get the longer time: they answer a ping after the writes
        before it.
        """
        if not self.pings:
            return self.due
        ping = self.pings[0]
        latest = min(self.heard_at, ping) + self.timeout * 2 // 3
        if self.heard_at > ping:
            # On a slow link the response may come after large ones: then the ping may take the whole session timeout.
            return max(latest, min(self.heard_at + self.timeout // 3, ping + self.timeout))
        if not self.vouched:
            return latest
        # The ping may still wait behind a large value that is being sent.
        sent = self.before * SECOND // SLOW_LINE
        return min(latest, ping + max(self.timeout // PING_SHARE, SILENCE_MIN, sent))
