"""Majority quorums, as pure functions of the voters and their votes.

Any two quorums of the same voters have a voter in common. The safety of Paxos depends on this property.

Ref: Lamport 1998 s2.1 (B2: any two ballots' quorums have a member in common).
"""

from collections.abc import Collection
from typing import Literal

from synod.base import ReplicaId

type Verdict = Literal["pending", "won", "lost"]


def quorum_size(voters: int) -> int:
    """The smallest number of voters of which any two sets intersect: a majority."""
    return voters // 2 + 1


def is_quorum(agreeing: Collection[ReplicaId], voters: tuple[ReplicaId, ...]) -> bool:
    """Whether `agreeing` contains a quorum of the voters. Replicas that are not voters do not count."""
    need = quorum_size(len(voters))
    if len(agreeing) < need:
        return False
    for voter in voters:
        if voter in agreeing:
            need -= 1
    return need <= 0


def verdict(yes: Collection[ReplicaId], no: Collection[ReplicaId], voters: tuple[ReplicaId, ...]) -> Verdict:
    """Return the outcome of a vote so far. It is `lost` once too few voters remain to form a quorum in favor."""
    if is_quorum(yes, voters):
        return "won"
    possible = [voter for voter in voters if voter not in no]
    return "pending" if is_quorum(possible, voters) else "lost"


def quorum_mark(reached: dict[ReplicaId, int], voters: tuple[ReplicaId, ...]) -> int:
    """The highest mark that a quorum of the voters has reached; a voter that is not in `reached` is at 0."""
    marks = [reached.get(voter, 0) for voter in voters]
    marks.sort()
    return marks[-quorum_size(len(voters))]
