"""The worker's end of one exchange: take a slot, lock the key, and run the handler. Start with `Exchange._process`.

`common._frames` describes the frames. `common._decisions` says what each event leads to, and this module only carries that out.
"""

import asyncio
import contextlib
import logging
import math
from typing import Final

from synod.base import UserError
from synod.client._internal import SavePermit
from synod.formats.services import BUSY, CLIENT_ERROR, ERROR, OK
from synod.framework.distributed_system.direct_writes import Verdict
from synod.framework.distributed_system.locks import HeldLock, Refusal
from synod.framework.distributed_system.workers.common import (
    GRACE_S,
    LARGE_BYTES,
    PAYLOAD_BYTES_MAX,
    RESULT_HEAD,
    SILENT_S,
    STEPS,
    Action,
    CallerTooOld,
    Channel,
    Closed,
    Event,
    Failure,
    Frame,
    Head,
    Invocation,
    Kind,
    Phase,
    Reason,
    Slots,
    slot_wait_s,
)
from synod.framework.key_locks import TRY_S, Key
from synod.runtime.background import reported
from synod.runtime.version import OLDEST_SUPPORTED

from ._runner import Ending
from ._shared import Decline, Shared

_log = logging.getLogger("synod.service")

_NO_THREAD_S: Final = 1.0
"""How long a worker declines all claims after it could not start a thread."""


