"""Asks the other replicas for their status, on behalf of the dashboard's viewers. Nothing runs while nobody is looking.

The request is that of `synod doctor`, on the client port. That port is open to other machines in every kind of cell, and accepts
this replica's certificate as a login. But each request needs a new connection, and a TLS handshake costs ten times as much as
a status. With TLS, most requests therefore go to the HTTP port, whose connection stays open.
"""

import asyncio
import contextlib
import math
import ssl
import time
from dataclasses import replace
from typing import Final

from synod.admin import REQUEST_ERRORS, AsyncAdminClient, Probe, probe
from synod.base import host_of, is_loopback, parse_address
from synod.base._internal import is_edge_address
lazy from synod.server._host import Host

INTERVAL_S: Final = 3.0
"""Minimum time between two surveys. A replica closes an HTTP connection that was idle for 5 s."""

TIMEOUT_S: Final = 1.5

OUTDATED_S: Final = 10.0
"""A viewer waits for a new survey if the last one is older than this. Otherwise a dead peer never delays a viewer."""

HANDSHAKE_S: Final = 60.0
HANDSHAKE_WITHOUT_HTTP_S: Final = 15.0
"""Time between two requests on a peer's client port with TLS, while its HTTP port responds, and while it does not."""


class _Peer:
    """The requests to one peer.

    Raises:
        ValueError: the peer has announced no valid client address.
    """

    def __init__(self, client: str, http: str) -> None:
        self._address = parse_address(client)
        # On another machine's loopback address, this machine may have a replica of its own.
        is_reachable = bool(http) and (is_loopback(self._address.host) or not is_loopback(host_of(http)))
        self._http = AsyncAdminClient(http) if is_reachable else None
        self._last = Probe(self._address, None)
        self._probed_at = -math.inf

    async def ask(self, tls: ssl.SSLContext | None, *, is_outdated: bool) -> Probe:
        """Return a recent probe of the peer; a new one on its client port if `is_outdated`."""
        age_s = time.monotonic() - self._probed_at
        is_recent = bool(self._last.status) and age_s < HANDSHAKE_S and not is_outdated
        if tls is not None and is_recent and (await self._refresh(tls) or age_s < HANDSHAKE_WITHOUT_HTTP_S):
            return self._last
        self._last, self._probed_at = await probe(self._address, TIMEOUT_S, tls=tls), time.monotonic()
        return self._last

    async def _refresh(self, tls: ssl.SSLContext) -> bool:
        """Replace the status in the last probe by one from the HTTP port. Returns whether there was one."""
        if self._http is None:
            return False
        try:
            async with asyncio.timeout(TIMEOUT_S):
                status = await self._http.status(tls=tls)
        except REQUEST_ERRORS:
            return False
        last = self._last.status
        if last is None or (status["cell_id"], status["id"]) != (last["cell_id"], last["id"]):
            return False
        self._last = replace(self._last, status=status)
        return True

    def close(self) -> None:
        """Close the HTTP connection."""
        if self._http is not None:
            self._http.close()


class PeerSurvey:
    """The latest statuses of the other members, which all viewers share."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._peers: dict[tuple[str, str], _Peer] = {}
        self._probes: list[Probe] = []
        self._ended_at = -math.inf
        self._connected: tuple[int, ...] = ()
        self._task: asyncio.Task[None] | None = None

    async def latest(self) -> list[Probe]:
        """Return a probe for each other member whose client address is known."""
        age_s = time.monotonic() - self._ended_at
        # An old probe of a peer that has come or gone since would contradict this replica's own status.
        is_outdated = age_s >= OUTDATED_S or self._connected != tuple(self._host.replica.peers.connected)
        if self._task is None and (is_outdated or age_s >= INTERVAL_S):
            self._task = asyncio.create_task(self._survey(is_outdated=is_outdated))
        if is_outdated and self._task is not None:
            await asyncio.wait({self._task})
        return self._probes

    def close(self) -> None:
        """Stop a survey that is under way, and close the connections."""
        if self._task is not None:
            self._task.cancel()
        for peer in self._peers.values():
            peer.close()

    async def _survey(self, *, is_outdated: bool) -> None:
        host = self._host
        try:
            host.port_checks.request()
            connected = tuple(host.replica.peers.connected)
            tls = None if host.security is None else host.security.identity.client
            self._follow_members()
            self._probes = await asyncio.gather(
                *(one.ask(tls, is_outdated=is_outdated) for one in self._peers.values())
            )
            self._ended_at, self._connected = time.monotonic(), connected
        finally:
            self._task = None

    def _follow_members(self) -> None:
        """Keep a `_Peer` for the addresses that each present member has announced."""
        replica = self._host.replica
        members = [member for member in replica.configuration.members if not is_edge_address(member.address)]
        if self._host.site_ages.is_site:
            members = []  # a site may reach only the peer ports
        hellos = ((member, replica.peers.hellos.get(member.id)) for member in members)
        wanted = {(one.client, one.http) for member, one in hellos if one and one.incarnation == member.incarnation}
        for addresses in self._peers.keys() - wanted:
            self._peers.pop(addresses).close()
        for addresses in wanted - self._peers.keys():
            with contextlib.suppress(ValueError):
                self._peers[addresses] = _Peer(*addresses)
