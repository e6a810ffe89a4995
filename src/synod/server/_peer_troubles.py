"""Remembers why connections to peers fail, so that `synod doctor` can tell a rejection or a blocked port from a crash.

A connection between two replicas proves only one direction, and a firewall should keep the operator's machine away from
the peer ports. So a request for `synd` makes the replica check its connected peers' ports, and report the result in its
next status. A hello that newer messages have overtaken looks like a rolled-back disk. It is rejected immediately, but
only reported if the peer stays away, because a healthy peer reconnects and a rolled-back one stops.
"""

import asyncio
import time
from collections.abc import Callable
from typing import Final

from synod.admin.findings import DISK_LOST
from synod.base import Member
from synod.core.replica import Replica

SUSPICION: Final = "its disk was wiped or rolled back"
"""Part of each reason for a rejection that a late hello of a healthy replica can cause as well. Every version sends these words."""

_REMOVED: Final = "was removed from this cell"

CONFIRM_S: Final = 10.0
"""Time for a suspected replica to connect again. A healthy one needs less than a second, unless its machine is overloaded."""

PORTS_OPEN_S: Final = 10.0
PORTS_CLOSED_S: Final = 1.0
"""Minimum time between two checks of the peers' ports, after all were open, and after one was not."""


class Rejections:
    """The last reason for which a connection with each member was rejected, by either side.

    A hello describes a disk at the time it was sent. If newer messages overtake it, the disk seems to have lost data. A healthy
    replica is then connected, or soon connects again, whereas a rolled-back one never does. So that kind of rejection is reported
    only if the replica stays away.

    Args:
        replica: this replica.
        report: counts and logs a rejection.

    Attributes:
        expects_removed: whether this process stops a removed replica itself, so that rejecting one needs no report.
        of_this_replica: why a peer has last rejected this replica, until a peer accepts it.
    """

    def __init__(self, replica: Replica, report: Callable[[str], None]) -> None:
        self._replica = replica
        self._report = report
        self.expects_removed = False
        self.of_this_replica: str | None = None
        self._reasons: dict[Member, str] = {}  # a replaced or moved member is another key
        self._suspects: dict[int, asyncio.TimerHandle] = {}

    def note(self, peer: int | None, reason: str) -> None:
        """Record that a connection was rejected. `peer` is None if it is not known who was at the other end."""
        if self.expects_removed and _REMOVED in reason:
            return
        if peer is None or SUSPICION not in reason:
            self._keep(peer, reason)
        elif peer not in self._replica.peers.connected and peer not in self._suspects:
            self._suspects[peer] = asyncio.get_running_loop().call_later(CONFIRM_S, self._confirm, peer, reason)

    def _confirm(self, peer: int, reason: str) -> None:
        del self._suspects[peer]
        self._keep(peer, reason)

    def _keep(self, peer: int | None, reason: str) -> None:
        self._report(reason)
        members, is_about_peer = self._replica.configuration.members, "rejected this replica" not in reason
        if not is_about_peer:
            self.of_this_replica = reason
        self._reasons = {member: why for member, why in self._reasons.items() if member in members}
        for member in members:
            # A lost disk remains the reason when that replica stops, perhaps in the middle of a handshake.
            if member.id == peer and is_about_peer and DISK_LOST not in self._reasons.get(member, ""):
                self._reasons[member] = reason

    def accepted(self, peer: int) -> None:
        """Forget everything about a peer whose main connection was accepted."""
        self.of_this_replica = None
        self._reasons = {member: why for member, why in self._reasons.items() if member.id != peer}
        if (suspicion := self._suspects.pop(peer, None)) is not None:
            suspicion.cancel()

    def reason(self, member: Member) -> str | None:
        """Return why this replica has last rejected a member."""
        return self._reasons.get(member)

    def close(self) -> None:
        """Drop the open suspicions."""
        while self._suspects:
            self._suspects.popitem()[1].cancel()


class PortChecks:
    """Whether this replica can reach the ports of the peers to which it is connected. `check_ports` makes the checks.

    Either of two replicas may have opened their connection, so a port that is blocked in one direction goes unnoticed until
    it is needed. Ports are checked only while somebody asks for this replica's status on its client port.

    Attributes:
        is_due: set when a check should begin.
    """

    def __init__(self) -> None:
        self.is_due = asyncio.Event()
        self._closed: dict[object, str] = {}
        self._checked_at: float | None = None

    def request(self) -> None:
        """Have the ports checked, unless that was done recently."""
        age_ms = self.age_ms
        if age_ms is None or age_ms >= 1_000 * (PORTS_CLOSED_S if self._closed else PORTS_OPEN_S):
            self.is_due.set()

    def record(self, closed: dict[object, str]) -> None:
        """Store why ports were closed, by the peer's connection: a peer that has reconnected since may have restarted."""
        self._closed, self._checked_at = closed, time.monotonic()
        self.is_due.clear()

    def why_closed(self, connection: object) -> str | None:
        """Return why the port of the peer with this connection was not reached."""
        return self._closed.get(connection)

    @property
    def age_ms(self) -> int | None:
        """The time since the last check; None before the first."""
        return None if self._checked_at is None else int(1_000 * (time.monotonic() - self._checked_at))
