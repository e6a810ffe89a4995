"""Blocking forms of the recipes. Each runs its asyncio counterpart on the event loop of a `BlockingCell`.

The asyncio classes have the documentation. For any kind of lock, use `synod.client.BlockingLock`, as in
`BlockingLock(cell, Semaphore(cell.cell, "/leases", 3))`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from types import TracebackType
from typing import TYPE_CHECKING, ClassVar

from synod.client import BlockingContext, arguments

from ._barrier import Barrier, DoubleBarrier
from ._counter import Counter
from ._queue import PRIORITY_DEFAULT, Queue, QueueItem

if TYPE_CHECKING:
    from synod.client import BlockingCell


class BlockingBarrier:
    """The blocking form of `Barrier`."""

    def __init__(self, cell: BlockingCell, path: str) -> None:
        self._cell = arguments.blocking_client(cell, "BlockingBarrier")
        self._barrier = Barrier(cell.cell, path)

    def create(self) -> bool:
        return self._cell.run(self._barrier.create())

    def remove(self) -> bool:
        return self._cell.run(self._barrier.remove())

    def wait(self, *, timeout: float | None = None) -> bool:
        return self._cell.run(self._barrier.wait(timeout=timeout))


class BlockingDoubleBarrier(BlockingContext):
    """The blocking form of `DoubleBarrier`. It is also a context manager."""

    def __init__(self, cell: BlockingCell, path: str, members: int, *, identifier: str = "") -> None:
        super().__init__(arguments.blocking_client(cell, "BlockingDoubleBarrier"))
        self._barrier = DoubleBarrier(cell.cell, path, members, identifier=identifier)

    @property
    def inside(self) -> bool:
        return self._barrier.inside

    def enter(self, *, timeout: float | None = None) -> bool:
        return self._cell.run(self._barrier.enter(timeout=timeout), give_back=self._undo_enter)

    async def _undo_enter(self, entered: bool) -> None:
        if entered:
            await self._barrier.leave(timeout=0)

    def leave(self, *, timeout: float | None = None) -> bool:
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
    """The blocking form of `Counter`."""

    def __init__(self, cell: BlockingCell, path: str) -> None:
        self._cell = arguments.blocking_client(cell, "BlockingCounter")
        self._counter = Counter(cell.cell, path)

    def value(self) -> int:
        return self._cell.run(self._counter.value())

    def add(self, amount: int = 1) -> int:
        return self._cell.run(self._counter.add(amount))


class BlockingQueue:
    """The blocking form of `Queue`. Use `for item in queue:` and `with item:`."""

    def __init__(self, cell: BlockingCell, path: str) -> None:
        self._cell = arguments.blocking_client(cell, "BlockingQueue")
        self._queue = Queue(cell.cell, path)

    def put(self, data: bytes, *, priority: int = PRIORITY_DEFAULT) -> str:
        return self._cell.run(self._queue.put(data, priority=priority))

    def put_all(self, items: Sequence[bytes], *, priority: int = PRIORITY_DEFAULT) -> list[str]:
        return self._cell.run(self._queue.put_all(items, priority=priority))

    def size(self) -> int:
        return self._cell.run(self._queue.size())

    def take(self, *, timeout: float | None = None) -> BlockingQueueItem | None:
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
    """The blocking form of `QueueItem`.

    A thread cannot be canceled, so check `is_valid` before each step that must not be done twice.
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
        return self._item.is_valid

    def check(self) -> None:
        if not self._item.is_valid:
            self._cell.run(self._check())

    async def _check(self) -> None:
        self._item.check()

    def consume(self) -> None:
        self._cell.run(self._item.consume())

    def release(self) -> None:
        self._cell.run(self._item.release())

    async def _leave(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._item.__aexit__(kind, error, trace)

    async def _abort(self) -> None:
        await self._item.release()
