"""Tracks the `async with` blocks of a `Lock`: which acquisition a block releases, and how a loss cancels the block.

In the normal case, a block acquires the lock, `_Block._cancel` cancels the block's task if the lease ends, and
`BlockExit.raise_errors` turns that cancellation into `LockLost`. The rest of this module handles rare races, so that
`_lock` can be read without them:

- The block, or a helper task, releases the lock and acquires it again. The new acquisition then protects the block.
- Another task acquires the same `Lock` object after such a release. The block's exit must not release that acquisition.
- The task is canceled for another reason at the moment of the loss. That cancellation must not be swallowed.
- An async generator exits the block in a different context than the one in which it entered.

`Claim` cancels its block with `asyncio.timeout`, which is simpler but does not cover these cases.
"""

import asyncio
from collections.abc import Callable
from contextvars import ContextVar
from typing import TYPE_CHECKING, NamedTuple, Protocol

from synod.base import LockLost
from synod.runtime.contexts import uninherited
from synod.runtime.libraries import PYTHON, warn_unsupported

if TYPE_CHECKING:
    from synod.client.connection._lease import Lease
    from synod.client.fences._fences import BlockFence


class BlockOwner(Protocol):
    """The `Lock` of a block."""

    @property
    def loss(self) -> str:
        """The message with which a loss of the lock cancels its block."""


class _Block:
    """The state of one `async with` block.

    Attributes:
        tracker: the `LockBlocks` of the lock.
        lock: the lock that protects the block.
        fence: refuses the block's writes after a loss, as in a `finally` clause.
        task: the task that runs the block.
        lease: the acquisition that the block's exit releases. None if a helper task has released the lock on the block's
            behalf; the next acquisition then belongs to the block.
        acquired_by: the task that acquired the lock. After a release inside the block, this can be a child task, such as
            that of `wait_for`.
        released_by: the task that released the lock last. A helper that reacquires what it released acts for the block.
        has_ended: whether the block has exited. An async generator may exit in another context, so the original
            context can still list the block.
        cancelling: the task's count of cancellation requests when the block was entered.
        cancelling_before: that count before the lock's own request; None until the lock cancels the block.
        is_cancelled_twice: whether another request was still pending when the lock made its own.
        loss: the error for the loss that canceled the block, or for a lock that was released after an unnoticed loss.
        message: the message with which the lock canceled the block.
    """

    __slots__ = (
        "acquired_by",
        "cancelling",
        "cancelling_before",
        "fence",
        "has_ended",
        "is_cancelled_twice",
        "lease",
        "lock",
        "loss",
        "message",
        "released_by",
        "task",
        "tracker",
    )

    def __init__(self, tracker: LockBlocks, lock: BlockOwner, fence: BlockFence, task: asyncio.Task[object]) -> None:
        self.fence = fence
        self.tracker = tracker
        self.lock = lock
        self.has_ended = False
        self.lease: Lease | None = None
        self.task = self.acquired_by = task
        self.released_by: asyncio.Task[object] | None = None
        self.cancelling = task.cancelling()
        self.cancelling_before: int | None = None
        self.is_cancelled_twice = False
        self.message = ""
        self.loss: LockLost | None = None

    def hold(self, lease: Lease, acquired_by: asyncio.Task[object]) -> None:
        """Attach an acquisition to the block: its loss cancels the block, and the block's exit releases it."""
        self.lease, self.acquired_by, self.released_by = lease, acquired_by, None
        lease.on_lost(self._cancel)

    def must_release(self, lease: Lease | None) -> bool:
        """Whether the block's exit must release this acquisition, because no other running task will."""
        return lease is self.lease and (self.acquired_by is self.task or self.acquired_by.done())

    def _cancel(self) -> None:
        if self.lease is None or self.task.done() or not self.must_release(self.lease):
            return
        if self.cancelling_before is not None:
            self.task.uncancel()  # the request for an earlier loss in this block: the exit withdraws only one
        self.cancelling_before = self.task.cancelling()
        self.is_cancelled_twice = _has_cancellation_pending(self.task)
        self.loss = self.lease.error()
        self.message = self.message or self.lock.loss
        self.task.cancel(self.message)

    def is_cancelled_only_by_loss(self, error: BaseException | None) -> bool:
        """Whether the lock's cancellation was the only one that the block received.

        The task's count of cancellation requests is unreliable: a library that cancels the task may leave it one
        too high. But a block that was canceled earlier is still handling that `CancelledError` when the lock's own is
        raised, so the earlier one appears in the exception chain.
        """
        if self.is_cancelled_twice or error is None or not self._has_message(error):
            return False
        while error is not None:
            if isinstance(error, asyncio.CancelledError) and not self._has_message(error):
                return False
            error = error.__cause__ or (None if error.__suppress_context__ else error.__context__)
        return True

    def _has_message(self, error: BaseException) -> bool:
        """Compare by identity, because another holder on the same path uses an equal message."""
        return bool(error.args) and error.args[0] is self.message


def _has_cancellation_pending(task: asyncio.Future[object]) -> bool:
    """Whether a cancellation request is pending for the task, or for a task or future that it awaits.

    A second request merges with a pending one into a single `CancelledError`, and may replace its message. asyncio has
    no public API for this check; anyio also reads `_must_cancel` and `_fut_waiter`.
    """
    if isinstance(task, asyncio.Task) and not (hasattr(task, "_must_cancel") and hasattr(task, "_fut_waiter")):
        effect = (
            "If a task is canceled at the moment when it loses a lock, it may get LockLost instead of CancelledError."
        )
        warn_unsupported(PYTHON, "Task._must_cancel and Task._fut_waiter", effect=effect)
    if task.cancelled() or getattr(task, "_must_cancel", False) or getattr(task, "_cancel_requested", False):
        return True
    waiter = getattr(task, "_fut_waiter", None)
    return waiter is not None and _has_cancellation_pending(waiter)


