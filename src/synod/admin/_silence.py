"""Which members are unresponsive, according to the others. A connection alone says little: a process that hangs stays connected."""

from collections.abc import Sequence
from typing import Final, TypedDict

from ._status import MemberContact, MemberList, ReplicaStatus

HANGS_MS: Final = 10_000
"""A disk or a log that accepts nothing for this long hangs. A busy one stalls for a few seconds."""


class SilentMember(TypedDict):
    """A member that gave no status, and the replicas that are connected to it. See `silence_ms` for `silent_ms`."""

    id: int
    peer_address: str
    connected_to: list[int]
    silent_ms: int | None


def silence_ms(peer: MemberContact, reporter: ReplicaStatus | MemberList) -> int:
    """Return the time since the leader last heard from a peer; 0 if that is within the reporter's election timeout."""
    silent_ms = peer["silent_ms"] or 0
    return silent_ms if silent_ms > reporter["election_timeout_ms"] else 0


def silent_members(statuses: Sequence[ReplicaStatus]) -> list[SilentMember]:
    """Return the members that these statuses name, and whose own status is not among them."""
    known = {status["id"] for status in statuses}
    silent: dict[int, SilentMember] = {}
    for status in statuses:
        for peer in status["peers"]:
            if peer["id"] not in known:
                unheard = SilentMember(id=peer["id"], peer_address=peer["address"], connected_to=[], silent_ms=None)
                entry = silent.setdefault(peer["id"], unheard)
                if peer["connected"]:
                    entry["connected_to"].append(status["id"])
                entry["silent_ms"] = silence_ms(peer, status) or entry["silent_ms"]
    return [silent[id_] for id_ in sorted(silent)]
