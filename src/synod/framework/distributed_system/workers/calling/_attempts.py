"""Sends one request to workers until it has an outcome.

An *attempt* offers the request to one worker. It begins with a `Claim` of one of that worker's slots, each of which runs one handler.

    the attempt ends because                               the request then
    -----------------------------------------------------  -------------------------------------------------
    the handler returns                                    has its outcome
    the handler raises an exception                        raises `HandlerFailed`
    the key stays locked                                   has a false outcome, which says that it did not run
    the worker fails or declines before the start          goes to another worker
    a write has got its lock, but its slot is taken        may *move* to an idle worker (see `common._decisions`)
    the worker or the lock is lost after the start         is repeated or raises an error, as `_repetition` decides

`NotApplied` and a false outcome promise that no handler ran. So once an attempt may have run, its error replaces both.

Two limits apply. The call's `timeout` covers everything. `lock_timeout` is used up only while the request waits for its key, in
all attempts together.

Start with `Attempts.run`. Each of the methods after it is one level deeper: the key's line, all attempts, and one attempt.
"""

import asyncio
import contextlib
from collections import Counter
from typing import Final

from synod.base import NotApplied, OutcomeUnknown, UserError
from synod.framework.balance import NoEndpoint
from synod.framework.distributed_system.nodes import HandlerFailed, OperationTimeout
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
from ._key_line import KeyLine, KeyLines
from ._known_worker import KnownWorker
from ._pool import NoWorker, Pool, Rerouted
from ._pools import Pools
from ._repetition import Repetition, lost_lock, lost_worker

_LOCK_WAIT_SHARE: Final = 0.9
"""The share of the remaining timeout that a request may wait for its key. So a locked key gives a false outcome, and no error."""


