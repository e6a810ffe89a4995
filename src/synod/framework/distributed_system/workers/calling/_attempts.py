"""Sends one request until it has an outcome. Start with `Attempts._try_workers`.

    the attempt ends because                       an idempotent request        another request
    ---------------------------------------------  ---------------------------  ------------------------
    the worker fails or declines before the start  goes to another worker       goes to another worker
    the worker or its lock is lost after that      is repeated, but only once   `NodeLost` or `LockLost`
    the handler raises an exception                `HandlerFailed`              `HandlerFailed`
    the key stays locked                           a false outcome              a false outcome

By default, a read is idempotent until its handler asks to save (see `SavePermit`). The handler of a nested read asks through the
handlers that wait for it. A nested write counts as a save, and so does a nested read with `idempotent=False`.

The request itself may be what crashed its worker. With one repetition, it crashes at most two workers.

`NotApplied` and a false outcome promise that no handler ran. So once an attempt may have run, its error replaces both.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import weakref
from collections import Counter
from typing import Final

from synod.base import NotApplied, OutcomeUnknown, UserError
from synod.framework.balance import NoEndpoint, Outcome
from synod.framework.distributed_system.nodes import HandlerFailed, LockLost, NodeLost, OperationTimeout
from synod.framework.distributed_system.requests import RequestOutcome
from synod.framework.distributed_system.workers.common import (
    RESULT_HEAD,
    Failure,
    Frame,
    Kind,
    Patience,
    decode_value,
    is_last_resort,
    keep_slot_s,
)
from synod.framework.key_locks import key_bytes

from ._call import Call
from ._claim import Claim, Declined, WorkerFailed
from ._key_line import KeyLine
from ._known_worker import KnownWorker
from ._pool import NoWorker, Pool, Rerouted
from ._pools import Pools

_LOCK_WAIT_SHARE: Final = 0.9
"""Of the time that is left, so that a locked key gives a false outcome before the timeout raises an error."""


class Sender:
    """What the requests of one system share.

    Attributes:
        requests: how many requests each worker was sent, by its label.
    """

    def __init__(self, pools: Pools) -> None:
        self.pools = pools
        self.requests: Counter[str] = Counter()
        self._key_lines: weakref.WeakValueDictionary[bytes, KeyLine] = weakref.WeakValueDictionary()

    def line_of(self, key: bytes) -> KeyLine:
        """Return the line of this system's writes to a key."""
        return self._key_lines.setdefault(key, KeyLine())

    async def send(self, call: Call) -> RequestOutcome:
        """Return the outcome of a request, or raise one of the errors of `process_request`."""
        now = asyncio.get_running_loop().time
        began = now()
        pool = self.pools.by_operation.get(call.head.path, self.pools.default)
        # A caller can also give up by cancellation, as in `wait_for`. The others will probably do so after the same time.
        expected_s = pool.canceled_after_s if began < pool.canceled_until else math.inf
        patience = Patience(began, call.timeout or expected_s, outage_s=call.timeout or 0.0)
        try:
            return await Attempts(self, pool, call, patience).run()
        except asyncio.CancelledError:
            pool.canceled_after_s = now() - began
            pool.canceled_until = now() + 2 * pool.canceled_after_s
            raise


