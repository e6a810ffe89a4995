"""Changes the members of a cell whose replicas all run on this event loop, one step at a time.

The core decides when a step is safe (`synod.core.replica._member_change`). This module asks whichever replica leads until the
step is done, so an election in between only delays it.
"""

import asyncio
import secrets
from collections.abc import Callable, Sequence
from typing import Final

from synod.base import Change, ConfigError, Configuration, OutcomeUnknown
from synod.core.replica import Replica
from synod.server import Server

STEP_S: Final = 60.0
"""Maximum duration of one step. A new replica may have to fetch all data, on a busy machine."""

_POLL_S: Final = 0.005


class MemberChanges:
    """Adds, promotes and removes replicas. Each method does nothing if the cell is already in the wanted state.

    Args:
        running: returns the servers that run.
    """

    def __init__(self, running: Callable[[], Sequence[Server]]) -> None:
        self._running = running
        self._proposed: tuple[Replica, Change] | None = None

    async def add(self, id_: int, address: str) -> Configuration:
        """Add a learner, and return the members."""
        return await self._reach(lambda now, _: now if now.member(id_) else now.added(id_, address))

    async def promote(self, id_: int) -> None:
        """Wait until a learner has caught up, and make it a voter."""
        await self._reach(lambda now, leader: now if id_ in now.voters else now.promoted(id_, leader.disk_of(id_) or 0))

    async def remove(self, id_: int) -> None:
        """Remove a member. If it leads, it transfers its leadership first."""
        await self._reach(lambda now, _: now.removed(id_) if now.member(id_) else now)

    async def _reach(self, wish: Callable[[Configuration, Replica], Configuration]) -> Configuration:
        """Return the members once `wish` leaves them unchanged, and a quorum knows them.

        Raises:
            OutcomeUnknown: that did not happen in time.
        """
        loop = asyncio.get_running_loop()
        until, reason, slot = loop.time() + STEP_S, "there is no leader", None
        while loop.time() < until:
            if (server := self._idle_leader()) is not None:
                host, leader = server.host, server.host.replica
                now = leader.configuration
                try:
                    wanted = wish(now, leader)
                    if wanted is now:
                        slot = leader.paxos.chosen_mark if slot is None else slot
                        if leader.paxos.quorum_knows_chosen(slot):
                            return now
                    elif wanted.member(leader.id) is None:
                        reason = "no other node has taken over as the leader"
                        host.hand_over()
                    else:
                        change = Change(wanted, now.digest(), secrets.token_bytes(16))
                        host.change_members(change)
                        self._proposed, reason, slot = (leader, change), "a majority has not confirmed it", None
                except ConfigError as refusal:
                    reason = str(refusal)
            await asyncio.sleep(_POLL_S)
        raise OutcomeUnknown(f"the change of the nodes did not finish within {STEP_S:g} s ({reason})")

    def _idle_leader(self) -> Server | None:
        """Return the server with the highest ballot that serves as the leader, unless its last change is undecided."""
        leaders = [server for server in self._running() if server.host.replica.paxos.serving]
        server = max(leaders, key=lambda one: one.host.replica.paxos.ballot, default=None)
        if server is not None and self._proposed is not None:
            leader, change = self._proposed
            if leader is server.host.replica and leader.change_status(change) == "pending":
                return None
        return server
