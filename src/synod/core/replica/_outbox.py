"""Client writes that this replica has forwarded and that are not applied yet.

The replica that receives a write is its *origin*. Everything that an origin forwards forms one ordered stream of
groups, numbered 1, 2, 3, ... under its boot count. The tree applies a group only if it is exactly the next one from
that origin. Resending is therefore always safe: to a new leader, after a lost connection, or after a timeout.
"""

from collections import deque
from collections.abc import Callable

from synod.base import Micros, ReplicaId, invariant
from synod.core.tree import PASSWORD_HASH_BYTES, encode_attach, encode_group, void_attach

from ._options import GROUP_BYTES_MAX


class Outbox:
    """The unapplied tail of this replica's stream of groups.

    Invariant: the groups are contiguous, and the first one follows the last applied group.
    """

    __slots__ = (
        "_boot",
        "_draw_secret",
        "_groups",
        "_id",
        "_moved_at",
        "_next_unsent",
        "_sent",
        "_seq",
        "_under_way",
        "bytes",
    )

    def __init__(self, id_: ReplicaId, boot: int, draw_secret: Callable[[int], bytes]) -> None:
        self._draw_secret = draw_secret
        self._id = id_
        self._boot = boot
        self._seq = 0
        self._groups: deque[tuple[int, bytes]] = deque()
        self._sent: (
            dict[int, set[bytes]] | None
        ) = {}  # each group in each form in which it was sent, until one is applied
        self._next_unsent = 1
        self._under_way = 0  # bytes of groups that the current leader was sent and that are not applied
        self._moved_at: Micros = 0
        self.bytes = 0

    def __len__(self) -> int:
        return len(self._groups)

    def seal(self, items: list[bytes], now: Micros) -> None:
        """Pack this turn's requests into numbered groups of at most `GROUP_BYTES_MAX`. A larger item travels alone."""
        if not self._groups:
            self._moved_at = now
        part: list[bytes] = []
        size = 0
        for item in items:
            if part and size + len(item) > GROUP_BYTES_MAX:
                self._add(part)
                part, size = [], 0
            part.append(item)
            size += len(item)
        if part:
            self._add(part)

    def _add(self, items: list[bytes]) -> None:
        self._seq += 1
        if self._sent is not None:
            # An item without effect, so that no group of an earlier life has the same bytes: see `holds`.
            items = [*items, encode_attach(-1, 0, self._draw_secret(PASSWORD_HASH_BYTES), 1)]
        group = encode_group(self._id, self._boot, self._seq, items)
        self._groups.append((self._seq, group))
        self.bytes += len(group)

    def withdraw(self, attachment: bytes, after: int) -> None:
        """Make an attachment void whose connection is gone.

        Copies of its group may have been sent: the one that is chosen first takes effect, on all replicas.

        Args:
            attachment: the item.
            after: the last group that was made before the item came.
        """
        if not self._groups:
            return
        for at in range(max(0, after + 1 - self._groups[0][0]), len(self._groups)):
            seq, group = self._groups[at]
            if attachment in group:
                self._groups[at] = (seq, group.replace(attachment, void_attach(attachment), 1))
                return

    @property
    def has_unsent(self) -> bool:
        """Whether there is a group that the current leader has not been sent."""
        return self._next_unsent <= self._seq and bool(self._groups)

    def unsent(self, window: int) -> list[bytes]:
        """Return the groups that the current leader has not been sent, and count them as sent.

        Args:
            window: maximum number of bytes in flight. Further groups wait until some are applied.
        """
        found: list[bytes] = []
        if not self.has_unsent:
            return found
        at = max(0, self._next_unsent - self._groups[0][0])
        while at < len(self._groups) and self._under_way < window:
            seq, group = self._groups[at]
            if self._sent is not None:
                self._sent.setdefault(seq, set()).add(group)
            found.append(group)
            self._under_way += len(group)
            at += 1
        self._next_unsent = self._groups[0][0] + at
        return found

    def send_again(self) -> None:
        """Send everything again: the leader is another, or its connection was lost."""
        self._under_way = 0
        if self._groups:
            self._next_unsent = self._groups[0][0]

    @property
    def last(self) -> int:
        """The number of the last group; 0 before the first."""
        return self._seq

    def holds(self, seq: int, batch: bytes) -> bool:
        """Whether the first group that waits has this number, and a batch has it as it was sent; until one is applied."""
        if self._sent is None or not self._groups or self._groups[0][0] != seq:
            return False
        return any(group in batch for group in self._sent.get(seq, set()))

    def applied(self, seq: int, now: Micros) -> None:
        """Drop the group `seq`, which the tree has applied."""
        invariant(bool(self._groups) and self._groups[0][0] == seq, "groups of an origin are applied in order")
        self._sent = None
        self._forget_first()
        self._moved_at = now

    def _forget_first(self) -> None:
        seq, group = self._groups.popleft()
        self.bytes -= len(group)
        if self._sent is not None:
            self._sent.pop(seq, None)
        if seq < self._next_unsent:
            self._under_way -= len(group)

    def skip_to(self, applied: tuple[int, int]) -> None:
        """Forget groups that a snapshot holds already.

        Args:
            applied: the (boot, seq) that the state knows of this origin.
        """
        boot, seq = applied
        while boot == self._boot and self._groups and self._groups[0][0] <= seq:
            self._forget_first()

    def stuck_since(self) -> Micros | None:
        """Since when the first group waits, or None when none does."""
        return self._moved_at if self._groups else None

    def restart_timer(self, now: Micros) -> None:
        """Count the wait of the first group from now."""
        self._moved_at = now
