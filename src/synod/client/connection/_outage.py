"""Logs when a process has lost its cell, and when the cell is back.

Jobs, services, settings and elections all wait quietly for their client to reconnect, so the client reports for them. A
process often has several clients of one cell. They share an outage, which is therefore logged once.
"""

import logging
import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from weakref import WeakValueDictionary

from synod.base import SECOND, Address, Micros
from synod.client.protocol._pending import State

_log = logging.getLogger("synod.client")

QUIET: Final[Micros] = 5 * SECOND
"""A shorter outage is not logged. A failover, or a move to another replica, takes less."""

_ONE_ADDRESS: Final = ". Only one address is configured: list all replicas, so that the client can fail over"


@dataclass
class _Outage:
    hosts: str
    is_logged: bool = False
    is_over: bool = False


_outages: Final[WeakValueDictionary[tuple[int, frozenset[Address]], _Outage]] = WeakValueDictionary()
"""By process id and cell. Threads use it without a lock, because a race at worst repeats a line."""


class OutageLog:
    """Follows the connection of one client. A client that has never connected raises an error instead."""

    def __init__(self) -> None:
        self._outage: _Outage | None = None
        self._since: Micros = 0
        self._is_refused = False
        self.is_muted = False

    def changed(self, state: State, hosts: Sequence[Address], now: Micros) -> None:
        """Note the session's new state."""
        if state == "suspended" and not self.is_muted:
            self._begin(hosts, now)
        elif state == "closed":
            self._outage = None
        elif state == "connected" and self._is_refused:
            self._is_refused = False
            _log.warning("the cell %s accepts this client's credentials again", ",".join(map(str, hosts)))
        elif state == "connected" and self._outage is not None:
            outage, self._outage = self._outage, None
            was_over, outage.is_over = outage.is_over, True
            if outage.is_logged and not was_over:  # a warning too, so that it appears wherever the loss did
                _log.warning("reconnected to the cell %s after %d s", outage.hosts, (now - self._since) // SECOND)

    def refused(self, hosts: Sequence[Address], awaited_file: Path | None) -> None:
        """Note that the cell has rejected credentials that it had accepted. Without a file to wait for, the client closes."""
        self._outage = None  # the cell has responded
        if self.is_muted or self._is_refused:
            return
        self._is_refused = True
        if awaited_file is None:
            cure = "The client is closed. Give the program a valid file from `synod user`, and restart it."
        else:
            cure = f"The client connects again once {awaited_file} has a valid token from `synod user`."
        _log.error(
            "the cell %s no longer accepts this client's credentials, because its token was revoked or its user was "
            "removed. %s",
            ",".join(map(str, hosts)),
            cure,
        )

    def retrying(self, hosts: Sequence[Address], failure: str, now: Micros, *, can_fail_over: bool) -> None:
        """Note another attempt to connect, and why the last one failed."""
        outage = self._outage
        if outage is None:
            return
        if outage.is_over:  # only for another client so far
            self._begin(hosts, now)
        elif not outage.is_logged and now - self._since >= QUIET:
            outage.is_logged = True
            _log.warning(
                "lost the connection to the cell %s (%s); retrying. Work that needs the cell waits or fails until then%s",
                outage.hosts,
                failure,
                "" if can_fail_over else _ONE_ADDRESS,
            )

    def _begin(self, hosts: Sequence[Address], now: Micros) -> None:
        key = os.getpid(), frozenset(hosts)
        outage = _outages.get(key)
        if outage is None or outage.is_over:
            outage = _outages[key] = _Outage(",".join(map(str, hosts)))
        self._outage, self._since = outage, now
