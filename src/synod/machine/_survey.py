"""Asks replicas over HTTPS, as an operator: for their status, for the members, and for a change of the members."""

import contextlib
import logging
import queue
import socket
import ssl
import threading
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final

from synod.admin import (
    REQUEST_ERRORS,
    AdminClient,
    ChangedMembers,
    MemberEntry,
    NotLeader,
    ReplicaStatus,
    ReplicaTooOld,
)
from synod.base import SynodError, parse_address
from synod.certs import Keyring, fingerprint_in
from synod.runtime.version import OLDEST_SUPPORTED

from ._list import Entry
from ._view import Disk, Members, Report, Seat

logger = logging.getLogger("synod.machine")

ASK_S: Final = 3.0
"""Longest wait for a status. A machine that drops packets delays a round by this much, unless another one knows the leader."""

STRAGGLERS_S: Final = 0.2
"""Longest wait for the other answers, once one of them names the leader."""

CHANGE_S: Final = 15.0
"""Longer than a leader takes to give up a change, with the default election timeout."""


@dataclass(slots=True)
class Findings:
    """The result of a survey. `View` describes the fields; `leader` is the HTTP address that told the members."""

    reports: dict[Entry, Report] = field(default_factory=dict)
    silent: dict[Entry, str] = field(default_factory=dict)
    strangers: dict[Entry, str] = field(default_factory=dict)
    members: Members | None = None
    leader: str = ""


class Absences:
    """Measures for how long each member has been disconnected, over consecutive answers of a leader."""

    def __init__(self) -> None:
        self._since: dict[tuple[int, int], float] = {}

    def seats(self, members: Iterable[MemberEntry], now_s: float) -> tuple[Seat, ...]:
        """Read the members of an answer to `member-list`. No members, for a round without a leader, reset all times."""
        known = {(member["id"], member["incarnation"]): member for member in members}
        self._since = {key: self._since.get(key, now_s) for key, member in known.items() if not member["connected"]}
        return tuple(
            Seat(
                id=member["id"],
                address=member["address"],
                incarnation=member["incarnation"],
                role=member["role"],
                disk=int(member["disk"] or "0", 16),
                away_s=now_s - self._since[key] if key in self._since else None,
            )
            for key, member in known.items()
        )


