"""The worker's end of one connection, and of the exchanges on it. `common._frames` describes the steps. Start with `Exchanges._process`.

A write needs a slot and a lock, and must not hold one while it waits long for the other:

- If the key is locked, the write gives its slot back. So the requests for a hot key occupy no slots.
- With the lock, the write is the first to get the next slot. Meanwhile it tells its caller, who looks for an idle worker.
- It gives the lock up if a handler waits for the same key, because that handler's slot would never become free.
- It also does so if no slot comes for another reason. That costs its turn for the key, so it first waits about as long as the turn
  has taken.
- A write that has lost its turn in these ways keeps its slot for a while in its next attempt. Otherwise it could lose every turn.

DECLINED promises that the handler did not start. So if anything interrupts an exchange after the start, the connection is closed.
"""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import itertools
import logging
import math
from collections.abc import Callable, Iterator
from contextvars import Context
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final

from synod.formats.state import WorkerLoad
from synod.framework.distributed_system.direct_writes import Verdict
from synod.framework.distributed_system.locks import HeldLock, Locks, Refusal
from synod.framework.distributed_system.workers.common import (
    PAYLOAD_BYTES_MAX,
    PROTOCOL_VERSION,
    RESULT_HEAD,
    SILENT_S,
    Channel,
    Closed,
    Failure,
    Frame,
    Head,
    Hello,
    Invocation,
    Kind,
    Registry,
    Silent,
    Slots,
)
from synod.framework.http.peers import hash_of_proof
from synod.framework.key_locks import TRY_S, Key
from synod.runtime.background import reported

from ._runner import Ending, HandlerRunner

_log = logging.getLogger("synod.service")

_HELLO_BYTES_MAX: Final = 1024

_DECLINED_S: Final = 60.0
"""Time after which a declined connection is closed, if its caller has not done so. Only callers close other connections."""

_SLOT_WAIT_S_MIN: Final = 0.25
"""How long a write with its lock waits for a slot, besides the time that its turn has taken."""

_BLOCKING_CHECK_S: Final = 0.01
"""How often such a write checks whether a handler waits for its key. Each delay stalls every user of that key."""

_HUNG_S: Final = 60.0

_NO_THREAD_S: Final = 1.0
"""How long a worker declines all claims after it could not start a thread."""

_TRY_AGAIN: Final = ""
_STOPPING: Final = "is stopping"
_NO_THREAD: Final = "cannot start a thread"
_CUT_OFF: Final = "cannot reach the cell"


@dataclass(slots=True)
class Shared:
    """What the exchanges of one worker share.

    Attributes:
        name: of the worker's entry.
        label: what the program calls the worker.
        secret: of its port.
        slot_wait_s_max: of a write that holds its lock, which others may be waiting for.
        on_start: is called with the head of each request whose handler starts.
        runs: those whose handlers run, by their IDs.
    """

    name: str
    label: str
    secret: str = field(repr=False)
    registry: Registry
    locks: Locks
    runner: HandlerRunner
    slots: Slots
    slot_wait_s_max: float
    on_start: Callable[[Head], None]
    is_draining: bool = False
    has_no_thread_until: float = -math.inf
    runs: dict[bytes, Invocation] = field(default_factory=dict)
    numbers: Iterator[int] = field(default_factory=itertools.count)
    handled: int = 0
    failed: int = 0

    @property
    def load(self) -> WorkerLoad:
        """What the worker tells operators."""
        return WorkerLoad(len(self.runs), self.handled, self.failed)


class _Phase(Enum):
    IDLE = auto()  # between two exchanges
    PREPARING = auto()  # it waits for a slot, or for a frame of the caller
    LOCKING = auto()  # a write waits for its lock
    NEEDS_SLOT = auto()  # a write has its lock, and waits for a slot
    RUNNING = auto()
    ENDING = auto()  # it releases its lock


_NOT_STARTED: Final = frozenset({_Phase.PREPARING, _Phase.LOCKING, _Phase.NEEDS_SLOT})


class _Decline(Exception):
    """The handler has not started, and will not. The message is the reason for DECLINED."""


