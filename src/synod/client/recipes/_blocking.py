"""Blocking forms of the recipes. Each runs its asyncio counterpart on the event loop of a `BlockingCell`.

For any kind of lock, use `synod.client.BlockingLock`, as in
`BlockingLock(cell, Semaphore(cell.cell, "/leases", 3))`.
"""

from collections.abc import Iterator, Sequence
from types import TracebackType
from typing import ClassVar

from synod.client._internal import BlockingContext, arguments, before_blocking_save
lazy from synod.client import BlockingCell

from ._barrier import Barrier, DoubleBarrier
from ._counter import Counter
from ._queue import PRIORITY_DEFAULT, Queue, QueueItem


class BlockingBarrier:
    """A `Barrier` for sync code: clients wait as long as its znode exists.

    Example:
        ```python
        maintenance = synod.BlockingBarrier(cell, "/maintenance")
        maintenance.wait()  # returns when there is no barrier
        ```

    Args:
        cell: A connected `BlockingCell`.
        path: The barrier's znode.
    """

    def __init__(self, cell: BlockingCell, path: str) -> None:
        self._cell = arguments.blocking_client(cell, "BlockingBarrier")
        self._barrier = Barrier(cell.cell, path)

    def create(self) -> bool:
        """Create the barrier's znode and its missing parents, so that calls of `wait` block.

        Returns:
            True if the barrier was created, and False if it already existed.

        Raises:
            OutcomeUnknown: The barrier may have been created. It is safe to retry.
        """
        return self._cell.run(self._barrier.create())

    def remove(self) -> bool:
        """Remove the barrier, so that all waiting clients continue.

        Returns:
            True if the barrier was removed, and False if there was no barrier.

        Raises:
            OutcomeUnknown: The barrier may have been removed. It is safe to retry.
        """
        return self._cell.run(self._barrier.remove())

    def wait(self, *, timeout: float | None = None) -> bool:
        """Wait until there is no barrier. The wait continues across lost connections and expired sessions.

        Args:
            timeout: Seconds to wait. The default, None, waits indefinitely, and 0 only checks.

        Returns:
            True if there is no barrier, and False if it still existed when the timeout passed.

        Raises:
            Unavailable: The timeout passed while the cell was unreachable. The barrier may or may not exist.
        """
        return self._cell.run(self._barrier.wait(timeout=timeout))


