"""Disconnects a client before the cell can expire its session and give its locks to another client.

When the leader acknowledges a session heartbeat, the session is safe for one timeout from the moment at which the
client was heard. That period is its *lease*. A replica that stops getting acknowledgments cannot tell whether the
session is still alive. It closes the connection while the lease is still valid, so the client knows that its locks are
in doubt and can try another replica.

A connection starts to wait when its next ping is due, a third of the timeout after its last acknowledged heartbeat, or when
the replica began to wait for a leader, if that is earlier. It is closed after another third, unless a leader responds. By
then an election has finished, and the client still has a third of its timeout to reach another replica.

From half of the timeout on, the replica asks the leader even with nothing to report, so it does not matter whether a
ping was unread, dropped or refused. If the config allows short timeouts, the replica reports pings and checks
connections more often.

A client that was silent for longer gets responses only through a leader. A pause of the replica counts as waiting, and a
leader then has half an election timeout to respond. If the replica is behind, that response spares no connection whose
whole timeout has passed unacknowledged, because the session's expiry may be in the missing part of the log.

This applies with sequential reads too. A client that does not read its responses counts as silent, because its pings stay
unread. A paused replica disconnects its clients within one election timeout after it resumes. If the whole machine was
suspended, the monotonic clock stops too, and the replica cannot detect the gap: clients may then stay connected for two
thirds of their session timeout.

Read `renew`, then `close_untrusted`.
"""

from typing import Final

from synod.base import MILLISECOND, Micros

from ._connection import Connection
from ._connection_table import ConnectionTable
from ._options import ReplicaOptions
from ._session_heartbeats import SessionHeartbeats

TRUST_SHARE: Final = 3
"""The session timeout is divided into this many shares. After two shares without an acknowledgment, a client gets no
reads from the local state. After waiting for one share, it is disconnected. It therefore finds out before its locks
can pass to other clients."""

CHECKS_PER_TIMEOUT: Final = 20
"""Minimum number of checks for connections to close per shortest session timeout, while no leader responds. The time
until the next ping (a third of the timeout), one heartbeat interval, a wait of half the timeout, and one check add
up to less than the timeout."""

OVERDUE_CHECKS_PER_TIMEOUT: Final = 8
"""Minimum number of checks for overdue connections per shortest session timeout. A check may be late by one more
period. Half the timeout, two periods, and one heartbeat interval add up to less than the timeout, so a client whose
socket is paused is reported in time."""


class LeaseMonitor:
    """Tracks the lease of each connection, and closes connections whose lease is running out."""

    __slots__ = (
        "_check_at",
        "_check_every",
        "_election_timeout",
        "_heartbeats",
        "_overdue_every",
        "_sequential",
        "_table",
        "_wait_min",
    )

    def __init__(self, table: ConnectionTable, heartbeats: SessionHeartbeats, options: ReplicaOptions) -> None:
        self._table = table
        self._heartbeats = heartbeats
        self._sequential = options.reads == "sequential"
        timeout_min = options.session_timeout_ms_min * MILLISECOND
        self._election_timeout = options.paxos.election_timeout
        self._wait_min = min(self._election_timeout, timeout_min // 2)
        self._check_every = timeout_min // CHECKS_PER_TIMEOUT
        self._overdue_every = timeout_min // OVERDUE_CHECKS_PER_TIMEOUT
        self._check_at: Micros = 0  # when to check for overdue connections again

    def renew(self, c: Connection, heard_at: Micros) -> None:
        """Record that the leader knows the client was alive at `heard_at`. The session lasts for a timeout from then."""
        c.acked_at = max(c.acked_at, heard_at)
        if self._sequential:
            timeout = c.timeout_ms * MILLISECOND
            c.serves_until = c.acked_at + timeout - timeout // TRUST_SHARE

    def opened(self, c: Connection) -> None:
        """Start the lease of a connection that has just been given its session."""
        self.renew(c, c.opened_at)
        self._check_at = min(self._check_at, c.overdue_at)

    def close_timed_out(self, now: Micros) -> None:
        """Close connections that no leader has acknowledged for their whole session timeout.

        This is for a replica that is behind: the end of such a session may be in a slot that it has not applied.
        """
        for c in list(self._table.by_session.values()):
            if now - c.acked_at >= c.timeout_ms * MILLISECOND:
                self._table.close(
                    c, "the session may have ended in a part of the log that this replica has not applied"
                )

    def _probe_for_overdue(self, now: Micros, *, is_behind: bool, read_only: bool) -> None:
        """Keep asking for a leader's answer while a connection is overdue: its pings may be unread, dropped or refused."""
        if now >= self._check_at:
            first = min((c.overdue_at for c in self._table.by_session.values()), default=now + self._election_timeout)
            self._heartbeats.set_probing(first <= now and not read_only)
            self._check_at = first if first > now else now + min(self._election_timeout, self._overdue_every)
            if self._heartbeats.probes:
                self._hear_paused(now, is_behind=is_behind)

    def _hear_paused(self, now: Micros, *, is_behind: bool) -> None:
        """Report the sessions of overdue connections that wait for this replica: their pings may be in the socket.

        A client that takes no answers does not wait for this replica, and counts as silent. A replica that is behind
        may never catch up, and would keep the locks of a dead client for as long. So it closes these connections
        instead: a client that lives takes its session to another replica.
        """
        for c in list(self._table.by_session.values()):
            if c.paused and not c.full and c.overdue_at <= now:
                if is_behind:
                    self._table.close(c, "this replica is behind, and cannot read the client's pings")
                else:
                    self._heartbeats.heard[c.session] = now

    def next_close_at(self, checked_at: Micros, *, read_only: bool) -> Micros | None:
        """When `close_untrusted` is due after its call at `checked_at`. None while no session here can end."""
        if read_only or not self._table.by_session:
            return None
        due = max(self._check_at, checked_at + self._overdue_every)
        since = self._heartbeats.waits_since
        if since is None:
            return due
        return min(due, max(since + self._wait_min, checked_at + self._check_every))

    def close_untrusted(self, now: Micros, *, is_behind: bool, read_only: bool) -> None:
        """Close connections that have waited for a third of their session timeout, unless a leader answers.

        The cell may end such a session soon. Its client must not feel connected when another one gets its locks. A
        connection waits at the latest from when its next ping was due, a third of the timeout after `acked_at`. So
        it does not matter what became of that ping.

        If the timeout is short, an election has time to finish. While the cell is read-only no session ends, and the
        client could not come back. After a pause of this process, the leader has half an election timeout to answer.

        Args:
            now: the time.
            is_behind: whether this replica lacks chosen slots.
            read_only: whether the whole cell is read-only.
        """
        self._probe_for_overdue(now, is_behind=is_behind, read_only=read_only)
        since = self._heartbeats.waits_since
        if since is None or read_only or now - since < self._wait_min:
            return
        if now - self._heartbeats.resumed_at < self._election_timeout // 2:
            return
        for c in list(self._table.by_session.values()):
            timeout = c.timeout_ms * MILLISECOND
            share = timeout // TRUST_SHARE
            if now - min(since, c.acked_at + share) >= max(share, min(timeout // 2, self._election_timeout)):
                self._table.close(c, "no leader has acknowledged this client for a third of its session timeout")
