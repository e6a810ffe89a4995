"""ZooKeeper's four-letter words that show settings, connections, watches and sessions.

Ref: Apache ZooKeeper 3.8 administrator's guide, "The Four Letter Words".
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from synod.core.replica import Replica

from ._config import Config
from ._words import ClientLine

SHOWN: Final = frozenset({b"conf", b"cons", b"dirs", b"wchs", b"dump", b"wchc", b"wchp"})

_OF_WATCHES: Final = frozenset({b"wchs", b"wchc", b"wchp"})
"""The words that need a list of all watches. Making it blocks the replica, so the other words skip it."""

_UNMEASURED: Final = "lzxid=0xffffffffffffffff,lresp=0,llat=0,minlat=0,avglat=0,maxlat=0"
"""What ZooKeeper shows for a connection that has asked nothing. A replica does not measure single connections."""


def show(word: bytes, config: Config, replica: Replica, clients: Sequence[ClientLine], log_bytes: int) -> bytes:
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
