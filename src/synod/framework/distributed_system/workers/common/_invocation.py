"""One request at one worker. Its handler runs as if inside `with system.lock(key):`.

The worker acquires the lock on the event loop, so that a waiting request needs no thread. It then hands the lock to the handler's
thread or task. The caller's own locks become further blocks. They fence the handler's writes, and they tell a nested
request which keys it must not wait for.
"""

import asyncio
import contextlib
import inspect
import sys
import threading
import traceback
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any, Final

from synod.base import hook
from synod.client._internal import SavePermit
from synod.framework.distributed_system.locks import FencingBlock, HeldLock, Locks, lock_of_caller, this_owner
from synod.framework.distributed_system.nodes import token_set
from synod.framework.distributed_system.requests import Request
from synod.runtime.contexts import uninherited

from ._frames import Ancestor, Head
from ._lines import Slots
from ._types import HandlerTypes
from ._values import decode_value

_current: Final[ContextVar[Invocation | None]] = uninherited(ContextVar("synod_invocation", default=None))

_NO_SPAN: Final = contextlib.nullcontext()


class Invocation:
    """One request at one worker, from its head to the end of its handler.

    Attributes:
        id: unique among the runs of its worker.
        worker_name: of the worker's entry.
        name: describes the holder in `system.locks`.
        lock: of a write, once the worker has acquired it.
        loan: the handler's slot. The worker lends it to one nested request at a time, until that request's handler ends.
        operation: the name of the handler; None for a single function.
        permit: None unless the handler must ask its caller before it saves.
        is_abandoned: whether the result can no longer reach the caller. It never becomes false again.
    """

    def __init__(
        self, head: Head, locks: Locks, *, number: int, worker_name: str, label: str, operation: str | None
    ) -> None:
        self.head, self.locks, self.worker_name = head, locks, worker_name
        self.name = f"the handler on {label}"
        self.lock: HeldLock | None = None
        self.id = b"%d" % number
        self.operation = operation
        self.loan = Slots(1)
        self.permit: SavePermit | None = None
        self.is_over = self.is_abandoned = False
        self._borrowing: dict[str | None, Slots] = {}
        self._start_token = threading.Lock()
        self._label = label
        self._thread_id: int | None = None
        self._task: asyncio.Task[Any] | None = None

    def lineage(self) -> list[Ancestor]:
        """Return the handlers that wait for a request of this handler, starting with itself."""
        return [Ancestor(self.worker_name, self.id.decode(), self.operation), *self.head.ancestors]

    def borrowing(self, operation: str | None) -> Slots:
        """Return what lets one nested request of an operation at a time ask for a loan. The others need no connection."""
        return self._borrowing.setdefault(operation, Slots(1))

    def take_start(self) -> bool:
        """Return True for the first caller only: the thread that runs the handler, or the worker that withdraws the run."""
        return self._start_token.acquire(blocking=False)

    @property
    def token(self) -> int | None:
        """The fencing token of a write."""
        return None if self.lock is None else self.lock.fencing_token

    def has_lost_lock(self) -> bool:
        """Whether a write's lock was lost. A handler may also have released it on purpose."""
        return self.lock is not None and not self.lock.is_valid and not self.lock.was_released_intact

    def abandon(self) -> None:
        """Make all further writes of the handler fail. A thread cannot be stopped, and a released lock would not fence it."""
        self.note_caller_left()
        if self.lock is not None:
            self.lock.revoke()

    def note_caller_left(self) -> None:
        """Let the handler see that nobody waits for its result. A caller that has not allowed saving may repeat the request."""
        self.is_abandoned = True
        if self.permit is not None:
            self.permit.decide(is_granted=False)

    def request(self, payload: memoryview, types: HandlerTypes) -> Request:
        """Return the handler's first argument, or raise `Refused`."""
        head = self.head
        is_plain = types.takes is None and not head.not_plain
        value = decode_value(payload) if is_plain else types.convert(payload, head.not_plain)
        request = Request(head.type, head.key, value, method=head.method, path=head.path)
        object.__setattr__(request, "_invocation", self)  # for `is_abandoned`
        return request

    @contextlib.contextmanager
    def entered(self, task: asyncio.Task[Any] | None) -> Iterator[None]:
        """Make a task the handler, or else the calling thread. The context belongs to this run alone."""
        self._task, self._thread_id = task, threading.get_ident()
        fences = [lock_of_caller(key, znode) for key, znode in self.head.fences]
        if self.lock is not None:
            self.lock.access.hand_over(this_owner())
            fences.append(self.lock)
        _current.set(self)
        if self.permit is not None:
            self.permit.enter()
        blocks = [FencingBlock(lock, self.locks, is_strict=True) for lock in fences]
        try:
            with token_set(self.token), self._span():
                yield
        finally:
            # The task's context refers to this run. A cycle back to the task would keep a large result in memory.
            self._task = None
            if self.lock is not None:
                self.lock.access.disown()
            for block in reversed(blocks):
                block.end()

    def _span(self) -> contextlib.AbstractContextManager[object]:
        if hook.sink is None:
            return _NO_SPAN
        return hook.sink.server_span("handler", {"type": self.head.type, "worker": self._label}, self.head.trace)

    def stack(self) -> str:
        """Return where the running handler is, as the lines of a traceback."""
        if self._task is None:
            frame = sys._current_frames().get(self._thread_id or 0)  # noqa: SLF001 -- documented, despite its name
            return "" if frame is None else "".join(traceback.format_stack(frame))
        frames = []
        awaited: object = self._task.get_coro()
        while inspect.iscoroutine(awaited) and awaited.cr_frame is not None:
            frames.append((awaited.cr_frame, awaited.cr_frame.f_lineno))
            awaited = awaited.cr_await
        return "".join(traceback.StackSummary.extract(iter(frames)).format())


def current_invocation(locks: Locks | None) -> Invocation | None:
    """Return the run of this system's handler that the caller belongs to. A task that has outlived its handler has none."""
    run = _current.get()
    return run if run is not None and run.locks is locks and not run.is_over else None