class Exchange:
    """Serves one claim.

    Args:
        task: of the connection, which calls `serve`.
        caller_hash: of the caller's proof.
        claim: the first frame.

    Attributes:
        is_nested: whether a handler of this worker waits for the request.

    Raises:
        Decline: the frame is no valid claim.
    """

    def __init__(
        self, worker: Shared, channel: Channel, task: asyncio.Task[None], caller_hash: str, claim: Frame
    ) -> None:
        self._worker, self._channel, self._task, self._caller_hash = worker, channel, task, caller_hash
        self._loop = task.get_loop()
        self.is_nested = claim.kind is not Kind.CLAIM
        # `_slots` is where the exchange takes its slot. That is either the claimed slots, or the loan of one of them.
        if self.is_nested:
            self._claimed_slots, self._slots = self._slots_to_borrow(claim)
        else:
            self._slots = self._claimed_slots = worker.own_slots.get(
                str(claim.payload, "utf-8", "replace"), worker.slots
            )
        self._phase = Phase.QUEUED
        self._run: Invocation | None = None
        self._slot_wait: asyncio.Timeout | None = None  # of a write that has its lock
        self._may_save = False

    def _slots_to_borrow(self, claim: Frame) -> tuple[Slots, Slots]:
        """A handler lends its slot only to a request for the same slots, because others would exceed their `concurrency`."""
        worker = self._worker
        lender_id, _, operation = bytes(claim.payload).partition(b" ")
        lender = worker.runs.get(lender_id) if claim.kind is Kind.BORROW else None
        if lender is None:
            raise Decline("expected a claim, or the ID of a running handler")
        slots = worker.own_slots.get(operation.decode(errors="replace"), worker.slots)
        can_lend = worker.own_slots.get(lender.operation, worker.slots) is slots
        return slots, lender.loan if can_lend else slots

    # -- the actions ----------------------------------------------------------------------------------

    def on(self, event: Event) -> None:
        """Move to the next phase, and do what the table says."""
        self._phase, action = STEPS[self._phase, event]
        match action:
            case Action.NOTHING:
                pass
            case Action.FREE_SLOT:
                self._free_slot()
            case Action.SHORTEN_WAIT:
                self._shorten_slot_wait()
            case Action.GIVE_UP_LOCK:
                raise Decline(Reason.TRY_AGAIN)
            case Action.SEND_BEAT:
                if self._worker.registry.cell.state == "connected":  # otherwise the caller should move on
                    self._channel.send(Kind.BEAT)
            case Action.SEND_FULL:
                self._channel.send(Kind.FULL)
            case Action.WATCH_HANDLER:
                self._watch_handler()
            case Action.TELL_HANDLER:
                assert self._run is not None
                self._run.note_caller_left()
            case Action.CANCEL:
                self._task.cancel()
            case Action.DECLINE:
                self._channel.send_last(Kind.DECLINED, Reason.STOPPING.encode())
                self._task.cancel()

    def abandon(self) -> None:
        """Make the further writes of a running handler fail."""
        if self._phase is Phase.RUNNING and self._run is not None:
            self._run.abandon()

    def allow_saving(self) -> None:
        """Note that the caller will not repeat the request. Its promise can arrive together with the head."""
        self._may_save = True
        if self._run is not None and self._run.permit is not None:
            self._run.permit.decide(is_granted=True)

    def _ask_to_save(self) -> None:
        self._channel.send(Kind.SAVING)

    def _free_slot(self) -> None:
        """Give the slot back. A nested request that has timed out may still be using it, and is waited for."""
        if self._run is None or not self._run.is_over or self._run.loan.take_if_free():
            self._slots.give_back()
        else:
            reported("the end of a loan", self._loop.create_task(_give_back_after(self._run.loan, self._slots)))

    def _shorten_slot_wait(self) -> None:
        limit = self._slot_wait
        if limit is not None and not limit.expired():
            limit.reschedule(min(limit.when() or math.inf, self._loop.time() + GRACE_S))

    def _watch_handler(self) -> None:
        run = self._run
        assert run is not None
        if run.has_lost_lock():  # the handler may hang, and its caller's further writes to the key wait for this one
            run.abandon()
            self._channel.send_last(Kind.LOCK_LOST, b"")
        has_session = self._caller_hash in self._worker.registry.directory.caller_hashes
        if run.permit is not None and run.permit.is_awaited and not has_session:
            run.permit.decide(is_granted=False)  # a frozen caller keeps the slot only as long as its session

    # -- the steps ------------------------------------------------------------------------------------

    async def serve(self) -> None:
        """Serve the claim. Its last frame leaves when the lock is free again, and a small one when the slot is free too."""
        try:
            last = await self._process()
            if last is not None and sum(map(len, last.parts)) >= LARGE_BYTES:
                await self._send_large(last)
                return
        finally:
            self.on(Event.ENDED)
            run, self._run = self._run, None
            if run is not None and run.lock is not None:
                await self._release(run.lock, run)
        if last is not None:
            self._channel.send(last.kind, *last.parts)

    async def _send_large(self, last: Ending) -> None:
        """Release the lock, and keep the slot until the frame has left. A frozen caller keeps it only for `SILENT_S`."""
        self.on(Event.RESULT_IS_LARGE)
        if self._run is not None and self._run.lock is not None:
            await self._release(self._run.lock, self._run)
        self._channel.send(last.kind, *last.parts)
        await self._channel.wait_until_sent(SILENT_S)

    async def _process(self) -> Ending | None:
        """Take the steps of the protocol, and return the last frame. Return None if the caller did not need the slot."""
        worker, channel = self._worker, self._channel
        await self._require_writer()
        if not self._slots.take_if_free():
            worker.require_serving(self._loop.time(), is_nested=self.is_nested)
            channel.send(Kind.FULL)
            await self._slots.take(is_first=self.is_nested and self._slots is self._claimed_slots)
        self.on(Event.GOT_SLOT)
        granted_at = self._loop.time()
        worker.require_serving(granted_at, is_nested=self.is_nested)
        channel.send(Kind.GRANT)
        frame = await channel.read(SILENT_S)
        if frame.kind is Kind.UNUSED:
            return None
        try:
            head = Head.decode(frame.payload)
        except CallerTooOld as old:
            return await self._refuse_old_caller(is_write=old.is_write)
        operation = None if None in worker.runners else head.path
        run = self._run = Invocation(
            head,
            worker.locks,
            number=next(worker.numbers),
            worker_name=worker.name,
            label=worker.label,
            operation=operation,
        )
        if head.is_write:
            if (refusal := await self._lock(run)) is not None:
                worker.statistics.count(operation, BUSY, self._loop.time() - granted_at)
                return Ending(Kind.LOCKED, [refusal.encode(errors="replace")])
            channel.send(Kind.READY)
        frame = await channel.read(SILENT_S)
        if frame.kind is not Kind.VALUE:
            raise Decline("expected a value")
        return await self._run_handler(run, frame.payload, granted_at)

    async def _require_writer(self) -> None:
        """Check each claim, because a caller's proof ends with its session."""
        directory = self._worker.registry.directory
        if self._caller_hash not in directory.caller_hashes:
            self._worker.require_serving(self._loop.time(), is_nested=self.is_nested)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(TRY_S):  # the znode of a new caller may still be on its way
                    while self._caller_hash not in directory.caller_hashes:
                        await directory.changed()
        if self._caller_hash not in directory.caller_hashes:
            raise Decline("does not know this caller as a writer of the namespace")
        self._channel.payload_bytes_max = PAYLOAD_BYTES_MAX

    async def _refuse_old_caller(self, *, is_write: bool) -> Ending:
        """Fail the request. After DECLINED, its caller would try again forever, and it accepts FAILED only after the value."""
        if is_write:
            self._channel.send(Kind.READY)
        await self._channel.read(SILENT_S)  # the value
        message = (
            "the request was not applied, because its caller runs a version of synod that is too old for this worker. "
            f"Upgrade the caller to {OLDEST_SUPPORTED} first"
        )
        return Ending(
            Kind.FAILED, [Failure([base.__name__ for base in UserError.__mro__[:-1]], message, message).encode()]
        )

    async def _lock(self, run: Invocation) -> str | None:
        """Acquire the key's lock, and have a slot afterward. If that fails, return the reason for LOCKED."""
        locks, key, seconds = self._worker.locks, run.head.key, run.head.lock_wait_s
        assert key is not None
        began = self._loop.time()
        self.on(Event.WRITE_ARRIVED)
        got = await locks.acquire(key, 0, run)
        if isinstance(got, Refusal) and seconds > 0:
            timer = self._loop.call_later(run.head.keep_slot_s, self.on, Event.KEY_STAYS_LOCKED)
            try:
                got = await locks.acquire(key, seconds, run)
            finally:
                timer.cancel()
        if isinstance(got, Refusal):
            self._worker.require_serving(self._loop.time(), is_nested=self.is_nested)
            return "" if got.why in (Verdict.BUSY, Verdict.HELD) else got.reason
        run.lock = got
        self.on(Event.GOT_LOCK)
        if self._phase is Phase.NEEDS_SLOT:
            await self._retake_slot(key, turn_s=self._loop.time() - began)
        return None

    async def _retake_slot(self, key: Key, *, turn_s: float) -> None:
        """Wait for a slot while holding a key's lock, or decline."""
        wait_s = slot_wait_s(turn_s=turn_s, lock_timeout_s=self._worker.lock_timeout_s)
        if not self._slots.free:
            self.on(Event.SLOTS_ARE_TAKEN)
        try:
            async with asyncio.timeout(wait_s) as self._slot_wait:
                with self._worker.locks.watching_waiters(key, self._note_waiter):
                    await self._slots.take(is_first=True)
        except TimeoutError:
            self.on(Event.SLOT_IS_LATE)
        else:
            self.on(Event.GOT_SLOT)

    def _note_waiter(self, owner: object) -> None:
        if not isinstance(owner, Invocation):  # that is only another write, and not a handler in a slot
            self.on(Event.HANDLER_WAITS_FOR_KEY)

    async def _run_handler(self, run: Invocation, value: memoryview, granted_at: float) -> Ending:
        """Run the handler to its end, even if the caller leaves, and count the request."""
        worker, has_lock = self._worker, run.lock is not None
        if has_lock and run.has_lost_lock():  # the process was paused
            raise Decline(Reason.TRY_AGAIN)
        if run.head.asks_to_save and not self._may_save:
            run.permit = SavePermit(self._ask_to_save, session_s=worker.registry.cell.session_timeout_ms / 1000)
        worker.on_start(run.head)
        handling = self._start_handler(run, value)
        self.on(Event.HANDLER_STARTED)
        began = self._loop.time()
        worker.runs[run.id] = run
        try:
            ending = await handling
        except asyncio.CancelledError:
            run.abandon()
            raise
        finally:
            del worker.runs[run.id]
            run.is_over = True
            if run.permit is not None:  # a task that outlives its handler writes like any other caller
                run.permit.decide(is_granted=True)
        ended = self._loop.time()
        if has_lock and run.has_lost_lock():
            worker.statistics.count(run.operation, ERROR, ended - granted_at, "LockLost")
            return Ending(Kind.LOCK_LOST, [])
        if ending.kind is Kind.RESULT:
            worker.statistics.count(run.operation, OK, ended - granted_at)
            return Ending(Kind.RESULT, [RESULT_HEAD.pack(run.token or 0, ended - began), *ending.parts])
        failure = Failure.decode(ending.parts[0])
        if failure.is_refusal:  # bad input says nothing about this worker
            worker.statistics.count(run.operation, CLIENT_ERROR, ended - granted_at)
            return ending
        worker.statistics.count(run.operation, ERROR, ended - granted_at, failure.type_names[0])
        level = logging.INFO if self._channel.is_open else logging.WARNING  # without a caller, nobody else is told
        _log.log(level, "the handler for %r has failed:\n%s", run.head.key, failure.traceback)
        in_a_row = worker.statistics.failures_in_a_row(run.operation)
        return Ending(Kind.FAILED, [failure._replace(in_a_row=in_a_row).encode()])

    def _start_handler(self, run: Invocation, value: memoryview) -> asyncio.Future[Ending]:
        try:
            return self._worker.runners[run.operation].start(run, value)
        except RuntimeError as error:
            if self._worker.has_no_thread_until == -math.inf:
                _log.warning(
                    "this worker declines requests while it cannot start a thread (%s). If the main thread has ended, "
                    "call system.serve_forever() there. Otherwise, lower `concurrency`.",
                    error,
                )
            self._worker.has_no_thread_until = self._loop.time() + _NO_THREAD_S
            if run.take_start():
                raise Decline(Reason.NO_THREAD) from None
            run.abandon()  # another thread has started the handler after all, and nothing can wait for it
            self._channel.close_without_reset()
            raise Closed from None

    async def _release(self, lock: HeldLock, run: Invocation) -> None:
        """Release the lock completely. The handler may have acquired it again, or may have released it already."""
        locks = self._worker.locks
        if locks.begin_release(lock, run) is None:
            return
        while locks.begin_release(lock, run) is not None:
            pass
        await locks.release(lock)


async def _give_back_after(loan: Slots, slots: Slots) -> None:
    await loan.take(is_first=True)
    slots.give_back()
