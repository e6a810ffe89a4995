"""Blocking `with` blocks that release their lock, claim, queue item or barrier even if a signal handler raises.

Python runs signal handlers between any two bytecodes of the main thread. If a handler raises just before the first
bytecode of `__exit__`, no code is left to end the block: neither the application nor an `except` clause in `__exit__`
runs. But each `with` statement has its own bound `__exit__` object, which Python drops when the statement ends. `Exit`
gives that object a finalizer, which releases whatever the block still holds.

This covers an interrupt that arrives while the block is being entered or exited. With a `contextlib.ExitStack`, the
release happens once no variable refers to the stack or the lock.

Start with `BlockingContext`, the base class for the usual case. `WithBlock` and `Exit` implement the finalizer.
"""

import threading
from collections.abc import Callable
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, ClassVar, Self

from synod.base import SynodError

from ._threads import must_not_wait
lazy from ._client import BlockingClient

type Block = tuple[int, int]
"""A `with` block: its thread, and its number among those of this thread with this object."""


class _ExitOfOneBlock(partial[None]):
    """The bound `__exit__` of one `with` statement. Python drops it when the statement ends.

    It is a `partial` because the frame of a Python method, and so a traceback, would keep it alive.
    """

    def __del__(self) -> None:
        self.args[0]._release_block(self.keywords["block"])  # noqa: SLF001 -- same module


class Exit:
    """A descriptor that turns a function into the `__exit__` of a `WithBlock`.

    The function receives the block as a keyword argument. That argument is None when an `ExitStack` makes the call. It
    is a block that was never entered when the application calls `__exit__` itself, as in `super().__exit__(*error)`.
    """

    def __init__(self, function: Callable[..., None]) -> None:
        self._function = function

    def __get__(self, owner: WithBlock | None, kind: type | None = None) -> Callable[..., None]:
        if owner is None:
            return self._function
        # `with` looks up `__exit__` before it calls `__enter__`.
        try:
            return _ExitOfOneBlock(self._function, owner, block=owner._next_block())  # noqa: SLF001 -- same module
        except BaseException:  # a signal handler raised, so the block does not begin
            if owner.IS_HELD_BEFORE:
                owner._release_soon(None)  # noqa: SLF001 -- same module
            raise


class WithBlock:
    """Tracks the open `with` blocks of an object. `__exit__` must remove its block from `_running` after the release."""

    IS_HELD_BEFORE: ClassVar[bool] = False
    """Whether the program holds it before the block begins, and leaves the release to the block."""

    def __init__(self) -> None:
        self._begun: dict[int, int] = {}  # number of blocks that each thread has begun
        self._running: dict[
            Block, object
        ] = {}  # the blocks that have not ended, and which acquisition each must release

    def _begin_block(self, acquired: object = None) -> None:
        """Note that a block has begun; called at the end of `__enter__`, which releases what it holds if this raises."""
        thread, number = block = self._next_block()
        self._running[block] = acquired
        self._begun[thread] = number

    def _next_block(self) -> Block:
        thread = threading.get_ident()
        return thread, self._begun.get(thread, 0) + 1

    def _own_block(self) -> Block | None:
        """Return the last block that the calling thread has begun and not ended."""
        thread = threading.get_ident()
        return next((block for block in reversed(tuple(self._running)) if block[0] == thread), None)

    def _block_of(self, block: Block | None) -> Block | None:
        """Return the block that a call of `__exit__` ends, from what `Exit` gave it. None if no block runs."""
        if block is None or block[1] > self._begun.get(block[0], 0):  # the program or an `ExitStack` calls it
            return self._own_block() or next(reversed(tuple(self._running)), None)
        return block

    def _has_ended(self, block: Block | None) -> None:
        """Note that a block has released what it held."""
        if block is not None:
            self._running.pop(block, None)

    def _release_block(self, block: Block) -> None:
        """Release what this block holds if it has not done so, without waiting."""
        if block in self._running:
            self._release_soon(self._running.pop(block, None))

    def _release_soon(self, acquired: object) -> None:
        """Release it without waiting; do nothing if it is not held. Garbage collection may call this in any thread.

        Args:
            acquired: as given to `_begin_block`.
        """
        raise NotImplementedError

    def __del__(self) -> None:
        """Release it if an `ExitStack` was interrupted before it called `__exit__`."""
        for block in tuple(vars(self).get("_running", ())):
            self._release_block(block)


class BlockingContext(WithBlock):
    """Base class of a blocking context manager that has at most one open block: a claim, a queue item or a barrier.

    A subclass supplies three steps: `_enter`, `_leave` and `_abort`. Locks derive from `WithBlock` directly, because one
    lock object can be in several blocks.
    """

    def __init__(self, cell: BlockingClient) -> None:
        super().__init__()
        self._cell = cell

    def _enter(self) -> None:
        """Do the blocking work at the start of the block, if there is any."""

    async def _leave(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Finish the block according to its outcome. Runs on the client's event loop while the thread waits."""
        raise NotImplementedError

    async def _abort(self) -> None:
        """Release the resource for a thread that cannot wait. This may run more than once, even after `_leave`."""
        raise NotImplementedError

    def __enter__(self) -> Self:
        try:
            self._enter()
            self._begin_block()
        except SynodError:
            raise
        except BaseException:  # a signal handler raised
            self._cell.finish(self._abort)
            raise
        return self

    def _exit(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None, **_: object
    ) -> None:
        try:
            if must_not_wait(kind):
                self._cell.finish(self._abort)
            elif not self._cell.is_forked_child:
                self._cell.run(self._leave(kind, error, trace))
            self._running.clear()
        except SynodError:
            self._running.clear()
            raise
        except BaseException:  # a signal handler raised
            self._cell.finish(self._abort)
            self._running.clear()
            raise

    if TYPE_CHECKING:
        __exit__ = _exit
    else:
        __exit__ = Exit(_exit)

    def _release_soon(self, acquired: object = None) -> None:  # noqa: ARG002 -- held at most once
        self._cell.finish(self._abort)