class BlockingDoubleBarrier(BlockingContext):
    """A `DoubleBarrier` for sync code: a fixed number of members start together and finish together.

    Example:
        ```python
        with synod.BlockingDoubleBarrier(cell, "/rounds/training", 3, identifier="worker-1"):
            train_one_epoch()
        ```

    Args:
        cell: A connected `BlockingCell`.
        path: The barrier's directory.
        members: The number of members. No more than this number may use the path concurrently.
        identifier: A name for this member that stays the same after a restart. Empty by default.
    """

    def __init__(self, cell: BlockingCell, path: str, members: int, *, identifier: str = "") -> None:
        super().__init__(arguments.blocking_client(cell, "BlockingDoubleBarrier"))
        self._barrier = DoubleBarrier(cell.cell, path, members, identifier=identifier)

    @property
    def inside(self) -> bool:
        """Whether this member has entered and not left."""
        return self._barrier.inside

    def enter(self, *, timeout: float | None = None) -> bool:
        """Wait until all members have arrived.

        Args:
            timeout: Seconds to wait. The default, None, waits indefinitely, and 0 enters only as the last member.

        Returns:
            True if the round has started. False if the timeout passed first: this member has then left, and no round
            includes it.

        Raises:
            SessionExpired: This member's session ended while it waited. The member is not inside, and can enter again.
            OperationTimeout: The timeout passed while the cell was unreachable. The round may have started with this
                member, but the member is not inside and leaves as soon as it can.
            LocalProtocolError: This object has already entered.
        """
        return self._cell.run(self._barrier.enter(timeout=timeout), give_back=self._undo_enter)

    async def _undo_enter(self, entered: bool) -> None:
        if entered:
            await self._barrier.leave(timeout=0)

    def leave(self, *, timeout: float | None = None) -> bool:
        """Leave, and wait until all other members of this round have left or lost their sessions.

        Args:
            timeout: Seconds to wait for the others. The default, None, waits indefinitely, and 0 only checks.

        Returns:
            True if all members have left. False if some had not left in time, or the cell did not respond. In either
            case this member has left, or leaves as soon as it can.

        Raises:
            LocalProtocolError: This member has not entered.
            UserError: The caller is not in the client's process. Nothing was changed.
        """
        return self._cell.run(self._barrier.leave(timeout=timeout))

    def _enter(self) -> None:
        self.enter()

    async def _leave(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._barrier.__aexit__(kind, error, trace)

    def _release_soon(self, acquired: object = None) -> None:  # noqa: ARG002 -- held at most once
        if self._barrier.inside:
            self._cell.finish(self._abort)

    async def _abort(self) -> None:
        await self._barrier.leave(timeout=0)


class BlockingCounter:
    """A `Counter` for sync code: an integer that many clients can change.

    Example:
        ```python
        invoice_number = synod.BlockingCounter(cell, "/counters/invoices").add(1)
        ```

    Args:
        cell: A connected `BlockingCell`.
        path: The counter's znode. The first change creates it; until then the value is 0.
    """

    def __init__(self, cell: BlockingCell, path: str) -> None:
        self._cell = arguments.blocking_client(cell, "BlockingCounter")
        self._counter = Counter(cell.cell, path)

    def value(self) -> int:
        """Read the counter from the connected replica. Call `BlockingCell.sync` first to get the latest value.

        Returns:
            The value, or 0 if the znode does not exist.

        Raises:
            BadArguments: The znode does not hold an integer.
        """
        return self._cell.run(self._counter.value())

    def add(self, amount: int = 1) -> int:
        """Add to the counter atomically.

        If the response is lost, the client finds out whether the change was applied, unless other clients have changed
        the counter since.

        Args:
            amount: The integer to add, 1 by default. A negative amount subtracts.

        Returns:
            The value immediately after this change.

        Raises:
            BadArguments: `amount` or the znode's data is not an integer. Nothing was changed.
            OutcomeUnknown: The response was lost, and the counter has changed since or the cell is unreachable. The
                amount may have been added, so read the value before you retry.
            Unavailable: No replica could be reached. Nothing was changed.
        """
        return self._cell.run(self._counter.add(amount))


class BlockingQueue:
    """A `Queue` for sync code. Each item is delivered at least once, and removed once.

    Example:
        ```python
        queue = synod.BlockingQueue(cell, "/queues/images")
        queue.put(b"photo-17.jpg")
        for item in queue:
            with item:  # removed on exit; requeued if the block raises
                resize(item.data)
        ```

    Args:
        cell: A connected `BlockingCell`.
        path: The znode that names the queue.
    """

    def __init__(self, cell: BlockingCell, path: str) -> None:
        self._cell = arguments.blocking_client(cell, "BlockingQueue")
        self._queue = Queue(cell.cell, path)

    def put(self, data: bytes, *, priority: int = PRIORITY_DEFAULT) -> str:
        """Add an item.

        Args:
            data: The item's content.
            priority: 0 to 999, and 100 by default. Lower numbers are delivered first.

        Returns:
            The item's name.

        Raises:
            OutcomeUnknown: The item may be in the queue. If you retry, it may be there twice.
            QuotaExceeded: A quota is exhausted, or the queue has used 2^31 item numbers without ever being empty.
            BadArguments: The priority is out of range.
        """
        return self._cell.run(self._queue.put(data, priority=priority))

    def put_all(self, items: Sequence[bytes], *, priority: int = PRIORITY_DEFAULT) -> list[str]:
        """Add several items atomically. They keep their order, with no items of other producers between them.

        Args:
            items: The content of each item.
            priority: 0 to 999, and 100 by default. Lower numbers are delivered first.

        Returns:
            The items' names.

        Raises:
            OutcomeUnknown: Either all of the items are in the queue, or none are.
            QuotaExceeded: The items do not fit in one transaction (8,192 items, or a megabyte). None were added.
        """
        return self._cell.run(self._queue.put_all(items, priority=priority))

    def size(self) -> int:
        """Count the items.

        Returns:
            The number of items in the queue, including those that consumers are processing.
        """
        return self._cell.run(self._queue.size())

    def take(self, *, timeout: float | None = None) -> BlockingQueueItem | None:
        """Claim the next item, and wait if there is none. The item stays in the queue until you consume it.

        The wait continues across lost connections and expired sessions. A claim whose response was lost is released.

        Args:
            timeout: Seconds to wait. The default, None, waits indefinitely, and 0 returns an item only if there is one
                now.

        Returns:
            The claimed item, or None if the timeout passed first.

        Raises:
            Unavailable: The timeout passed while the cell was unreachable or had not confirmed a claim. There may be
                items, but nothing is claimed.
        """
        before_blocking_save()
        taken: list[QueueItem] = []

        async def take() -> QueueItem | None:
            item = await self._queue.take(timeout=timeout)
            taken.extend([item] if item is not None else [])
            return item

        try:
            item = self._cell.run(take())
            return None if item is None else BlockingQueueItem(self._cell, item)
        except BaseException:  # a signal handler raised, perhaps when the item was just claimed
            for item in taken:
                self._cell.finish(item.release)
            raise

    def __iter__(self) -> Iterator[BlockingQueueItem]:
        return iter(self.take, None)  # not a generator, which an interrupt would end


class BlockingQueueItem(BlockingContext):
    """A queue item that this client has claimed, for sync code. Created by `BlockingQueue.take`.

    `with` removes the item from the queue on exit, or requeues it if the block raises. Call `check` before each step
    that must not be done twice.

    Example:
        ```python
        with queue.take() as item:
            resize(item.data)
        ```

    Attributes:
        name: The name that `BlockingQueue.put` returned.
        data: The item's content.
        fencing_token: An integer that is higher for every later delivery of the item.
    """

    IS_HELD_BEFORE: ClassVar[bool] = True

    def __init__(self, cell: BlockingCell, item: QueueItem) -> None:
        super().__init__(cell)
        self.name = item.name
        self.data = item.data
        self.fencing_token = item.fencing_token
        self._item = item

    @property
    def is_valid(self) -> bool:
        """Whether no other client can work on the item at this moment."""
        return self._item.is_valid

    def check(self) -> None:
        """Raise an error unless this client still holds the item.

        Raises:
            LockLost: The claim was lost. Another client may be processing the item.
            LocalProtocolError: The item was already consumed or requeued.
        """
        if not self._item.is_valid:
            self._cell.run(self._check())

    async def _check(self) -> None:
        self._item.check()

    def consume(self) -> None:
        """Acknowledge the item: remove it from the queue because its work is done.

        This also succeeds if the session ends before the response arrives and the item is gone. In that case another
        consumer may have processed the item again and removed it.

        Raises:
            SessionExpired: The session had ended. The item was not removed, and will be delivered again.
            NoNode: Another client deleted the claim, or this client released it after a loss. This call did not remove
                the item.
            OperationTimeout: The cell could not be reached in time, or is not accepting writes. The client keeps trying
                until the session ends. If it does not succeed, the item is delivered again. Call this again to wait
                longer.
            LocalProtocolError: The item was already consumed or requeued.
        """
        self._cell.run(self._item.consume())

    def release(self) -> None:
        """Requeue the item, so that it is delivered again to this consumer or another.

        If this consumer requeues the same item repeatedly, it prefers other items for a while.

        Raises:
            OperationTimeout: The cell could not be reached in time. The item is requeued as soon as possible, at the
                latest when the session ends.
            LocalProtocolError: The item was already consumed or requeued.
        """
        self._cell.run(self._item.release())

    async def _leave(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._item.__aexit__(kind, error, trace)

    async def _abort(self) -> None:
        await self._item.release()
