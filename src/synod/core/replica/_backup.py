"""The progress of an online backup.

A backup is a snapshot of this replica at a slot whose digest a quorum has confirmed. It takes three steps:

1. The replica requests a read index, as for a linearizable read. Every write that was acknowledged before the backup
   started is at or below that slot.
2. A logged command makes all replicas compute their digest at one slot. The replica requests such commands until one is
   applied at or above the read index, at a moment when a snapshot can start at exactly that slot.
3. The snapshot is written as usual, the digest is computed, and a quorum reports the same digest.

A peer skips a digest while it is still hashing much of an earlier one, and a report is lost if its connection breaks.
So the replica requests further digests while it waits. If a quorum agrees on a later digest first, the backup returns
to step 2.

Reads and writes continue throughout.
"""

from typing import Final

from synod.base import SECOND, Micros, Slot
from synod.core.tree import Tree

MARK_AGAIN_AFTER: Final = SECOND
"""Time after which another digest is asked for: the leader may have changed, or this replica could not begin a
snapshot."""

TRIES_MAX: Final = 5
"""Maximum number of slots at which one backup begins: each try writes a whole snapshot."""


class Backup:
    """The state of one backup in progress. `error` is set if it has failed.

    Invariant: `slot` is 0 until the snapshot starts, and all fields that describe the state refer to that slot.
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
                self.fail("there is not enough disk space for another snapshot")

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