class Attempts:
    """The attempts of one request."""

    def __init__(self, sender: Sender, pool: Pool, call: Call, patience: Patience) -> None:
        self._sender, self._pool, self._call, self._patience = sender, pool, call, patience
        self._now = asyncio.get_running_loop().time
        self._key = None if call.head.key is None else key_bytes(call.head.key)
        self._lock_wait_s = call.head.lock_wait_s  # what is left of it. Only the waits for the key use it up
        self._claim: Claim | None = None
        self._loss: OutcomeUnknown | None = None  # of an earlier attempt that may have run
        self._has_saved = False
        self._moves = 0
        self._keep_slot_s = 0.0

    async def run(self) -> RequestOutcome:
        """Return the outcome, or raise an error that says whether a handler may have run."""
        try:
            async with asyncio.timeout(self._call.timeout):
                outcome = await self._in_turn()
        except TimeoutError:
            raise self._timeout_error() from None
        except NotApplied as error:
            if self._loss is None:
                raise
            raise self._loss from error
        if not outcome and self._loss is not None:
            self._loss.add_note("The request was not repeated, because its key stayed locked.")
            raise self._loss
        return outcome

    def _timeout_error(self) -> Exception:
        seconds, head, claim = self._call.timeout, self._call.head, self._claim
        if claim is not None and claim.may_have_started:
            rest = f"It keeps the lock on {head.key!r} until it ends, and may still save." if head.is_write else ""
            return OperationTimeout(
                f"the handler on {claim.worker.label} did not finish within the timeout of {seconds:g} s, and was not "
                f"interrupted. {rest}".rstrip()
            )
        if self._loss is not None:
            return self._loss
        cause = self._pool.obstacle(head.path) if claim is None else f"it still waited for the lock on {head.key!r}."
        return NotApplied(f"the request was not applied: it did not start within {seconds:g} s, because {cause}")

    async def _in_turn(self) -> RequestOutcome:
        """Let a write wait for this system's earlier writes to its key."""
        head, parent = self._call.head, self._call.parent
        if self._call.permit is not None and (head.is_write or self._call.idempotent is False):
            await self._call.permit.require()
        if head.key is None or not head.is_write:
            return await self._try_workers(None)
        if parent is not None:  # a nested write does not wait here, because an earlier write may need its parent's slot
            with parent.locks.waiting_for(head.key, self):
                return await self._try_workers(None)
        key_line, lock_wait_s = self._sender.line_of(key_bytes(head.key)), self._limited_lock_wait_s()
        busy_before_s = key_line.busy_s()
        if not await key_line.take_turn(self._patience, lock_wait_s):
            reason = f"earlier writes of this process to the key did not finish within {lock_wait_s:.3g} s"
            return RequestOutcome(handled=False, reason=reason)
        self._lock_wait_s -= key_line.busy_s() - busy_before_s
        try:
            return await self._try_workers(key_line)
        finally:
            key_line.end_turn()

    def _limited_lock_wait_s(self, *, spent_s: float = 0.0) -> float:
        seconds = self._lock_wait_s - spent_s
        if self._call.timeout is not None:
            seconds = min(seconds, _LOCK_WAIT_SHARE * (self._patience.began + self._call.timeout - self._now()))
        return max(0.0, seconds)

    async def _try_workers(self, key_line: KeyLine | None) -> RequestOutcome:
        """Try workers until one gives a final response."""
        call, has_waited, missing = self._call, False, self._sender.pools.missing
        patience = None if call.tries_once else self._patience
        while True:
            pool = self._pool = self._sender.pools.by_operation.get(call.head.path, self._pool)
            missing.waiting[self] = call.head.path
            try:
                self._claim = await pool.claim(self._key, patience, call.parent, is_first=has_waited)
            except Rerouted:
                continue
            except NoWorker:
                if self._sender.pools.by_operation.get(call.head.path, pool) is not pool:
                    continue
                raise NoEndpoint(f"the request was not applied, because {pool.obstacle(call.head.path)}") from None
            finally:
                del missing.waiting[self]
                if self._claim is None:
                    missing.note_request(call.head.path)
            with contextlib.closing(self._claim), key_line.at_worker() if key_line else contextlib.nullcontext():
                outcome = await self._try(self._claim)
            if outcome is not None:
                return outcome
            self._claim, has_waited = None, True

    async def _try(self, claim: Claim) -> RequestOutcome | None:
        """Return the outcome, or None for another attempt."""
        worker, head = claim.worker, self._call.head
        if head.not_plain and not worker.entry.revision:  # that worker would pass the value's form to its handler
            raise UserError(
                f"{head.not_plain} For other types, upgrade synod on the worker {worker.label}. The request was not applied."
            )
        permit = self._call.permit
        if permit is not None and not worker.entry.revision:  # 0.11.0 would not ask
            await permit.require()
        is_for_sender = permit is not None and not permit.is_granted
        may_repeat_unsaved = self._call.idempotent is None and self._loss is None
        asks = worker.entry.revision > 0 and (is_for_sender or may_repeat_unsaved)
        try:
            lock_wait_s = self._limited_lock_wait_s()
            claim.send_head(head._replace(lock_wait_s=lock_wait_s, keep_slot_s=self._keep_slot_s, asks_to_save=asks))
            if head.is_write:
                frame = await self._wait_for_lock(claim)
                if frame.kind is Kind.LOCKED:
                    return RequestOutcome(handled=False, reason=frame.reason or self._still_locked())
                if frame.kind is Kind.FULL:
                    return None
            return self._outcome_of(await claim.run(self._call.value, self._before_save), worker)
        except asyncio.CancelledError:
            if asks and claim.may_have_started:  # the handler runs on, and can no longer ask
                with contextlib.suppress(OutcomeUnknown):
                    await self._before_save()
                    claim.allow_saving()
            raise
        except WorkerFailed as failure:
            if not (isinstance(failure, Declined) and failure.is_healthy):
                self._pool.note_failure(worker, failure)
            if claim.may_have_started:
                self._note_loss(_lost_worker(worker, failure), worker)
            return None
        finally:
            if claim.may_have_started:
                self._sender.requests[worker.label] += 1

    async def _before_save(self) -> None:
        """Promise not to repeat the request, and let a handler that has sent it get the same promise."""
        self._has_saved = True
        if self._call.permit is not None:
            try:
                await self._call.permit.require()
            except NotApplied as refusal:  # the nested handler has run in part
                raise OutcomeUnknown(str(refusal)) from None

    def _still_locked(self) -> str:
        waited_s = round(self._call.head.lock_wait_s - self._lock_wait_s, 1)
        return f"the lock on the key was not acquired within {waited_s:g} s: another handler or client holds it"

    async def _wait_for_lock(self, claim: Claim) -> Frame:
        """Return READY or LOCKED. Return FULL if the write has its lock but no slot, and should move to another worker."""
        began = self._now()
        try:
            while (frame := await claim.wait_for_lock()).kind is Kind.FULL:
                if await self._should_leave(claim):
                    self._note_move(lost_turn_s=self._now() - began)
                    break
        except Declined as declined:
            if declined.is_healthy:  # it had its lock, but no slot
                self._keep_slot_s = keep_slot_s(lost_turn_s=self._now() - began)
            raise
        finally:
            self._lock_wait_s -= self._now() - began
        return frame

    def _note_move(self, *, lost_turn_s: float) -> None:
        self._moves += 1
        left_s = self._limited_lock_wait_s(spent_s=lost_turn_s)
        if is_last_resort(moves=self._moves, lost_turn_s=lost_turn_s, lock_wait_left_s=left_s):
            self._keep_slot_s = keep_slot_s(lost_turn_s=lost_turn_s)

    async def _should_leave(self, claim: Claim) -> bool:
        """Return whether a write that has its lock but no slot should move to a slot that is free."""
        has_other_slot = self._call.parent is not None or await self._pool.has_idle_worker(besides=claim.worker)
        return has_other_slot and not claim.has_unread_frame

    def _outcome_of(self, last: Frame, worker: KnownWorker) -> RequestOutcome | None:
        """Return the outcome of a handler that has run, or None if the request is repeated."""
        if last.kind is Kind.RESULT:
            token, duration_s = RESULT_HEAD.unpack_from(last.payload)
            worker.durations_s.append(duration_s)
            self._pool.note_handler_success(worker)
            payload = last.payload[RESULT_HEAD.size :]
            value = decode_value(payload) if self._call.returns is None else payload
            return RequestOutcome(handled=True, value=value, node=worker.label, fencing_token=token or None)
        if last.kind is Kind.FAILED:
            failure = Failure.decode(last.payload)
            if failure.is_refusal:
                raise UserError(failure.message)
            self._pool.note_handler_failure(worker, failure)
            raise HandlerFailed(worker.label, tuple(failure.type_names), failure.message, failure.traceback)
        assert last.kind is Kind.LOCK_LOST
        lost = LockLost(
            f"the handler on {worker.label} lost the lock on {self._call.head.key!r}. Its earlier writes were saved, "
            f"and any later ones are refused. The lock was broken, or the worker lost contact with the cell. "
            f"{_advice(worker)}"
        )
        self._note_loss(lost, worker)
        return None

    def _note_loss(self, loss: OutcomeUnknown, worker: KnownWorker) -> None:
        """Raise the error of an attempt that may have run, unless the request can be repeated."""
        if self._call.idempotent is False:
            raise loss from None
        if self._call.idempotent is None and self._has_saved:
            loss.add_note("The read was not repeated, because its handler had begun to save.")
            raise loss from None
        if self._loss is not None:
            loss.add_note("This was the second attempt. There is no third, because the request may crash its workers.")
            raise loss from None
        self._loss = loss
        # The lost worker keeps the key until its session ends, which may take longer than `lock_timeout`.
        self._lock_wait_s = max(self._call.head.lock_wait_s, worker.patience_s) if not self._call.tries_once else 0.0


def _lost_worker(worker: KnownWorker, failure: WorkerFailed) -> NodeLost:
    lost = f"the worker {worker.label} {failure}, so the handler may have run, in full or in part."
    if worker.is_closed or worker.entry.is_draining:
        return NodeLost(lost, Outcome.BROKEN)
    if worker.is_registered:
        causes = (
            "Either the network has failed, or the worker has crashed or run out of memory, which its log would show."
        )
        return NodeLost(f"{lost} {causes}", Outcome.BROKEN)
    return NodeLost(f"{lost} {_advice(worker)}", Outcome.BROKEN)


def _advice(worker: KnownWorker) -> str:
    return (
        f"If the handler blocks its process for about {worker.session_s:g} s, as one long call that holds the GIL "
        "does, raise session_timeout_ms at the workers."
    )
