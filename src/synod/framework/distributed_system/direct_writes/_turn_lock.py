"""The `Lock` of a call that has first waited for its turn (`_key_turns`), and the lock metrics of a call that needs none."""

import asyncio
import contextlib
from collections.abc import Callable, Iterator

from synod.base import LockNotAcquired, hook
from synod.client import Cell
from synod.client._internal import Contender

from ._batch_commits import Batch
from ._direct_commits import DISPOSABLE
from ._key_turns import KeyTurns, Turn
from ._lock_directories import SystemLock


class TurnLock(SystemLock):
    """Lets the next turn proceed once it is in the queue, and lets direct writes delete a directory that it creates."""

    def __init__(
        self, cell: Cell, turns: KeyTurns, turn: Turn, identifier: str, after_listing: Callable[[], None] | None
    ) -> None:
        super().__init__(cell, turn.line.lock_path, identifier, turns.directories)
        self._turns, self._turn = turns, turn
        self._after_listing = after_listing
        self._expects_deletion = self._has_unmeasured_loss = False

    @contextlib.contextmanager
    def deleted_by_commit(self) -> Iterator[None]:
        """Surround a commit that deletes the holder's znode. If it succeeds, that is no loss, and the release sends nothing."""
        self._expects_deletion = True
        try:
            yield
        except BaseException:
            self._expects_deletion = False
            if self._has_unmeasured_loss:
                self._measure_loss()
            raise
        if self._contender is not None:
            self._contender.note_deleted()

    def _measure_loss(self) -> None:
        self._has_unmeasured_loss = self._expects_deletion
        if not self._expects_deletion:
            super()._measure_loss()

    def _new_contender(self) -> Contender:
        contender = super()._new_contender()
        contender.prepare(directory_data=DISPOSABLE, after_listing=self._after_listing)
        return contender

    def _blocker_of(self, contender: Contender, names: list[str]) -> str | None:
        self._turns.joined(self._turn)
        return super()._blocker_of(contender, names)

    def _measure_wait(self, seconds: float) -> None:
        super()._measure_wait(max(seconds, asyncio.get_running_loop().time() - self._turn.began))


def measure_turn(turn: Turn) -> None:
    """Record the metrics of a lock for a turn that has ended without one. A direct write holds its key for one round."""
    if (sink := hook.sink) is None:
        return
    now = asyncio.get_running_loop().time()
    attributes = {"namespace": turn.line.lock_path.rpartition("/")[0]}
    if turn.sent_at is None:
        attributes["error.type"] = LockNotAcquired.__name__
    else:
        sink.measure("lock.hold", now - turn.sent_at, attributes)
    waited = (turn.sent_at or now) - turn.began
    sink.measure("lock.wait", waited, attributes)
    if turn.has_waited:
        sink.waited("wait for lock", waited, attributes)


def measure_batch(batch: Batch, namespace: str, began: float) -> None:
    """Do what `measure_turn` does, for each key that a batch has saved."""
    if (sink := hook.sink) is None or batch.sent_at is None:
        return
    held, attributes = asyncio.get_running_loop().time() - batch.sent_at, {"namespace": namespace}
    for _ in range(batch.saved):
        sink.measure("lock.hold", held, attributes)
        sink.measure("lock.wait", batch.sent_at - began, attributes)