_blocks: ContextVar[tuple[_Block, ...]] = uninherited(ContextVar("synod_locks", default=()))
"""The blocks that enclose the current code, or the code that started its task."""


def enclosing_locks() -> list[BlockOwner]:
    """Return the locks whose `async with` the current task has entered and not exited."""
    task = asyncio.current_task()
    return [block.lock for block in _blocks.get() if not block.has_ended and block.task is task]


class BlockExit(NamedTuple):
    """What `Lock.__aexit__` must release and raise.

    Attributes:
        lease: the acquisition to release, if any.
        is_canceled_by_loss: whether the loss of the lock is the only reason why the block was canceled.
        cancellation: an unrelated cancellation that arrived together with the lock's own.
        loss: the error to raise if the block has already released the acquisition that it lost.
    """

    lease: Lease | None
    is_canceled_by_loss: bool = False
    cancellation: asyncio.CancelledError | None = None
    loss: LockLost | None = None

    def raise_errors(self, kind: type[BaseException] | None, error: BaseException | None) -> None:
        """Raise the error that replaces the block's own outcome, if there is one. Call this after the release."""
        if self.cancellation is not None and (kind is None or issubclass(kind, Exception)):
            raise self.cancellation
        if self.lease is not None and self.lease.lost.is_set() and (kind is None or self.is_canceled_by_loss):
            raise self.lease.error() from error
        if self.loss is not None:
            raise self.loss from error


class LockBlocks:
    """The `async with` blocks of one `Lock` object. The lock reports each acquisition and release, identified by its lease.

    This object refers to the lock only while a block is open: a reference cycle would delay the cleanup of an abandoned
    lock.
    """

    __slots__ = ("_latest",)

    def __init__(self) -> None:
        self._latest: _Block | None = None

    def _innermost(self) -> _Block | None:
        """Return the lock's innermost open block in the current context."""
        return next((block for block in reversed(_blocks.get()) if block.tracker is self and not block.has_ended), None)

    def is_held_elsewhere(self, lease: Lease | None) -> bool:
        """Whether this acquisition belongs to a block that is still running in another context."""
        block = self._latest
        return block is not None and lease is block.lease and not block.task.done() and block not in _blocks.get()

    def acquired(self, lease: Lease) -> None:
        """Assign a new acquisition to the block that released the previous one, if there is such a block."""
        task = asyncio.current_task()
        if (block := self._innermost()) is not None:
            block.hold(lease, block.task if task is None or task is block.released_by else task)
        elif self._latest is not None and self._latest.lease is None:
            self._latest.hold(lease, self._latest.task)

    def releasing(self, lease: Lease | None, untold_loss: Callable[[], LockLost | None]) -> None:
        """Record a call of `release`. If the lock was lost without the application knowing, the block's exit raises."""
        if self._latest is not None and self._latest.must_release(lease):
            self._latest.loss = untold_loss() or self._latest.loss
        if lease is None or lease.lost.is_set():
            return
        if self._latest is not None and self.is_held_elsewhere(lease):
            self._latest.lease = None  # a helper task releases the block's lock, perhaps only temporarily
        elif (block := self._innermost()) is not None and block.must_release(lease):
            block.released_by = asyncio.current_task()

    def entering(self) -> None:
        """Record that the next acquisition is for a new block, not for an enclosing one."""
        if (outer := self._innermost()) is not None:
            outer.released_by = None

    def enter(self, lock: BlockOwner, lease: Lease, fence: BlockFence) -> None:
        """Open a block in the current task. The task is canceled if the lease is lost."""
        task = asyncio.current_task()
        assert task is not None
        if self._latest is not None and self.is_held_elsewhere(lease):
            self._latest.lease = None  # `acquired` assigned the lease to a block whose lock a helper had released
        block = self._latest = _Block(self, lock, fence, task)
        _blocks.set((*(other for other in _blocks.get() if not other.has_ended), block))
        block.hold(lease, task)

    async def exit(
        self, lease: Lease | None, kind: type[BaseException] | None, error: BaseException | None
    ) -> BlockExit:
        """Close the innermost block, and withdraw the lock's request to cancel its task. `lease` is the current one."""
        # An async generator may exit the block in a different context than the one in which it entered.
        block = self._innermost() or self._latest
        if block is None:
            return BlockExit(lease)
        _blocks.set(tuple(other for other in _blocks.get() if other is not block))
        block.fence.end()
        if block is self._latest:
            self._latest = None
        if not block.must_release(lease):
            lease = None  # the block released the lock, and another task has acquired it with the same object
        block.lease = None  # a later loss must not cancel the task
        block.has_ended = True
        if block.cancelling_before is None:
            return BlockExit(lease, loss=block.loss if kind is None else None)
        ours = False
        others: asyncio.CancelledError | None = None
        if kind is None or not issubclass(kind, asyncio.CancelledError):
            try:
                await asyncio.sleep(0)  # the block finished before the cancellation arrived, so receive it here
            except asyncio.CancelledError as cancelled:
                others = cancelled
        requests = block.task.uncancel()  # an inner lock may have withdrawn its own request too
        if requests <= block.cancelling_before:
            if requests <= block.cancelling or not block.is_cancelled_twice:
                others = None
            ours = requests <= block.cancelling or block.is_cancelled_only_by_loss(error)
        ours = ours and kind is asyncio.CancelledError
        return BlockExit(lease, ours, others, block.loss if ours else None)
