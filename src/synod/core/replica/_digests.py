"""Detects diverged replicas by comparing digests of their states at the same slot.

Equal logs produce equal states, so a mismatch means a bug or a memory error. Continuing would spread the damage. A
replica that a quorum contradicts stops with a report. If no digest has a quorum, all replicas stop.

A digest covers all znodes and sessions, at every 1,024th slot. The report names the slot and both digests. Only changed
data is hashed again, so memory that was corrupted, and not written since, is detected at the next start.
"""

from typing import Final

from synod.base import MILLISECOND, Micros, ReplicaId, Slot
from synod.core.tree import Tree

SLOTS_KEPT_MAX: Final = 8
"""Maximum number of slots whose reports are kept. A digest is due every 1,024 slots, and peers are rarely one behind."""

ZNODES_PER_STEP: Final = 500
"""Hashing this many small znodes, or one large one, takes about a millisecond: what a turn of the host can spare."""

STEP_GAP: Final = 5 * MILLISECOND
"""Minimum time between two such steps. With a step for every slot, hashing a million znodes, as after a start, took a
core of every replica for seconds, all at the same time; with this gap it takes a fifth of a core for ten seconds."""

IDLE_STEP_GAP: Final = 10 * MILLISECOND
"""Maximum time between two steps while there are no writes."""


class DigestBoard:
    """Collects the reported digests by slot and replica, and compares them."""

    __slots__ = ("_by_slot", "_me", "voters")

    def __init__(self, me: ReplicaId, voters: tuple[ReplicaId, ...]) -> None:
        self._me = me
        self.voters = voters
        self._by_slot: dict[Slot, dict[ReplicaId, bytes]] = {}

    def set_voters(self, voters: tuple[ReplicaId, ...]) -> None:
        """Count the reports of these voters after a membership change."""
        self.voters = voters

    def report(self, replica: ReplicaId, slot: Slot, digest: bytes, *, keep: Slot = 0) -> str | None:
        """Take a report; returns why this replica must stop, or None.

        A replica that reports a slot twice reports the same digest, or was restarted in between. The reports of the slot
        `keep` stay however many follow: a backup waits for them.
        """
        self._by_slot.setdefault(slot, {})[replica] = digest
        while len(self._by_slot) > SLOTS_KEPT_MAX:
            del self._by_slot[min(held for held in self._by_slot if held != keep)]
        board = self._by_slot.get(slot)
        return None if board is None else self._find_mismatch(slot, board)

    def agreed(self, slot: Slot) -> bool:
        """Whether a quorum, this replica included, reported one digest for a slot."""
        board = self._by_slot.get(slot, {})
        mine = board.get(self._me)
        same = sum(mine is not None and board.get(voter) == mine for voter in self.voters)
        return 2 * same > len(self.voters)

    def _find_mismatch(self, slot: Slot, board: dict[ReplicaId, bytes]) -> str | None:
        mine = board.get(self._me)
        if mine is None:
            return None
        quorum = len(self.voters) // 2 + 1
        tally: dict[bytes, int] = {}
        for voter in self.voters:
            if voter in board:
                tally[board[voter]] = tally.get(board[voter], 0) + 1
        others = sorted(voter for voter in self.voters if board.get(voter, mine) != mine)
        if not others or tally.get(mine, 0) >= quorum:
            return None
        for other, count in tally.items():
            if count >= quorum:
                return (
                    f"its state has diverged: at slot {slot} it has the digest {mine.hex()}, but a quorum of the cell "
                    f"has {other.hex()}. Replace the replica with `synod member replace`"
                )
        if len(tally) > 1 and sum(tally.values()) == len(self.voters):
            return (
                f"the replicas disagree about the state at slot {slot}, and no quorum agrees on one digest (this "
                f"replica has {mine.hex()}). Restore the cell from a backup"
            )
        return None


class DigestSchedule:
    """Paces the incremental computation of this replica's digest.

    Args:
        reported: the slot of the latest digest that was reported, or that the initial state already had.
    """

    __slots__ = ("_next", "reported")

    def __init__(self, reported: Slot, now: Micros) -> None:
        self.reported = reported
        self._next = now

    def state_replaced(self, digest_slot: Slot) -> None:
        """Continue from a peer's snapshot, whose latest digest needs no report."""
        self.reported = digest_slot

    def step(self, tree: Tree, now: Micros) -> bytes | None:
        """Continue a digest that was begun; returns it once it is complete."""
        # A freeze completes the digest before it. Report that one first: a step could replace it, and a backup may need it.
        if tree.digest_slot == self.reported and tree.digest_pending and now >= self._next:
            self._next = now + STEP_GAP
            tree.digest_step(ZNODES_PER_STEP)
        if tree.digest_slot == self.reported:
            return None
        self.reported = tree.digest_slot
        return tree.digest().to_bytes(16, "big")
