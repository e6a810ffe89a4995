"""ZooKeeper's four-letter words: text commands such as `ruok` and `mntr`, sent to the client port instead of a connect request.

Operators, load balancers and monitoring agents use them. Start with `respond`.

Ref: Apache ZooKeeper 3.8 administrator's guide, "The Four Letter Words".

Differs: there are no trace masks, and counters cannot be reset. `cons` shows ZooKeeper's initial values for each
connection's latency, because a replica measures latency only across all connections.
"""

import contextlib
import json
import platform
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from synod.base import MILLISECOND
from synod.core.replica import Replica, proved
from synod.runtime.platform import open_files_count, open_files_limit, user_name
from synod.runtime.version import __version__

from ._clients import ClientConnection
from ._config import PATH_WORDS, Config
from ._host import Host
from ._status import HostStatus, host_status, status_document

ANSWERED: Final = frozenset({b"ruok", b"srvr", b"mntr", b"stat", b"isro", b"envi", b"synd"})
"""ZooKeeper's words, and synod's own `synd`: it returns the document of `/status` on the port for clients. `SHOWN` has
others."""

OPEN: Final = frozenset({b"ruok", b"isro"})
"""Answered without a login even where one is required, because probes and ZooKeeper's clients send them."""

NO_LOGIN: Final = b"the cell requires a login, and this connection has none\n"

NOT_SERVING: Final = b"This ZooKeeper instance is not currently serving requests\n"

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


SHOWN: Final = frozenset({b"conf", b"cons", b"dirs", b"wchs", b"dump", b"wchc", b"wchp"})

_OF_WATCHES: Final = frozenset({b"wchs", b"wchc", b"wchp"})
"""The words that need a list of all watches. Making it blocks the replica, so the other words skip it."""

_UNMEASURED: Final = "lzxid=0xffffffffffffffff,lresp=0,llat=0,minlat=0,avglat=0,maxlat=0"
"""What ZooKeeper shows for a connection that has asked nothing. A replica does not measure single connections."""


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


def respond(host: Host, client: ClientConnection, word: bytes, rest: bytes) -> bytes | None:
    """Return the response to a connection's first four bytes, or None if they are not a four-letter word.

    A client can log in by sending `name:token` and a newline after the word, which is `rest`.
    """
    if word not in ANSWERED and word not in REFUSED:
        return None
    replica = host.replica
    if word not in OPEN:
        proof = proved(replica.tree, "digest", rest.strip())
        if host.config.login_required and not client.may_ask and not proof.user:
            return NO_LOGIN
        if word not in ANSWERED and proof.rights is not None and not proof.rights.reads_everywhere:
            return f"{proof.rights.explain(proof.user.decode(errors='replace'))}\n".encode()
    if word == b"ruok":
        return b"imok"
    if word == b"isro":  # needs no login, so it must stay cheap: do not compute the whole status
        frontend = replica.frontend
        only_reads = replica.paxos.read_only or (
            frontend.read_only_sessions.isolated and not frontend.read_only_sessions.cannot_serve
        )
        return b"ro" if only_reads else b"rw" if replica.can_read else b"null"
    if word == b"synd":
        host.port_checks.request()
    if word in SHOWN and word.decode() not in PATH_WORDS - {*host.config.words}:
        if not replica.can_read:
            return NOT_SERVING
        return _from_state(word, host.config, replica, _client_lines(host), host.disk.log_bytes)
    return _from_status(word, host_status(host), _client_lines(host))


def _client_lines(host: Host) -> list[ClientLine]:
    known, began_ms = host.replica.frontend.connections, host.clock_origin_ms()
    return [
        ClientLine(
            client.address,
            client.port,
            session=c.session,
            queued=c.outstanding,
            received=c.received,
            timeout_ms=c.timeout_ms,
            since_ms=began_ms + c.opened_at // MILLISECOND,
        )
        for conn, client in host.clients.open.items()
        if (c := known.get(conn)) is not None
    ]


def _from_status(word: bytes, status: HostStatus, clients: Sequence[ClientLine]) -> bytes:
    """The answer to a four-letter word. The connection is closed after it.

    Args:
        word: a member of `ANSWERED` or `REFUSED` that is not `OPEN`.
        status: from `host_status`.
        clients: the connected clients.
    """
    if word == b"synd":
        return json.dumps(status_document(status)).encode() + b"\n"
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


