"""Feature levels: the cell's level rises once every member is connected to the leader and supports the higher level.

An observer that has been unreachable for a day is ignored, and an edge site after a minute.

Every change to how the log is applied belongs to a level. No replica may apply a level's rules while another replica
lacks them, or their states would diverge. The level is therefore part of the replicated state: a logged command raises
it, and it never decreases. A replica that does not support the cell's level stops before it applies anything, and its
peers reject it.

Read docs/internals/decisions/membership.md first.
"""

from collections.abc import Container, Iterable, Mapping
from typing import Final

from synod.base import SECOND, Member, Micros, ReplicaId
from synod.base._internal import is_edge_address

from ._messages import Hello

OBSERVER_AWAY_MAX: Final = 24 * 3_600 * SECOND
"""Time without a connection after which an observer no longer holds the level down. One that comes back with an older
version serves its last state to clients that only read, until it is upgraded."""

SITE_AWAY_MAX: Final = 60 * SECOND
"""The same for an edge site. It is long enough for the sites to reconnect to a leader that has just restarted."""


def away_max(observer: Member) -> Micros:
    """Return for how long an observer without a connection holds the level down."""
    return SITE_AWAY_MAX if is_edge_address(observer.address) else OBSERVER_AWAY_MAX


def level_refusal(hello: Hello, cell_level: int, supported_level: int) -> str | None:
    """Why a peer that says so cannot be talked to, or None."""
    if hello.feature_level < cell_level:
        return (
            f"the cell runs at feature level {cell_level}, but the version of synod on replica {hello.id} only "
            f"supports levels up to {hello.feature_level}. Upgrade that replica to the version that its peers run"
        )
    if hello.cell_level > supported_level:
        return (
            f"the cell runs at feature level {hello.cell_level} according to replica {hello.id}, but this version of "
            f"synod only supports levels up to {supported_level}. Start this replica with the version that its peers "
            "run"
        )
    return None


class Levels:
    """Decides when a leader proposes a higher feature level. `proposed` is 0 until it has done so."""

    __slots__ = ("proposed",)

    def __init__(self) -> None:
        self.proposed = 0

    def to_raise(
        self,
        cell_level: int,
        supported_level: int,
        peers: Iterable[ReplicaId],
        connected: Container[ReplicaId],
        hellos: Mapping[ReplicaId, Hello],
    ) -> int | None:
        """The highest level that all members know, if the leader should propose it now.

        The hello of the current connection says which levels a member knows. A hello that came late does not: the peer
        may have been upgraded, or downgraded, since it sent that.
        """
        if supported_level <= max(cell_level, self.proposed):
            return None
        common = supported_level
        for peer in peers:
            if peer not in connected:
                return None
            common = min(common, hellos[peer].feature_level)
        if common <= max(cell_level, self.proposed):
            return None
        self.proposed = common
        return common
