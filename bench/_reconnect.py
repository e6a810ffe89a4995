"""Many clients reconnect to the leader at the same time: does it stay leader, and how long do its heartbeats pause?"""

import re
import socket
import struct
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any, Final

from ._load import call
from ._sessions import CLOSE_FRAME
from ._zookeeper import SESSION_MS, greeting
from .peers import Peer, SynodCell

RECONNECT: Final = "clients reconnect at once"
SESSION: Final = struct.Struct(">iiiqi16s")
"""The answer to a connect request: length, version, timeout, session id and password."""
GAPS: Final = re.compile(r'^synod_heartbeat_gap_seconds_bucket\{le="([^"]+)"\} (\S+)', re.MULTILINE)

type Session = tuple[int, bytes]


@dataclass(frozen=True)
class Reconnected:
    """The result of one round.

    Args:
        rate: clients per second, from the first connection to the last session.
        elections: number of elections; 0 for systems that do not report it.
        gap_s: the longest time that a follower was without a message of the leader; 0 as above.
    """

    rate: float
    elections: int = 0
    gap_s: float = 0.0


def reconnect(system: Peer, count: int) -> Reconnected:
    """Connect clients to the leader, close their connections, and let all resume their sessions at the same time."""
    port = system.ports[system.leader() or 0]

    def enter(session: Session) -> tuple[socket.socket, Session]:
        sock = call(port, system.tls)
        sock.sendall(greeting(SESSION_MS, *session))
        _, _, timeout_ms, number, _, password = SESSION.unpack_from(sock.recv(64))
        if not timeout_ms:  # on a busy machine the session may have expired: ask for a new one
            sock.close()
            return enter((0, bytes(16)))
        return sock, (number, password)

    with ThreadPoolExecutor(count) as threads:  # OpenSSL releases the interpreter's lock while it computes
        connected = list(threads.map(enter, [(0, bytes(16))] * count))
        for sock, _ in connected:
            sock.close()
        before = _heard(system) if isinstance(system, SynodCell) else None
        began = time.perf_counter()
        connected = list(threads.map(enter, [session for _, session in connected]))
        rate = count / (time.perf_counter() - began)
        for sock, _ in connected:
            sock.sendall(CLOSE_FRAME)
            sock.close()
    if not isinstance(system, SynodCell) or before is None:
        return Reconnected(rate)
    ballot, heard = _heard(system)
    gaps = [
        min(longest, max((bound for bound, count in counts.items() if count > old[bound]), default=0.0))
        for (longest, counts), (_, old) in zip(heard, before[1], strict=True)
    ]
    return Reconnected(rate, ballot - before[0], max(gaps))


def _heard(cell: SynodCell) -> tuple[int, list[tuple[float, dict[float, float]]]]:
    """Return the highest ballot round, and the heartbeat gaps of each replica."""
    return highest_round(cell), [_gaps(cell, number) for number in range(cell.replicas)]


def _gaps(cell: SynodCell, number: int) -> tuple[float, dict[float, float]]:
    """Return the longest heartbeat gap since the start, and the number of gaps in each bucket."""
    measures: Any = cell.status(number)["measures"]
    found, below = {}, 0.0
    for bound, count in GAPS.findall(cell.get(number, "/metrics").decode()):
        found[float(bound)] = float(count) - below
        below = float(count)
    return measures["heartbeat_gap_seconds"]["max"], found


def highest_round(cell: Peer) -> int:
    """Return the highest round of the ballots that the replicas know."""
    assert isinstance(cell, SynodCell)
    ballots = [cell.status(number)["ballot"] for number in range(cell.replicas)]
    return max(int(ballot[0]) for ballot in ballots if isinstance(ballot, list))
