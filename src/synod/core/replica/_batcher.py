"""Group commit: while one batch is synced and replicated, the leader collects the requests for the next one here."""

from __future__ import annotations

from collections import deque

from synod.base import Ballot, ReplicaId
from synod.core.tree import encode_batch, encode_proposer, group_header


class Batcher:
    """Commands that wait for a slot, in the order in which they came.

    `items` counts the requests of clients among them, `items_taken` those of the last batch.

    The check for duplicates only saves slots: the state machine has the one that is relied on.
    """

    __slots__ = ("_bytes_max", "_queued", "_urgent", "_waiting", "added", "bytes", "items", "items_taken", "taken")

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._waiting: deque[tuple[bytes, int]] = deque()
        self.items = 0
        self.items_taken = 0
        self._urgent: deque[bytes] = deque()
        self._queued: dict[ReplicaId, tuple[int, int]] = {}
        self.bytes = 0
        self.added = self.taken = 0
        """Groups that have come, and those that went into a batch, since this object was made."""

    def __bool__(self) -> bool:
        return self.bytes > 0

    @property
    def urgent(self) -> bool:
        """Whether commands of the leader's own wait."""
        return bool(self._urgent)

    @property
    def full(self) -> bool:
        """Whether enough for a whole batch waits, so that nothing is gained by waiting for more."""
        return self.bytes >= self._bytes_max

    @property
    def as_many_again(self) -> bool:
        """Whether as many items of clients wait as the last batch held: under a steady load, all that will come soon."""
        return self.items >= self.items_taken

    def clear(self) -> None:
        """Forget everything: this replica leads no longer, and origins send their groups to the next leader."""
        self.taken = self.added
        self._waiting.clear()
        self._urgent.clear()
        self._queued.clear()
        self.items = self.items_taken = 0
        self.bytes = 0

    def add_group(self, group: bytes, applied: dict[ReplicaId, tuple[int, int]]) -> bool:
        """Take a group unless it waits here already or has been applied.

        Args:
            group: as its origin encoded it.
            applied: the state machine's (boot, seq) per origin.

        Returns:
            False when the group leaves a gap after those before it: its origin must send again.
        """
        origin, boot, seq, items = group_header(group)
        known = max(self._queued.get(origin, (0, 0)), applied.get(origin, (0, 0)))
        if (boot, seq) <= known:
            return True
        if seq != (known[1] + 1 if boot == known[0] else 1):
            return False
        self._queued[origin] = (boot, seq)
        self._waiting.append((group, items))
        self.added += 1
        self.items += items
        self.bytes += len(group)
        return True

    def add_command(self, command: bytes) -> None:
        """Take a command of the leader's own; it goes before the groups of clients."""
        self._urgent.append(command)
        self.bytes += len(command)

    def take(self, *, feature_level: int, cell_time_ms: int, wall_ms: int, proposer: Ballot | None = None) -> bytes:
        """Close the next batch: at least one command, and no more than the bound beyond that.

        With a `proposer`, the batch is void if it is chosen after another leader has taken over.
        """
        commands: list[bytes] = []
        size = 0
        urgent, waiting, before = self._urgent, self._waiting, self.items
        while urgent and (not commands or size + len(urgent[0]) <= self._bytes_max):
            commands.append(urgent[0])
            size += len(urgent.popleft())
        # No group of a client goes before a command that has found no room here: see `Leadership._log_verdict`.
        while waiting and not urgent and (not commands or size + len(waiting[0][0]) <= self._bytes_max):
            group, items = waiting.popleft()
            self.taken += 1
            commands.append(group)
            size += len(group)
            self.items -= items
        self.items_taken = before - self.items
        self.bytes -= size
        if proposer is not None:
            commands.append(encode_proposer(proposer))
        return encode_batch(feature_level=feature_level, cell_time_ms=cell_time_ms, wall_ms=wall_ms, commands=commands)
