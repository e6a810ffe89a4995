"""One backup under way: which slot it is of, and what is still missing of it.

A backup is a snapshot of this replica, of a slot for which the replicas compared digests. It goes like this:

1. The leader is asked up to where everything is chosen, as for a linearizable read. Every write that was acknowledged
   before the backup began lies at or below that mark.
2. A logged command makes all replicas take their digest at one slot. This replica asks for such commands until one is
   applied at or above the mark, at a moment when it can begin a snapshot at that very slot.
3. The snapshot is written as any other, the digest is computed, and a quorum reports the same one.

A peer skips a digest while it has much of an earlier one to hash, and a report is lost with its connection. So this
replica asks for further digests while it waits. If a quorum agrees on a later one first, it goes back to step 2.

Nothing here blocks: reads and writes go on.
"""

from __future__ import annotations

from typing import Final

from synod.base import SECOND, Micros, Slot
from synod.core.tree import Tree

MARK_AGAIN_AFTER: Final = SECOND
"""Time after which another digest is asked for: the leader may have changed, or this replica could not begin a
snapshot."""

TRIES_MAX: Final = 5
"""Maximum number of slots at which one backup begins: each try writes a whole snapshot."""


class Backup:
    """The progress of the backup. `error` says why there will be none.

    Invariant: `slot` is 0 until the walk begins, and everything about the state is of that slot.
    """

    __slots__ = (
        "after",
        "agreed",
        "ask",
        "digest",
        "error",
        "level",
        "mark_at",
        "saved",
        "sessions",
        "slot",
        "taken_ms",
        "tries",
        "znodes",
        "zxid",
    )

    def __init__(self, ask: int, now: Micros, wall_ms: int) -> None:
        self.ask = ask
        self.taken_ms = wall_ms
        self.after: Slot | None = None
        self.mark_at = now
        self.slot: Slot = 0
        self.zxid = 0
        self.znodes = 0
        self.sessions = 0
        self.level = 0
        self.digest: bytes | None = None
        self.agreed = False
        self.saved = False
        self.tries = 1
        self.error: str | None = None

    def read_index_known(self, slot: Slot) -> None:
        """Record the slot at or below which all writes from before the backup are."""
        self.after = slot

    def digest_requested(self, now: Micros) -> None:
        """Record that the leader was asked to log a digest."""
        self.mark_at = now + MARK_AGAIN_AFTER

    def begin(self, tree: Tree) -> None:
        """Record the state whose snapshot becomes the backup."""
        self.slot, self.zxid, self.level = tree.slot, tree.zxid, tree.feature_level
        self.znodes, self.sessions = tree.znodes, len(tree.sessions)

    def snapshot_saved(self, slot: Slot) -> None:
        """Record the latest durable snapshot. If that is not the backup's snapshot, the disk had no space for it."""
        if self.slot and not self.saved:
            self.saved = slot == self.slot
            if not self.saved:
                self.fail("there is no room on the disk for another snapshot")

    def digest_computed(self, digest: bytes) -> None:
        """Record this replica's digest of the backup's slot."""
        self.digest = digest

    def digest_confirmed(self) -> None:
        """Record that a quorum has reported the same digest."""
        self.agreed = True

    def fail(self, reason: str) -> None:
        """Record why there will be no backup."""
        self.error = reason

    def begin_again(self) -> None:
        """Wait for another slot, since no quorum will confirm the digest of this one."""
        if self.tries == TRIES_MAX:
            self.error = f"no quorum has reported its digest at any of {TRIES_MAX} slots"
            return
        self.tries += 1
        self.slot, self.digest, self.saved = 0, None, False

    @property
    def wants_mark(self) -> bool:
        """Whether this backup waits for a slot whose digest all replicas take."""
        return self.after is not None and not self.slot and self.error is None

    @property
    def lacks_quorum(self) -> bool:
        """Whether only the digests of the peers are missing."""
        return self.saved and self.digest is not None and not self.agreed and self.error is None

    @property
    def complete(self) -> bool:
        """Whether the snapshot is durable here, and a quorum has the same digest at its slot."""
        return self.saved and self.agreed and self.digest is not None and self.error is None
