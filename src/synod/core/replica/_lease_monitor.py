"""Leases."""

from __future__ import annotations

from typing import Final

from synod.base import MILLISECOND, Micros

from ._connection import Connection
from ._connection_table import ConnectionTable
from ._options import ReplicaOptions
from ._session_heartbeats import SessionHeartbeats

TRUST_SHARE: Final = 3
"""A client that the leader has not acknowledged for two of so many shares of its session timeout gets no answer from the
state here, and one that has waited for one share is disconnected. So it knows before its locks can pass to others."""

CHECKS_PER_TIMEOUT: Final = 20
"""Minimum number of looks for connections to close in the shortest session timeout, while no leader answers. A third of
the timeout until the next ping, one interval, a wait of half the timeout and one look are less than the timeout."""

OVERDUE_CHECKS_PER_TIMEOUT: Final = 8
"""Minimum number of looks for overdue connections in the shortest session timeout. A look may come as late again. Half
the timeout, two such times and one interval are less than the timeout, so an unread client is reported in time."""


class LeaseMonitor:
    """Disconnects clients before the cell can expire their sessions."""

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
        self._check_at: Micros = 0  # when to look for overdue connections again

    def renew(self, c: Connection, heard_at: Micros) -> None:
        """Note that a leader knows that the client lived at this time. Its session lasts for a timeout from then."""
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
