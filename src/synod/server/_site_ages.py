"""How a replica learns the age of each edge site's data, although it cannot dial a site.

Every replica of the cell asks each site, on the main connection that the site has opened. So a new leader needs no handover.

    message    after the byte `SITE_AGE`
    ---------  ------------------------------------------------------------------------------------------
    question   8 bytes: the time on the replica's monotonic clock, in microseconds
    response   the question's 8 bytes; 8 bytes for the site's own age, or -1 if unknown; its version as text

The site measures its age after the question was sent. Its data therefore has every write from before the question's time
minus that age, however long either message took, and whatever the site's clock shows.

Only sites are asked, and every version that can be a site responds. The core never sees these messages, and nothing is stored.
"""

import struct
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from synod.admin import AtSiteStatus, PeerStatus, SiteStatus
from synod.base import MILLISECOND, SECOND, Member, Micros, RemoteProtocolError, printable
from synod.base._internal import is_edge_address, site_name
from synod.runtime.version import __version__

if TYPE_CHECKING:
    from ._host import Host
    from ._peers import PeerConnection

SITE_AGE: Final = b"\xfe"
"""First byte of both messages. No other message begins with this byte."""

ASK_EVERY: Final = 10 * SECOND
"""A question and its response take about 300 bytes on the link, for each replica of the cell."""

VERSION_BYTES_MAX: Final = 32

_QUESTION: Final = struct.Struct(">cq")
_RESPONSE: Final = struct.Struct(">cqq")


@dataclass(slots=True)
class _Site:
    """What is known of one site. Its data has every write from before `current_at`."""

    asked_on: PeerConnection | None = None
    due_at: Micros = 0
    current_at: Micros | None = None
    version: str | None = None


class SiteAges:
    """Asks the sites for their ages. At a site, it responds."""

    def __init__(self, host: Host, monotonic: Callable[[], Micros]) -> None:
        self._host = host
        self._now = monotonic
        self._sites: dict[tuple[int, int], _Site] = {}  # by id and incarnation, because ids are reused

    @property
    def is_site(self) -> bool:
        """Whether this replica is an edge site."""
        return self._host.security is not None and self._host.security.is_site

    def ask(self) -> None:
        """Ask the sites that are due or have just connected, and forget the removed ones."""
        now = self._now()
        keys = [(member.id, member.incarnation) for member in self._members()]
        self._sites = {key: self._sites.get(key) or _Site() for key in keys}
        for (id_, _), site in self._sites.items():
            connection = self._host.connection(id_, bulk=False)
            if connection is not None and (connection is not site.asked_on or now >= site.due_at):
                site.asked_on, site.due_at = connection, now + ASK_EVERY
                connection.send(_QUESTION.pack(SITE_AGE, now))
                connection.flush()

    def take(self, peer: int, message: bytes) -> None:
        """Handle a question or a response.

        Raises:
            RemoteProtocolError: the message is too short.
        """
        connection, now = self._host.connection(peer, bulk=False), self._now()
        if len(message) < (_QUESTION if self.is_site else _RESPONSE).size:
            raise RemoteProtocolError("a peer sent a malformed message about the age of an edge site")
        if connection is None or connection.hello is None:
            return
        if self.is_site:
            age = self._own_age()
            response = _RESPONSE.pack(SITE_AGE, _QUESTION.unpack_from(message)[1], -1 if age is None else age)
            connection.send(response + __version__.encode())
            connection.flush()
        elif (site := self._sites.get((peer, connection.hello.incarnation))) is not None:
            _, asked_at, age = _RESPONSE.unpack_from(message)
            site.current_at = None if age < 0 else min(asked_at, now) - age
            site.version = printable(message[_RESPONSE.size :][:VERSION_BYTES_MAX].decode(errors="replace"))
            if not 0 <= age < ASK_EVERY:
                site.due_at = now  # it is catching up, so its age will drop soon

    def statuses(self) -> list[SiteStatus]:
        """Return what this replica knows of each site. A site reports only itself."""
        if self.is_site:
            return [self._own_status()]
        return [self._status(member) for member in self._members()]

    def at_site(self, peers: list[PeerStatus]) -> AtSiteStatus | None:
        """Return what only a site says about itself; None at any other replica."""
        if not self.is_site:
            return None
        replica, now = self._host.replica, self._now()
        age, applied = replica.age, replica.tree.slot
        serves_reads = age.was_current(applied) and age.at_least(now, applied) <= replica.options.stale_max
        return {"serves_reads": serves_reads, "peers": peers}

    def _members(self) -> list[Member]:
        return [member for member in self._host.replica.configuration.members if is_edge_address(member.address)]

    def _own_age(self) -> Micros | None:
        return self._host.replica.age.at(self._now(), self._host.replica.tree.slot)

    def _status(self, member: Member) -> SiteStatus:
        site = self._sites.get((member.id, member.incarnation)) or _Site()
        is_connected = self._host.connection(member.id, bulk=False) is not None
        return {
            "id": member.id,
            "incarnation": member.incarnation,
            "name": site_name(member.address),
            "connected": is_connected,
            "has_connected": is_connected or bool(member.disk),  # the log names a disk when it first connects
            "age_ms": _ms(None if site.current_at is None else self._now() - site.current_at),
            "version": site.version,
            "rejected": None if is_connected else self._host.rejections.reason(member),
        }

    def _own_status(self) -> SiteStatus:
        host, replica = self._host, self._host.replica
        is_connected = bool(replica.peers.connected) and replica.paxos.leader is not None
        return {
            "id": replica.id,
            "incarnation": replica.incarnation,
            "name": site_name(host.config.http_address),
            "connected": is_connected,
            "has_connected": is_connected or replica.tree.slot > 0,
            "age_ms": _ms(self._own_age()),
            "version": __version__,
            "rejected": None if is_connected else replica.outdated or host.rejections.of_this_replica,
        }


def _ms(age: Micros | None) -> int | None:
    return None if age is None else -(-age // MILLISECOND)
