"""Saves up to a thousand writes of `write_many` in one transaction, a *batch*.

`_batch_plan` reads the keys, and `_direct_commits` sends the transaction and finds out its outcome. A batch never waits for a lock and
reports no refusal. It returns such keys to its caller, whose single writes wait and explain.

    what happens                                   the keys                  later batches
    ---------------------------------------------  ------------------------  -----------------------------
    the marker fails                               go into the next batch    have a proof for each key
    another client has used one of many keys       go into the next batch    are smaller
    the same with few keys, or any other refusal   are written singly
    this system writes or locks during the batch                             are smaller, so that it waits less

Start with `BatchCommits.take` and `save`.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass, field
from typing import Final, Protocol

from synod.base import NotApplied, SynodError
from synod.framework.state.cell import CellStore
from synod.wire import Check

from ._batch_plan import BatchPlanner, Write
from ._direct_commits import DirectCommits, Rejected
from ._marker import Marker

_KEYS_MAX: Final = 1000  # with at most five operations for each, half of what a transaction may have
_KEYS_SHARED: Final = 250
_KEYS_MIN: Final = 64  # single writes fill transactions of this size too

_MARKER_KEYS_MIN: Final = 64
"""For fewer keys, a proof for each costs less than the vote that creates a marker."""

_BYTES_MAX: Final = 512 << 10  # half a frame
_PATHS_PER_KEY: Final = 4
_OPERATIONS_BYTES: Final = 150
"""A key takes at most about four times its path, and this much for the headers of its operations and its value."""


class LocalCalls(Protocol):
    """The single writes and locks of a system."""

    @property
    def entered(self) -> int:
        """How many have begun so far."""

    @property
    def used_locks(self) -> Container[str]:
        """The paths of the locks that they use or wait for now. It is false if there are none."""

    @property
    def is_closed(self) -> bool:
        """Whether the system sends no more writes."""


@dataclass(slots=True, eq=False)
class Batch:
    """Some writes of one call, and what has become of them.

    Attributes:
        writes: by the paths of their keys.
        is_last: whether the call has no further writes.
        is_withdrawn: set this to keep the transaction from being sent.
        sent_at: set while the transaction may have been applied.
        saved: the number of writes that the cell has confirmed.
        singles: the writes that need a write of their own.
        again: the writes that belong into the next batch.
    """

    writes: dict[str, Write]
    is_last: bool
    is_withdrawn: bool = False
    sent_at: float | None = None
    saved: int = 0
    singles: list[Write] = field(default_factory=list)
    again: list[Write] = field(default_factory=list)


class BatchCommits:
    """The batches of one system. They run one at a time, because each would fail the marker of another."""

    def __init__(self, store: CellStore, commits: DirectCommits, namespace: str, calls: LocalCalls) -> None:
        self.namespace = namespace
        self._key_path, self._commits, self._calls = store.layout.key_path, commits, calls
        self._marker = Marker(store, namespace)
        self._planner = BatchPlanner(store, namespace, self._marker)
        self._running = asyncio.Lock()
        self._keys_max = _KEYS_MAX

    def take(self, waiting: deque[Write]) -> Batch:
        """Remove the writes of the next batch from a call's queue."""
        writes: dict[str, Write] = {}
        size = 0
        while waiting and len(writes) < self._keys_max and size < _BYTES_MAX:
            write = waiting.popleft()
            writes[path := self._key_path(write.name)] = write
            size += len(write.state) + _PATHS_PER_KEY * len(path) + _OPERATIONS_BYTES
        return Batch(writes, is_last=not waiting)

    async def save(self, batch: Batch, fences: Sequence[str], ttl_s: Callable[[str], float | None] | None) -> None:
        """Try a batch once, and note the results in it. Do not cancel this, or the receipt's version is left unresolved.

        Args:
            batch: from `take`.
            fences: the znodes of the locks that the writes depend on.
            ttl_s: returns the own lifetime of a key, by its name. It is None if the call has no `ttl_s`.
        """
        async with self._running:
            entered = self._calls.entered
            try:
                if not batch.is_withdrawn:
                    await self._save(batch, fences, ttl_s)
            except SynodError:  # before the transaction was sent
                batch.singles = [*batch.writes.values()]
                self._marker.discard()
            if batch.is_withdrawn:
                self._marker.discard()
            if self._calls.entered != entered:
                self._keys_max = min(self._keys_max, _KEYS_SHARED)

    def end_call(self) -> None:
        """Discard the marker that a call may have left. A running batch does that itself, or its own call does."""
        if not self._running.locked():
            self._marker.discard()

    async def _save(self, batch: Batch, fences: Sequence[str], ttl_s: Callable[[str], float | None] | None) -> None:
        writes, marker = batch.writes, self._marker
        if used := self._calls.used_locks:  # a write must not pass the earlier calls for its key
            writes = {path: write for path, write in writes.items() if self._planner.lock_path(write) not in used}
            batch.singles += [write for path, write in batch.writes.items() if path not in writes]
        if not writes:
            return
        receipt = self._commits.current_receipt()
        if len(writes) >= _MARKER_KEYS_MIN or not batch.is_last:
            await marker.place()
        plan = await self._planner.plan(writes, ttl_s and [ttl_s(write.name) for write in writes.values()])
        batch.singles += plan.left_out
        if not plan.included:
            return
        proof = marker.proof(is_last=batch.is_last) if marker.is_placed else []
        conditions = [*proof, *map(Check, fences)]
        async with self._commits.in_use:
            await self._commits.prepare_batch(receipt)
            if batch.is_withdrawn:
                return
            if self._calls.is_closed:
                raise NotApplied("this system is closed")
            batch.sent_at = asyncio.get_running_loop().time()
            outcome = await self._commits.commit_batch(plan.write_id, [*conditions, *plan.changes()])
        if isinstance(outcome, Rejected):
            batch.sent_at = None
            is_worth_a_retry = self._learn_from(outcome, len(plan.included), len(proof), len(conditions))
            (batch.again if is_worth_a_retry else batch.singles).extend(plan.included)
        elif outcome is None:
            marker.discard()
        else:
            batch.saved = len(plan.included)
            self._keys_max = min(2 * self._keys_max, _KEYS_MAX)
            if proof:
                marker.note_applied(is_last=batch.is_last)

    def _learn_from(self, rejected: Rejected, keys: int, proof_count: int, condition_count: int) -> bool:
        """Adapt later batches, and return whether the same keys should be in one."""
        if rejected.failed_at is None:
            self._marker.discard()
            return False
        if rejected.failed_at < proof_count:
            self._marker.note_failure()
            return True
        if rejected.failed_at < condition_count or rejected.needs_lock is not None:
            return False
        self._keys_max = max(keys // 4, _KEYS_MIN)
        return keys > _KEYS_MIN
