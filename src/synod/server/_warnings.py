"""Warnings about risks to a cell that currently works. They are logged once a day, and shown by `synod status`."""

import asyncio
import logging
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import datetime
from pathlib import Path
from typing import Final

from synod.base import SECOND, Member, Micros
from synod.certs import expires_soon
from synod.core.replica import Replica
from synod.runtime.paths import path_exists
from synod.runtime.platform import error_text

from ._config import Config
from ._security import Security

logger = logging.getLogger("synod.server")

REMIND_S: Final = 86_400.0
CHECK_S: Final = 10.0
UNREACHABLE_S: Final = 10.0
"""Time without a connection after which a peer is named. The restart of a replica mostly takes less."""


async def log_warnings(current: Callable[[], Iterable[str]]) -> None:
    """Log each warning when it appears, and then once a day."""
    now = asyncio.get_running_loop().time
    said: dict[str, float] = {}
    while True:
        for warning in current():
            if warning not in said or now() >= said[warning] + REMIND_S:
                said[warning] = now()
                logger.warning("%s", warning)
        await asyncio.sleep(CHECK_S)


class UnreachablePeers:
    """The peers that this replica cannot connect to, with the time of the first failure and the reason for the last."""

    def __init__(self) -> None:
        self._known: dict[int, tuple[float, str]] = {}

    def note(self, peer: int, failure: OSError) -> None:
        """Remember that a call got no connection."""
        since, _ = self._known.get(peer, (time.monotonic(), ""))
        self._known[peer] = (since, why_unreachable(failure))

    def forget(self, peer: int) -> None:
        """Forget the failures: the peer was reached, or has called."""
        self._known.pop(peer, None)

    def reason(self, peer: int) -> str | None:
        """Return why the last call to a peer failed, however recently the failures began."""
        return self._known[peer][1] if peer in self._known else None

    def reasons(self) -> dict[int, str]:
        """Return the last reason for each peer that was not reached for `UNREACHABLE_S`."""
        before = time.monotonic() - UNREACHABLE_S
        return {peer: reason for peer, (since, reason) in self._known.items() if since <= before}


def why_unreachable(failure: OSError) -> str:
    """Return why a connection could not be made, in a few words."""
    if isinstance(failure, TimeoutError):
        return "no response"
    return error_text(failure)


def has_directory(config: Config) -> bool:
    """Whether a replica's data directory exists and has been formatted."""
    return path_exists(Path(config.data_dir, "identity.json"))


def member_warnings(config: Config, replica: Replica, now: Micros) -> Iterator[str]:
    """Yield the warnings about the members, which only the log shows: `synod status` has findings of its own for them."""

    def addresses(members: Iterable[Member]) -> str:
        return ", ".join(f"{member.id} at {member.address}" for member in sorted(members))

    present, peers = replica.configuration, replica.peers
    if addresses(config.peers) not in (addresses(replica.first.members), addresses(present.members)):
        yield (
            "the [[peers]] in the config were edited after this replica was formatted, and are ignored. The members "
            f"are {addresses(present.members)}. While the cell has a majority, change an address with `synod member "
            "move`. If most addresses have changed, follow docs/operations/recovery.md, which keeps all data"
        )
    away = [id_ for id_ in present.voters if id_ != replica.id and peers.absence(id_, now) >= UNREACHABLE_S * SECOND]
    if replica.has_data and replica.id in present.voters and 2 * len(away) >= len(present.voters):
        yield (
            "this replica cannot reach a majority of the voters, so it serves no writes. Start the other replicas, or "
            "repair the network. If their disks are lost, delete nothing: stop this replica, save its data with `synod "
            "backup --from-dir`, and follow docs/operations/recovery.md"
        )


def current_warnings(
    config: Config,
    security: Security | None,
    now: datetime,
    *,
    had_directory: bool = False,
    unresolved: Mapping[str, str] | None = None,
    unreachable: Mapping[str, str] | None = None,
) -> Iterator[str]:
    """Yield the warnings that hold at present, a sentence each.

    Args:
        config: of the replica.
        security: with its certificate; None without TLS.
        now: in UTC.
        had_directory: whether its data directory existed at the start.
        unresolved: host names of peers that cannot be resolved here, with the reason.
        unreachable: addresses of other peers that cannot be reached, with the reason.
    """
    for name, why in (unresolved or {}).items():
        yield (f"cannot resolve the peer's host name {name} ({why}). Add it to DNS or to /etc/hosts")
    for address, why in (unreachable or {}).items():
        yield (
            f"the replica at {address} cannot be reached from here ({why}). If it is down, start it. Otherwise, open "
            "this port on its machine"
        )
    if had_directory and not has_directory(config):
        yield (
            f"{config.data_dir} was deleted while this replica was running, so its data will be lost when it stops. "
            f"Take a backup with `synod backup` first. Run `synod member replace {config.id}` while the other replicas "
            "still have their data"
        )
    if config.exposed:
        yield f"insecure = true: anyone who can reach {config.exposed} can read and change this cell"
    if security is None:
        return
    if security.plain:
        kinds = " and ".join(sorted(security.plain))
        yield f"accept_plain: {kinds} may use plaintext, which anyone on the network can read and change"
    if security.unusable:
        yield (
            "this replica would fail to restart, because its certificate files were replaced with unusable ones: "
            f"{security.unusable}"
        )
    begins, expires = security.identity.begins, security.identity.expires
    if expires_soon(now, begins=begins, expires=expires):
        verb = "expires on" if expires > now else "is rejected by other machines because it expired on"
        yield (
            f"{security.files.cert} {verb} {expires:%Y-%m-%d}. Run `synod certs renew` on the machine with the CA, "
            "then install this machine's new file with `sudo synod install FILE`. No restart is needed"
        )
