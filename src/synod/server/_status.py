"""The parts of `/status`, `/readyz` and the operator's answers that come from the core."""

from __future__ import annotations

from synod.base import MILLISECOND
from synod.core.replica import Replica


def replica_status(replica: Replica) -> dict[str, object]:
    """The values of `/status` that the core knows."""
    paxos, tree, age = replica.paxos, replica.tree, replica.state_age
    return {
        "id": replica.id,
        "cell_id": replica.first.cell_id,
        "role": replica.role,
        "leader": paxos.leader,
        "ballot": [paxos.ballot.round, paxos.ballot.replica],
        "applied_slot": tree.slot,
        "chosen_slot": paxos.chosen_mark,
        "age_ms": None if age is None else -(-age // MILLISECOND),
        "zxid": tree.zxid,
        "digest": tree.digest().to_bytes(16, "big").hex(),
        "digest_slot": tree.digest_slot,
        "sessions": len(tree.sessions),
        "connections": len(replica.front.connections),
        "read_only": replica.front.read_only,
        "feature_level": tree.feature_level,
        "supported_level": tree.supported_level,
        "snapshot_slot": replica.snapshot_slot,
        "peers": peer_status(replica),
    }


def peer_status(replica: Replica) -> list[dict[str, object]]:
    """The state of the other members. `connected` alone says little: a process that hangs stays connected."""
    known: list[dict[str, object]] = []
    for member in replica.configuration.members:
        if member.id != replica.id:
            silence = replica.paxos.silence(member.id)
            hello = replica.peers.hellos.get(member.id)
            known.append(
                {
                    "id": member.id,
                    "address": member.address,
                    "client": "" if hello is None else hello.client,
                    "http": "" if hello is None else hello.http,
                    "connected": member.id in replica.peers.connected,
                    "lag": replica.paxos.lag(member.id),
                    "silent_ms": None if silence is None else silence // MILLISECOND,
                }
            )
    return known


def why_not_ready(replica: Replica) -> str:
    """The reason why a replica serves no reads."""
    if replica.stopped is not None:
        return f"this replica stops: {replica.stopped}"
    if replica.outdated is not None:
        return replica.outdated
    if not replica.admitted:
        return replica.voting.why_not()
    if not replica.voting.has_room:
        return "there is no room on the disk"
    if replica.is_damaged:
        return "data on this disk is damaged, and the peers have not supplied it yet"
    return "no leader with a quorum is heard"