class Surveyor:
    """The requests of one machine."""

    def __init__(self, keyring: Keyring) -> None:
        self._tls = keyring.context()
        self._fingerprint = keyring.signer.fingerprint
        self._absences = Absences()
        self._reported_as_old: set[Entry] = set()

    def survey(self, addresses: Mapping[Entry, str], disk: Disk | None = None, *, is_patient: bool = False) -> Findings:
        """Ask these HTTP addresses concurrently for their status, and then their leader for the members.

        Args:
            addresses: by machine.
            disk: this machine's. It decides between the leaders of several cells.
            is_patient: whether to wait for slow answers even when the leader is known.
        """
        answers: queue.SimpleQueue[tuple[Entry, ReplicaStatus | Findings]] = queue.SimpleQueue()

        def ask(entry: Entry) -> None:
            answers.put((entry, self._status(entry, addresses[entry])))

        for entry in addresses:  # daemons, because nothing can interrupt a name lookup
            threading.Thread(target=ask, args=(entry,), name="synod-survey", daemon=True).start()
        found = Findings(silent={entry: _no_response(entry) for entry in addresses})
        leaders: dict[str, Report] = {}
        until = time.monotonic() + ASK_S
        with contextlib.suppress(queue.Empty):
            for _ in addresses:
                entry, answer = answers.get(timeout=max(0.0, until - time.monotonic()))
                del found.silent[entry]
                if isinstance(answer, Findings):
                    found.silent |= answer.silent
                    found.strangers |= answer.strangers
                    continue
                found.reports[entry] = Report.of(answer)
                if answer["readable"]:
                    named = (peer["http"] for peer in answer["peers"] if peer["id"] == answer["leader"])
                    leaders[next(named, addresses[entry])] = found.reports[entry]
                    until = until if is_patient else min(until, time.monotonic() + STRAGGLERS_S)
        for leader in sorted(filter(None, leaders), key=lambda at: leaders[at].preference(disk), reverse=True):
            found.members, found.leader = self._members(leader), leader
            if found.members is not None:
                return found
        self._absences.seats((), time.monotonic())
        return found

    def status_at(self, entry: Entry, address: str) -> ReplicaStatus | None:
        """Return the status of the replica at this HTTP address; None if it gives none."""
        status = self._status(entry, address)
        return None if isinstance(status, Findings) else status

    def has_callers(self, entry: Entry, address: str) -> bool:
        """Whether the replica at this HTTP address reports any `Report.callers`."""
        status = self._status(entry, address)
        return not isinstance(status, Findings) and bool(Report.of(status).callers)

    def introduce(self, entry: Entry, *, to: Entry) -> None:
        """Make a machine one of the `Report.callers` of another machine."""
        with contextlib.suppress(*REQUEST_ERRORS, SynodError), self._connect(to.address("http")) as client:
            client.operate("introduce", {"client": entry.address("client")})

    def change(self, leader: str, action: str, request: Mapping[str, object]) -> ChangedMembers | str:
        """Ask for a change of the members. Returns the leader's answer, or why the change may not have been made."""
        try:
            with AdminClient(leader, CHANGE_S, self._tls) as client:
                answer = client.change_members(f"member-{action}", request)
        except (*REQUEST_ERRORS, SynodError) as failure:
            is_silent = isinstance(failure.__cause__ or failure, REQUEST_ERRORS)
            return "the leader did not respond" if is_silent else str(failure)
        return "the leader has changed" if isinstance(answer, NotLeader) else answer

    def is_stoppable(self, address: str) -> bool | None:
        """Whether the cell keeps its quorum without the replica at this address; None if it has no leader to say so."""
        with contextlib.suppress(*REQUEST_ERRORS):
            with self._connect(address) as client:
                is_safe, _ = client.stoppable(redirects_max=1)
            if is_safe:
                return True
            with self._connect(address) as client:
                if client.is_ready():
                    return False
        return None

    def _status(self, entry: Entry, address: str) -> ReplicaStatus | Findings:
        """Return a replica's status, or findings that say why there is none."""
        try:
            with self._connect(address) as client:
                status = client.status()
            Report.of(status)  # a malformed address in it makes the status invalid
        except ssl.SSLError:  # either side may have rejected the other one
            fingerprint = _fingerprint_at(address)
            if fingerprint is not None and fingerprint != self._fingerprint:
                return Findings(strangers={entry: fingerprint})
            why = f"fails the TLS handshake on port {entry.ports['http']}"
        except socket.gaierror:
            why = "does not resolve"
        except ReplicaTooOld as old:
            if entry not in self._reported_as_old:
                self._reported_as_old.add(entry)
                logger.warning("%s: %s.", entry, old)
            why = f"runs a version of synod before {OLDEST_SUPPORTED}"
        except REQUEST_ERRORS:
            why = _no_response(entry)
        else:
            return status
        return Findings(silent={entry: why})

    def _members(self, leader: str) -> Members | None:
        """Return the members, if the replica at this address leads them with a quorum."""
        with contextlib.suppress(*REQUEST_ERRORS, SynodError), self._connect(leader) as client:
            listed, status = client.members(), client.status()
            if status["role"] == "leader" and status["readable"] and status["generation"] == listed["generation"]:
                seats = self._absences.seats(listed["members"], time.monotonic())
                return Members(cell=Report.of(status).cell, generation=listed["generation"], all=seats)
        return None

    def _connect(self, address: str) -> AdminClient:
        return AdminClient(address, ASK_S, self._tls)


def _no_response(entry: Entry) -> str:
    return f"does not respond on port {entry.ports['http']}"


def _fingerprint_at(address: str) -> str | None:
    """Return the fingerprint of the secret behind a server's certificate. It is unverified, and only used in a message."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    with (
        contextlib.suppress(OSError, ValueError),
        socket.create_connection(parse_address(address), ASK_S) as plain,
        context.wrap_socket(plain) as secured,
    ):
        return fingerprint_in(secured.getpeercert(binary_form=True) or b"")
    return None