class Attempts:
    """The attempts of one request.

    Args:
        call: the request.
        patience: how long its caller is expected to wait.
        pool: the workers that have its operation.
        pools: all pools of the system. The right one can change while the request waits, as workers come and go.
        key_lines: where the system's writes wait for each other.
        requests: counts the requests that each worker was sent.
    """

    def __init__(
        self, call: Call, patience: Patience, pool: Pool, pools: Pools, key_lines: KeyLines, requests: Counter[str]
    ) -> None:
        self._call = call
        self._patience = patience
        self._pool = pool
        self._pools = pools
        self._key_lines = key_lines
        self._requests = requests
        self._now = asyncio.get_running_loop().time
        self._key = None if call.head.key is None else key_bytes(call.head.key)
        self._repetition = Repetition(call)
        self._claim: Claim | None = None  # of the current attempt
        self._lock_wait_left_s = call.head.lock_wait_s
        self._moves = 0
        self._keep_slot_s = 0.0  # how long the next attempt may keep its slot while it waits for the lock

    async def run(self) -> RequestOutcome:
        """Return the outcome, or raise an error that says whether a handler may have run."""
        try:
            async with asyncio.timeout(self._call.timeout):
                outcome = await self._send_in_turn()
        except TimeoutError:
            raise self._timeout_error() from None
        except NotApplied as error:
            if self._repetition.loss is None:
                raise
            raise self._repetition.loss from error
        if not outcome and self._repetition.loss is not None:
            self._repetition.loss.add_note("The request was not repeated, because its key stayed locked.")
            raise self._repetition.loss
        return outcome

    async def _send_in_turn(self) -> RequestOutcome:
        """Send the request. A write first waits for this system's earlier writes to its key."""
        call, head = self._call, self._call.head
        if call.permit is not None and (head.is_write or call.idempotent is False):
            await call.permit.require()  # for the handler that sends it, such a request counts as a save
        if head.key is None or not head.is_write:
            return await self._try_workers(key_line=None)
        if call.parent is not None:
            # A write that a handler sends skips the line, because an earlier write may need that handler's slot.
            with call.parent.locks.waiting_for(head.key, self):
                return await self._try_workers(key_line=None)

        key_line = self._key_lines.line_of(key_bytes(head.key))
        wait_s = self._allowed_lock_wait_s()
        busy_before_s = key_line.busy_s()
        if not await key_line.take_turn(self._patience, wait_s):
            reason = f"earlier writes of this process to the key did not finish within {wait_s:.3g} s"
            return RequestOutcome(handled=False, reason=reason)
        self._lock_wait_left_s -= key_line.busy_s() - busy_before_s
        try:
            return await self._try_workers(key_line)
        finally:
            key_line.end_turn()

    async def _try_workers(self, key_line: KeyLine | None) -> RequestOutcome:
        """Make attempts until one gives an outcome. After a failed attempt, the request is the first to get a slot."""
        is_first_in_line = False
        while True:
            claim = await self._claim_slot(is_first_in_line=is_first_in_line)
            try:
                if key_line is None:
                    outcome = await self._attempt(claim)
                else:
                    with key_line.at_worker():
                        outcome = await self._attempt(claim)
            finally:
                claim.close()
            if outcome is not None:
                return outcome
            self._claim = None
            is_first_in_line = True

    async def _claim_slot(self, *, is_first_in_line: bool) -> Claim:
        """Wait for a slot of a worker that has the request's operation.

        Raises:
            NoEndpoint: there is no such worker.
        """
        call, path, missing = self._call, self._call.head.path, self._pools.missing
        patience = None if call.tries_once else self._patience
        while self._claim is None:
            pool = self._pool = self._pools.by_operation.get(path, self._pool)
            missing.waiting[self] = path  # so that operators learn of an operation that no worker has
            try:
                self._claim = await pool.claim(self._key, patience, call.parent, is_first=is_first_in_line)
            except Rerouted:
                pass  # another pool has the operation now
            except NoWorker:
                if self._pools.by_operation.get(path, pool) is pool:
                    raise NoEndpoint(f"the request was not applied, because {pool.obstacle(path)}") from None
            finally:
                del missing.waiting[self]
                if self._claim is None:
                    missing.note_request(path)
        return self._claim

    async def _attempt(self, claim: Claim) -> RequestOutcome | None:
        """Run the request in a claimed slot. Return its outcome, or None if it needs another attempt."""
        worker = claim.worker
        asks_to_save = self._repetition.must_ask_to_save()
        head = self._call.head._replace(
            lock_wait_s=self._allowed_lock_wait_s(), keep_slot_s=self._keep_slot_s, asks_to_save=asks_to_save
        )
        try:
            claim.send_head(head)
            if head.is_write:
                frame = await self._wait_for_lock(claim)
                if frame.kind is Kind.LOCKED:
                    return RequestOutcome(handled=False, reason=frame.reason or self._why_still_locked())
                if frame.kind is Kind.FULL:
                    return None
            last_frame = await claim.run(self._call.value, self._repetition.allow_save)
            return self._outcome_of(last_frame, worker)
        except asyncio.CancelledError:
            if asks_to_save and claim.may_have_started:  # the handler keeps running, and nobody would respond to it
                with contextlib.suppress(OutcomeUnknown):
                    await self._repetition.allow_save()
                    claim.allow_saving()
            raise
        except WorkerFailed as failure:
            if not (isinstance(failure, Declined) and failure.is_healthy):
                self._pool.note_failure(worker, failure)
            if claim.may_have_started:
                self._repeat_or_raise(lost_worker(worker, failure), worker)
            return None
        finally:
            if claim.may_have_started:
                self._requests[worker.label] += 1

    def _outcome_of(self, last_frame: Frame, worker: KnownWorker) -> RequestOutcome | None:
        """Return the outcome of a handler that has run, or None if the request is repeated."""
        if last_frame.kind is Kind.RESULT:
            token, duration_s = RESULT_HEAD.unpack_from(last_frame.payload)
            worker.durations_s.append(duration_s)
            self._pool.note_handler_success(worker)
            payload = last_frame.payload[RESULT_HEAD.size :]
            value = decode_value(payload) if self._call.returns is None else payload
            return RequestOutcome(handled=True, value=value, node=worker.label, fencing_token=token or None)
        if last_frame.kind is Kind.FAILED:
            failure = Failure.decode(last_frame.payload)
            if failure.is_refusal:
                raise UserError(failure.message)
            self._pool.note_handler_failure(worker, failure)
            raise HandlerFailed(worker.label, tuple(failure.type_names), failure.message, failure.traceback)
        assert last_frame.kind is Kind.LOCK_LOST
        self._repeat_or_raise(lost_lock(worker, self._call.head.key), worker)
        return None

    def _repeat_or_raise(self, loss: OutcomeUnknown, worker: KnownWorker) -> None:
        """Raise the error of a lost attempt, or else give the repetition a new wait for the key."""
        self._repetition.note_loss(loss)
        if self._call.tries_once:
            self._lock_wait_left_s = 0.0
        else:  # the lost worker keeps the key until its session ends, which may take longer than `lock_timeout`
            self._lock_wait_left_s = max(self._call.head.lock_wait_s, worker.patience_s)

    def _timeout_error(self) -> Exception:
        """Return the error for an expired timeout, which depends on how far the request has got."""
        seconds, head, claim = self._call.timeout, self._call.head, self._claim
        if claim is not None and claim.may_have_started:
            rest = f"It keeps the lock on {head.key!r} until it ends, and may still save." if head.is_write else ""
            return OperationTimeout(
                f"the handler on {claim.worker.label} did not finish within the timeout of {seconds:g} s, and was not "
                f"interrupted. {rest}".rstrip()
            )
        if self._repetition.loss is not None:
            return self._repetition.loss
        cause = self._pool.obstacle(head.path) if claim is None else f"it still waited for the lock on {head.key!r}."
        return NotApplied(f"the request was not applied: it did not start within {seconds:g} s, because {cause}")

    # -- the wait of a write for its lock ---------------------------------------------------------------

    async def _wait_for_lock(self, claim: Claim) -> Frame:
        """Wait while the worker acquires the key's lock, and return its decisive frame.

        READY means that the handler can start, and LOCKED that the key did not become free in time. FULL means that the write
        has its lock but no slot, and moves to another worker. It loses its turn for the key that way.
        """
        began = self._now()
        try:
            while (frame := await claim.wait_for_lock()).kind is Kind.FULL:
                if await self._should_move(claim):
                    self._note_move(lost_turn_s=self._now() - began)
                    break
        except Declined as declined:
            if declined.is_healthy:  # the worker has given up the lock, because no slot became free
                self._keep_slot_s = keep_slot_s(lost_turn_s=self._now() - began)
            raise
        finally:
            self._lock_wait_left_s -= self._now() - began
        return frame

    async def _should_move(self, claim: Claim) -> bool:
        """Return whether another slot is free. A write that a handler sends can always borrow that handler's slot."""
        has_other_slot = self._call.parent is not None or await self._pool.has_idle_worker(besides=claim.worker)
        return has_other_slot and not claim.has_unread_frame

    def _note_move(self, *, lost_turn_s: float) -> None:
        self._moves += 1
        left_s = self._allowed_lock_wait_s(spent_s=lost_turn_s)
        if is_last_resort(moves=self._moves, lost_turn_s=lost_turn_s, lock_wait_left_s=left_s):
            self._keep_slot_s = keep_slot_s(lost_turn_s=lost_turn_s)

    def _allowed_lock_wait_s(self, *, spent_s: float = 0.0) -> float:
        """Return how long the request may still wait for its key, by both limits. `spent_s` has not been subtracted yet."""
        seconds = self._lock_wait_left_s - spent_s
        if self._call.timeout is not None:
            timeout_left_s = self._patience.began + self._call.timeout - self._now()
            seconds = min(seconds, _LOCK_WAIT_SHARE * timeout_left_s)
        return max(0.0, seconds)

    def _why_still_locked(self) -> str:
        waited_s = round(self._call.head.lock_wait_s - self._lock_wait_left_s, 1)
        return f"the lock on the key was not acquired within {waited_s:g} s: another handler or client holds it"