def _monitored(status: HostStatus, mode: str) -> dict[str, object]:
    """The values of `mntr`. All keys begin with `zk_`, because Telegraf ignores others."""
    latency = status["latency"]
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


def _from_state(word: bytes, config: Config, replica: Replica, clients: Sequence[ClientLine], log_bytes: int) -> bytes:
    """The answer to a member of `SHOWN`. The connection is closed after it."""
    watched = replica.tree.watches.listed() if word in _OF_WATCHES else []
    by_path: dict[bytes, list[int]] = {}
    for session, paths in watched:
        for path in paths:
            by_path.setdefault(path, []).append(session)
    if word == b"conf":
        return "\n".join(_settings(config, replica, log_bytes)).encode()
    if word == b"cons":
        lines = [*map(_connection, clients), ""]
    elif word == b"dirs":
        lines = [f"datadir_size: {_snapshot_bytes(config)}", f"logdir_size: {log_bytes}"]
    elif word == b"wchs":
        lines = [
            f"{len(watched)} connections watching {len(by_path)} paths",
            f"Total watches:{sum(len(paths) for _, paths in watched)}",
        ]
    elif word == b"wchc":
        lines = [line for session, paths in watched for line in (f"0x{session:x}", *(f"\t{_text(p)}" for p in paths))]
        lines.append("")
    elif word == b"wchp":
        lines = [line for path, ids in by_path.items() for line in (_text(path), *(f"\t0x{id_:x}" for id_ in ids))]
        lines.append("")
    else:
        lines = _sessions(replica)
    return "".join(f"{line}\n" for line in lines).encode()


def _text(path: bytes) -> str:
    return path.decode(errors="replace")


def _connection(client: ClientLine) -> str:
    if not client.session:
        return f"{client})"
    return f"{client},sid=0x{client.session:x},lop=NA,est={client.since_ms},to={client.timeout_ms},{_UNMEASURED})"


def _snapshot_bytes(config: Config) -> int:
    """Size of the snapshots on the disk; 0 for a cell in memory."""
    size = 0
    for path in Path(config.data_dir).glob("snapshot-*.snap"):
        with contextlib.suppress(OSError):  # it was just deleted
            size += path.stat().st_size
    return size


def _settings(config: Config, replica: Replica, log_bytes: int) -> list[str]:
    """The settings by ZooKeeper's names, and the members."""
    member = replica.configuration.member(replica.id)
    ticks = config.election_timeout_ms // config.heartbeat_ms
    settings = {
        "clientPort": config.client.port,
        "secureClientPort": -1 if config.tls is None else config.client.port,
        "dataDir": config.data_dir,
        "dataDirSize": _snapshot_bytes(config),
        "dataLogDir": config.data_dir,
        "dataLogSize": log_bytes,
        "tickTime": config.heartbeat_ms,
        "maxClientCnxns": config.limits.connections_per_address,
        "minSessionTimeout": config.timeout_ms_min,
        "maxSessionTimeout": config.timeout_ms_max,
        "clientPortListenBacklog": -1,
        "serverId": config.id,
        "initLimit": ticks,
        "syncLimit": ticks,
        "electionAlg": 3,
        "electionPort": config.peer.port,
        "quorumPort": config.peer.port,
        "peerType": 0 if member is not None and member.role == "voter" else 1,
    }
    members = replica.tree.members().decode(errors="replace")
    return [*(f"{key}={value}" for key, value in settings.items()), "membership: ", *members.splitlines()]


def _sessions(replica: Replica) -> list[str]:
    """The sessions by timeout, and those that own ephemerals."""
    sessions = replica.tree.sessions
    owners = [session for session in sessions.values() if session.ephemerals]
    lines = ["SessionTracker dump:", f"Global Sessions({len(sessions)}):"]
    lines += [f"0x{session.id:x}\t{session.timeout_ms}ms" for session in sessions.values()]
    lines += ["ephemeral nodes dump:", f"Sessions with Ephemerals ({len(owners)}):"]
    for session in owners:
        lines += [f"0x{session.id:x}:", *(f"\t{_text(path)}" for path in sorted(session.ephemerals))]
    return lines