class Exchanges:
    """Serves one connection in a task of its own. The worker calls `tick` every `TICK_S`.

    Args:
        on_change: called when an exchange, the task or the connection has ended.
    """

    def __init__(self, worker: Shared, on_change: Callable[[Exchanges], None]) -> None:
        self._worker, self._cell, self._on_change = worker, worker.registry.cell, on_change
        self._loop = asyncio.get_running_loop()
        self.channel = Channel(self._note_closed, _HELLO_BYTES_MAX)
        self._caller_hash = ""
        self._phase = _Phase.IDLE
        self._slots, self._has_slot = worker.slots, False
        self._run: Invocation | None = None
        self._hung_at: float | None = None
        self._task = reported("a worker's connection", self._loop.create_task(self._serve(), context=Context()))
        self._task.add_done_callback(lambda _: on_change(self))

    @property
    def is_busy(self) -> bool:
        """Whether an exchange is in progress."""
        return self._phase is not _Phase.IDLE

    @property
    def is_finished(self) -> bool:
        """Whether the connection and its task have ended."""
        return self._task.done() and not self.channel.is_open

    @property
    def _is_borrowed(self) -> bool:
        """Whether the exchange uses the slot of a handler that waits for it."""
        return self._slots is not self._worker.slots

    # -- called by the worker -------------------------------------------------------------------------

    def tick(self) -> None:
        """Count silence, tell the caller of a waiting write that this worker lives, and watch a running write."""
        self.channel.tick()
        if self._task.done() and self.channel.silent_s >= _DECLINED_S:
            self.channel.close_without_reset()
        elif self._phase is _Phase.LOCKING and self._cell.state == "connected":  # otherwise the caller should move on
            self.channel.send(Kind.BEAT)
        elif self._phase is _Phase.NEEDS_SLOT:
            self.channel.send(Kind.FULL)
        elif self._phase is _Phase.RUNNING and self._run is not None:
            self._watch_handler(self._run)

    def _watch_handler(self, run: Invocation) -> None:
        if run.has_lost_lock():  # the handler may hang, and its caller's further writes to the key wait for this one
            run.abandon()
            self.channel.send_last(Kind.LOCK_LOST, b"")
        elif self._hung_at is not None and self._loop.time() >= self._hung_at:
            self._hung_at = None
            self._report_hung_write(run)

    def decline_if_waiting(self) -> None:
        """Decline a request that has not started, unless a running handler waits for it."""
        if self._phase in _NOT_STARTED and not self._is_borrowed:
            self.decline()

    def decline(self) -> None:
        """End the connection, whose caller can go to another worker. No handler may be running."""
        assert self._phase is not _Phase.RUNNING
        self.channel.send_last(Kind.DECLINED, _STOPPING.encode())
        self._task.cancel()

    def abort(self) -> None:
        """Stop as in a crash: a running handler loses its lock, and its caller gets no result."""
        if self._phase is _Phase.RUNNING and self._run is not None:
            self._run.abandon()  # right now, because the system may release all locks before the task runs again
        self.channel.close_without_reset()
        self._task.cancel()

    def _note_closed(self, _: Channel) -> None:
        """The caller has left. A handler that has started runs to its end, and keeps its key until then."""
        if self._phase in _NOT_STARTED or self._phase is _Phase.IDLE:
            self._task.cancel()
        self._on_change(self)

    # -- the steps ------------------------------------------------------------------------------------

    async def _serve(self) -> None:
        try:
            await self._authenticate()
            while True:
                await self._exchange(await self.channel.read())
        except _Decline as decline:
            self.channel.send_last(Kind.DECLINED, str(decline).encode())
        except Silent:  # a frozen caller must not keep a slot or a lock
            self.channel.send_last(Kind.DECLINED, _TRY_AGAIN.encode())
        except Closed:
            pass
        except BaseException:  # the program can cancel this task too, as `asyncio.run` does at its end
            if not self.channel.has_sent_last_frame:
                self.channel.close_without_reset()
            raise

    async def _authenticate(self) -> None:
        hello = Hello.decode((await self.channel.read(SILENT_S)).payload)
        if hello is None or not hmac.compare_digest(hello.secret, self._worker.secret):
            raise _Decline("has ended, and another process has its port")
        if hello.version != PROTOCOL_VERSION:
            raise _Decline(f"speaks only version {PROTOCOL_VERSION} of the protocol")
        self._caller_hash = hash_of_proof(hello.proof.encode())

    async def _exchange(self, first: Frame) -> None:
        """Serve one claim. Its last frame leaves when the slot and the lock are free again."""
        self._slots = self._slots_for(first)
        self._phase = _Phase.PREPARING
        try:
            try:
                last = await self._process()
            finally:
                self._phase = _Phase.ENDING
                run, self._run = self._run, None
                self._free_slot_after(run)
                if run is not None and run.lock is not None:
                    await self._release(run.lock, run)
            if last is not None:
                self.channel.send(last.kind, *last.parts)
        finally:
            self._phase = _Phase.IDLE
            self._on_change(self)

    def _slots_for(self, first: Frame) -> Slots:
        if first.kind is Kind.CLAIM:
            return self._worker.slots
        lender = self._worker.runs.get(bytes(first.payload)) if first.kind is Kind.BORROW else None
        if lender is None:
            raise _Decline("expected a claim, or the ID of a running handler")
        return lender.loan

    async def _process(self) -> Ending | None:
        """Take the steps of the protocol, and return the last frame. Return None if the caller did not need the slot."""
        await self._require_writer()
        if not self._slots.free:
            self._require_serving()
            self.channel.send(Kind.FULL)
        await self._take_slot()
        self._require_serving()
        self.channel.send(Kind.GRANT)
        frame = await self.channel.read(SILENT_S)
        if frame.kind is Kind.UNUSED:
            return None
        worker = self._worker
        head = Head.decode(frame.payload)
        run = self._run = Invocation(
            head, worker.locks, number=next(worker.numbers), worker_name=worker.name, label=worker.label
        )
        if run.head.is_write:
            if (refusal := await self._lock(run)) is not None:
                return Ending(Kind.LOCKED, [refusal.encode(errors="replace")])
            self.channel.send(Kind.READY)
        frame = await self.channel.read(SILENT_S)
        if frame.kind is not Kind.VALUE:
            raise _Decline("expected a value")
        return await self._run_handler(run, frame.payload)

    async def _require_writer(self) -> None:
        """Check each claim, because a caller's proof ends with its session."""
        directory = self._worker.registry.directory
        if self._caller_hash not in directory.caller_hashes:
            self._require_serving()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(TRY_S):  # the znode of a new caller may still be on its way
                    while self._caller_hash not in directory.caller_hashes:
                        await directory.changed()
        if self._caller_hash not in directory.caller_hashes:
            raise _Decline("does not know this caller as a writer of the namespace")
        self.channel.payload_bytes_max = PAYLOAD_BYTES_MAX

    def _require_serving(self) -> None:
        """A draining worker still serves the nested requests of its handlers. Without the cell, no handler could save."""
        if self._worker.is_draining and not self._is_borrowed:
            raise _Decline(_STOPPING)
        if self._cell.state != "connected":
            raise _Decline(_CUT_OFF)
        if self._loop.time() < self._worker.has_no_thread_until:
            raise _Decline(_NO_THREAD)

    async def _take_slot(self, *, is_first: bool = False) -> None:
        await self._slots.take(is_first=is_first)
        self._has_slot = True

    def _free_slot(self) -> None:
        if self._has_slot:
            self._has_slot = False
            self._slots.give_back()

    def _free_slot_after(self, run: Invocation | None) -> None:
        """Free the slot at the end of an exchange. A nested request that has timed out may still be using it."""
        if run is None or run.loan.take_if_free() or not self._has_slot:
            self._free_slot()
        else:
            self._has_slot = False
            reported("the end of a loan", self._loop.create_task(_give_back_after(run.loan, self._slots)))

    async def _lock(self, run: Invocation) -> str | None:
        """Acquire the key's lock, and have a slot afterward. If that fails, return the reason for LOCKED."""
        locks, key, seconds = self._worker.locks, run.head.key, run.head.lock_wait_s
        assert key is not None
        began, self._phase = self._loop.time(), _Phase.LOCKING
        got = await locks.acquire(key, 0, run)
        if isinstance(got, Refusal) and seconds > 0:
            with contextlib.ExitStack() as waiting:
                waiting.callback(self._loop.call_later(run.head.keep_slot_s, self._free_slot).cancel)
                got = await locks.acquire(key, seconds, run)
        if isinstance(got, Refusal):
            self._require_serving()
            return "" if got.why in (Verdict.BUSY, Verdict.HELD) else got.reason
        run.lock = got
        if not self._has_slot:
            await self._retake_slot(key, turn_s=self._loop.time() - began)
        self._phase = _Phase.PREPARING
        return None

    async def _retake_slot(self, key: Key, *, turn_s: float) -> None:
        """Wait for a slot while holding a key's lock, or decline."""
        self._phase = _Phase.NEEDS_SLOT
        until = self._loop.time() + _SLOT_WAIT_S_MIN + min(turn_s, self._worker.slot_wait_s_max)
        timer: asyncio.TimerHandle

        def check() -> None:
            nonlocal timer
            # A `Invocation` that waits for the key is only another write, and not a handler in a slot.
            blocks_a_handler = any(not isinstance(owner, Invocation) for owner in self._worker.locks.waiters(key))
            if blocks_a_handler or self._loop.time() >= until:
                limit.reschedule(0)
            else:
                timer = self._loop.call_later(_BLOCKING_CHECK_S, check)

        timer = self._loop.call_later(_BLOCKING_CHECK_S, check)
        try:
            async with asyncio.timeout(None) as limit:
                await self._take_slot(is_first=True)
        except TimeoutError:
            raise _Decline(_TRY_AGAIN) from None
        finally:
            timer.cancel()

    async def _run_handler(self, run: Invocation, value: memoryview) -> Ending:
        """Run the handler to its end, even if the caller leaves."""
        worker = self._worker
        if run.has_lost_lock():  # the process was paused
            raise _Decline(_TRY_AGAIN)
        worker.on_start(run.head)
        handling = self._start_handler(run, value)
        self._phase, began = _Phase.RUNNING, self._loop.time()
        self._hung_at = None if run.lock is None else began + _HUNG_S
        worker.runs[run.id] = run
        try:
            ending = await handling
        except asyncio.CancelledError:
            run.abandon()
            raise
        finally:
            del worker.runs[run.id]
            run.is_over = True
        worker.handled += 1
        if run.has_lost_lock():
            ending = Ending(Kind.LOCK_LOST, [])
        if ending.kind is Kind.RESULT:
            return Ending(Kind.RESULT, [RESULT_HEAD.pack(run.token or 0, self._loop.time() - began), *ending.parts])
        worker.failed += 1
        if ending.kind is Kind.FAILED:
            level = logging.INFO if self.channel.is_open else logging.WARNING  # without a caller, nobody else is told
            _log.log(
                level, "the handler for %r has failed:\n%s", run.head.key, Failure.decode(ending.parts[0]).traceback
            )
        return ending

    def _start_handler(self, run: Invocation, value: memoryview) -> asyncio.Future[Ending]:
        try:
            return self._worker.runner.start(run, value)
        except RuntimeError as error:
            if self._worker.has_no_thread_until == -math.inf:
                _log.warning(
                    "this worker declines requests while it cannot start a thread (%s). If the main thread has ended, "
                    "call system.serve_forever() there. Otherwise, lower `concurrency`.",
                    error,
                )
            self._worker.has_no_thread_until = self._loop.time() + _NO_THREAD_S
            if run.take_start():
                raise _Decline(_NO_THREAD) from None
            run.abandon()  # another thread has started the handler after all, and nothing can wait for it
            self.channel.close_without_reset()
            raise Closed from None

    async def _release(self, lock: HeldLock, run: Invocation) -> None:
        """Release the lock completely. The handler may have acquired it again, or may have released it already."""
        locks = self._worker.locks
        if locks.begin_release(lock, run) is None:
            return
        while locks.begin_release(lock, run) is not None:
            pass
        await locks.release(lock)

    def _report_hung_write(self, run: Invocation) -> None:
        assert run.head.key is not None
        _log.warning(
            "the handler for %r has held its key for %g s, so other writes to the key wait. If it hangs, free the key "
            "with `synod locks --break %s`, which refuses its further writes. It is here:\n%s",
            run.head.key,
            _HUNG_S,
            self._worker.locks.path_of(run.head.key),
            run.stack().rstrip(),
        )


async def _give_back_after(loan: Slots, slots: Slots) -> None:
    await loan.take(is_first=True)
    slots.give_back()
