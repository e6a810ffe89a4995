"""ZooKeeper's four-letter words: commands that people, load balancers and clients send in place of a connect request.

Ref: Apache ZooKeeper 3.8 administrator's guide, "The Four Letter Words".
"""

from __future__ import annotations

import json
import platform
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from synod import __version__
from synod._platform import open_files_count, open_files_limit, user_name

from ._metrics import Latency

ANSWERED: Final = frozenset({b"ruok", b"srvr", b"mntr", b"stat", b"isro", b"envi", b"synd"})
"""ZooKeeper's words, and synod's own `synd`: it returns the document of `/status` on the port for clients. `_views` has
others."""

OPEN: Final = frozenset({b"ruok", b"isro"})
"""Answered without a login even where one is required, because probes and ZooKeeper's clients send them."""

NO_LOGIN: Final = b"the cell requires a login, and this connection has none\n"

NOT_SERVING: Final = b"This ZooKeeper instance is not currently serving requests\n"

STATUS: Final = (
    "id",
    "cell_id",
    "http",
    "role",
    "leader",
    "ballot",
    "readable",
    "read_only",
    "abstaining",
    "damage",
    "applied_slot",
    "chosen_slot",
    "age_ms",
    "zxid",
    "digest",
    "digest_slot",
    "snapshot_slot",
    "sessions",
    "connections",
    "outstanding",
    "znodes",
    "watches",
    "log_bytes",
    "last_election",
    "measures",
    "feature_level",
    "supported_level",
    "version",
    "compiled",
    "io_uring",
    "insecure",
    "dangers",
    "tls",
    "uptime_ms",
    "election_timeout_ms",
    "peers",
)
"""The keys in the document of `/status` and of the word `synd`."""

REFUSED: Final = frozenset(
    {
        b"conf",
        b"cons",
        b"crst",
        b"dirs",
        b"dump",
        b"gtmk",
        b"hash",
        b"srst",
        b"stmk",
        b"wchc",
        b"wchp",
        b"wchs",
    }
)

SPOKEN_VERSION: Final = "3.8.0"
"""ZooKeeper's version whose protocol synod implements, for clients that read it from `envi` or `srvr`."""

VERSION: Final = f"{SPOKEN_VERSION}-synod-{__version__}"


@dataclass(frozen=True, slots=True)
class ClientLine:
    """One connection, as `stat` and `cons` list it.

    Args:
        session: its id; 0 without one.
        queued: number of unanswered requests.
        received: number of received requests.
        since_ms: when it was opened, in milliseconds since 1970.
    """

    address: str
    port: int
    session: int
    queued: int
    received: int
    timeout_ms: int
    since_ms: int

    def __str__(self) -> str:
        counts = f"queued={self.queued},recved={self.received},sent={self.received - self.queued}"
        return f" /{self.address}:{self.port}[{int(self.session != 0)}]({counts}"


def answer(word: bytes, status: Mapping[str, object], clients: Sequence[ClientLine]) -> bytes:
    """The answer to a four-letter word. The connection is closed after it.

    Args:
        word: a member of `ANSWERED` or `REFUSED`.
        status: from `Host.status`.
        clients: the connected clients.
    """
    if word == b"ruok":
        return b"imok"
    if word == b"synd":
        return json.dumps(status_document(status)).encode() + b"\n"
    if word == b"isro":
        return b"ro" if status["read_only"] else b"rw" if status["readable"] else b"null"
    if word not in ANSWERED:
        return f"{word.decode()} is not executed because it is not in the whitelist.\n".encode()
    if word == b"envi":
        return _lines(_environment(), "=", "Environment:")
    if not status["readable"]:
        return NOT_SERVING
    mode = {"leader": "leader", "follower": "follower"}.get(str(status["role"]), "observer")
    if status["members"] == 1:
        mode = "standalone"
    if word == b"mntr":
        return _lines(_monitored(status, mode), "\t")
    head = f"Zookeeper version: {VERSION}, built on python\n"
    if word == b"stat":
        head += "Clients:\n" + "".join(f"{client})\n" for client in clients)
        head += "\n"
    latency = status["latency"]
    assert isinstance(latency, Latency)
    body = {
        "Latency min/avg/max": f"{latency.min // 1000}/{latency.mean / 1000:.4g}/{latency.max // 1000}",
        "Received": status["received"],
        "Sent": status["sent"],
        "Connections": status["connections"],
        "Outstanding": status["outstanding"],
        "Zxid": f"0x{status['zxid']:x}",
        "Mode": mode,
        "Node count": status["znodes"],
    }
    return head.encode() + _lines(body, ": ")


def status_document(status: Mapping[str, object]) -> dict[str, object]:
    """The part of `Host.status` that `/status` shows."""
    return {key: status[key] for key in STATUS}


def _monitored(status: Mapping[str, object], mode: str) -> dict[str, object]:
    """The values of `mntr`. All keys begin with `zk_`, because Telegraf ignores others."""
    latency = status["latency"]
    assert isinstance(latency, Latency)
    found: dict[str, object] = {
        "zk_version": VERSION,
        "zk_server_state": mode,
        "zk_avg_latency": f"{latency.mean / 1000:.4f}",
        "zk_max_latency": latency.max // 1000,
        "zk_min_latency": latency.min // 1000,
        "zk_packets_received": status["received"],
        "zk_packets_sent": status["sent"],
        "zk_num_alive_connections": status["connections"],
        "zk_outstanding_requests": status["outstanding"],
        "zk_znode_count": status["znodes"],
        "zk_watch_count": status["watches"],
        "zk_ephemerals_count": status["ephemerals"],
        "zk_approximate_data_size": status["data_bytes"],
        "zk_open_file_descriptor_count": open_files_count(),
        "zk_max_file_descriptor_count": open_files_limit() or -1,
        "zk_uptime": status["uptime_ms"],
        "zk_global_sessions": status["sessions"],
        "zk_synod_applied_slot": status["applied_slot"],
        "zk_synod_id": status["id"],
        "zk_synod_http": status["http"],
    }
    if mode == "leader":
        peers, synced = status["peers"], status["synced"]
        assert isinstance(peers, list)
        assert isinstance(synced, dict)
        found["zk_quorum_size"] = status["voters"]
        found["zk_learners"] = len(peers)
        found["zk_synced_followers"] = synced["followers"]
        found["zk_synced_observers"] = synced["observers"]
    return found


def _environment() -> dict[str, object]:
    system = platform.uname()
    return {
        "zookeeper.version": f"{VERSION}, built on python",
        "host.name": system.node,
        "python.version": platform.python_version(),
        "os.name": system.system,
        "os.arch": system.machine,
        "os.version": system.release,
        "user.name": user_name(),
    }


def _lines(values: Mapping[str, object], between: str, head: str = "") -> bytes:
    first = f"{head}\n" if head else ""
    return (first + "".join(f"{key}{between}{value}\n" for key, value in values.items())).encode()
