"""Finds a slot for each request of one caller. Start with `Pool.claim`.

The policy chooses among the workers that may have a free slot. If the chosen worker is full, silent or failed, a claim keeps waiting
there, and the policy chooses again. If no worker is left, the request waits in the caller's line, and the next granted claim of any
worker serves that line.

So a waiting claim is both the mark of a full worker and the probe of a failed one. No request is spent on a trial, and the balancer
never ejects a worker.

A worker whose *handler* keeps failing still grants claims. `_suspects` decides when such a worker rests, and gets none.

A request that a handler sends is *nested*. All slots may belong to handlers that wait for such requests, so a nested request can
also borrow the slot of a handler that waits for it, if that slot is one of those that the request could get anyway.
"""

import asyncio
import logging
import math
from collections.abc import Collection, Coroutine
from functools import partial
from typing import Any, Final

from synod.base import SECOND, NoAuth, NotApplied
from synod.client._internal import start_task
from synod.framework.balance import Outcome, Pick
from synod.framework.distributed_system.workers.common import (
    SILENT_S,
    TICK_S,
    UNLIMITED,
    Ancestor,
    Failure,
    Invocation,
    Line,
    Patience,
    Registry,
    Silent,
)
from synod.framework.picking import now_micros

from ._claim import Claim, Declined, WorkerFailed
from ._known_worker import KnownWorker
from ._outage import Outage
from ._roster import Roster
from ._suspects import Suspects

_log = logging.getLogger("synod.service")

_RESPONSE_S: Final = SILENT_S / 2
"""How long a request waits for a connection, and then for a response. A worker responds immediately, even if it is full."""

_WAITING_CLAIMS_MAX: Final = 8
"""Of one caller at one worker. More would only cost connections: each granted claim is replaced within a round trip."""

_RETRY_S_MIN: Final = 0.05
_RETRY_S_MAX: Final = 1.0
"""The pause between two probes of a failed worker doubles between these limits."""

_STALLED_S: Final = 30.0
_STALLED_TICKS: Final = round(_STALLED_S / TICK_S)


class Rerouted(Exception):
    """A worker has announced an operation, so a waiting request should look for its pool again."""


class NoWorker(Exception):
    """A request gives up its wait for a slot. `Pool.obstacle` says why."""


class Pool:
    """The slots of one operation, as one caller sees them. The owner calls `tick` every `TICK_S`.

    Attributes:
        canceled_after_s: how long a caller had waited when it last gave up by cancellation, as in `wait_for`.
        canceled_until: until when other callers are expected to give up after the same time.
    """

    def __init__(self, registry: Registry, workers: Roster) -> None:
        self._registry, self._workers = registry, workers
        self.canceled_after_s, self.canceled_until = math.inf, 0.0
        self._outage = Outage(registry, workers.operation)
        self._line: Line[Claim] = Line()
        self._suspects: Suspects[KnownWorker] = Suspects()
        self._stalled_ticks = 0
        self._is_closed = False
        self._tasks: dict[asyncio.Task[None], None] = {}

    def refresh(self) -> None:
        """Follow a change of the registry, or of the system's weights or policy."""
        self._workers.refresh()
        self._add_waiting_claims(len(self._line))

    def workers(self) -> Collection[KnownWorker]:
        """Return the registered workers that have the operation."""
        return self._workers.all()

    def avoids(self, worker: KnownWorker) -> bool:
        """Return whether one of its workers fails claims, or has a handler that fails while others do not."""
        return bool(worker.failure) or worker in self._suspects

    def obstacle(self, path: str | None) -> str:
        """Return why a request has no slot, as sentences of which the first follows "because"."""
        return self._outage.obstacle(self._workers.all(), path)

    def reroute(self) -> None:
        """Raise `Rerouted` in the waiting requests."""
        self._line.fail(Rerouted)

    # -- a request's own steps ------------------------------------------------------------------------

    async def claim(
        self, key: bytes | None, patience: Patience | None, parent: Invocation | None, *, is_first: bool
    ) -> Claim:
        """Return a granted claim, which the caller must close.

        Args:
            key: for the policy.
            patience: None does not wait for a slot.
            parent: the run of the handler that sends the request.
            is_first: whether the request has already waited for its turn.

        Raises:
            NoWorker: no worker is reachable, or none is free for a caller that does not wait.
            Rerouted: the request may belong to another pool now.
            NotApplied: the system was closed.
        """
        if self._workers.are_options_changed():
            self.refresh()
        claim = await self._claim_free_slot(key, tried=[*self._suspects.resting])
        if claim is None and patience is None and self._suspects.resting:  # the request cannot wait for a better worker
            others = [worker for worker in self._workers.all() if worker not in self._suspects.resting]
            claim = await self._claim_free_slot(key, tried=others)
        if claim is not None:
            if self._suspects.records:
                self._suspects.note_request(claim.worker)
            return claim
        if parent is not None and (lender := self._lender_for(parent)) is not None:
            if patience is None and not self._can_lend_now(parent):
                raise NoWorker
            return await self._wait_or_borrow(key, parent, lender)
        if patience is None or await self._is_hopeless(patience):
            raise NoWorker
        return await self._wait(key, patience, is_first=is_first or parent is not None)

    def _lender_for(self, parent: Invocation) -> Ancestor | None:
        """Return the nearest waiting handler that can lend its slot.

        Without one, return a waiting handler whose worker has the operation: that worker serves the request even while it drains.
        """
        candidates = [ancestor for ancestor in parent.lineage() if ancestor.worker_name in self._workers.by_name]
        return next(filter(self._has_fitting_slot, candidates), candidates[0] if candidates else None)

    def _has_fitting_slot(self, handler: Ancestor) -> bool:
        worker = self._workers.by_name.get(handler.worker_name)
        return worker is not None and worker.entry.has_same_slots(handler.operation, self._workers.operation)

    def _can_lend_now(self, parent: Invocation) -> bool:
        is_unused = parent.loan.free and parent.borrowing(self._workers.operation).free
        return bool(is_unused) and self._has_fitting_slot(parent.lineage()[0])

    async def has_idle_worker(self, *, besides: KnownWorker) -> bool:
        """Return whether another worker has a free slot at this moment."""
        claim = await self._claim_free_slot(None, tried=[besides, *self._suspects.resting])
        if claim is not None:
            claim.give_back()
        return claim is not None

    async def _claim_free_slot(self, key: bytes | None, *, tried: list[KnownWorker]) -> Claim | None:
        """Try each worker at most once. A request never overtakes the line."""
        while not self._line and not self._is_closed:
            candidates = [worker for worker in self._workers.usable() if worker.is_available and worker not in tried]
            if not candidates:
                break
            pick = self._workers.pick(key, candidates)
            claim = Claim(self._workers.by_name[pick.endpoint.name])
            tried.append(claim.worker)
            is_granted = False
            try:
                is_granted = await self._ask_once(claim)
            finally:
                if not is_granted:
                    pick.done(Outcome.UNRELATED, now_micros())
            if is_granted:
                self._count(claim, pick)
                return claim
        return None

    async def _ask_once(self, claim: Claim) -> bool:
        """Return whether the worker has granted a claim immediately. If it has not, a claim keeps waiting there."""
        worker = claim.worker
        worker.tries += 1
        try:
            await claim.ask(self._registry, _RESPONSE_S)
            if await claim.wait_for_response(_RESPONSE_S):
                return True
        except Silent as silence:
            worker.note_failure(str(silence), has_declined=False)
        except WorkerFailed as failure:
            claim.close()
            self.note_failure(worker, failure)
            return False
        except BaseException:
            claim.close()
            raise
        finally:
            worker.tries -= 1
        self._add_waiting_claim(worker, claim)
        return False

    def _count(self, claim: Claim, pick: Pick) -> None:
        """Report the grant as the response, so that a long handler is no stall. The latency is that of the previous request."""
        pick.heard(Outcome.SUCCESS, now_micros(), round(claim.worker.durations_s[-1] * SECOND) or None)
        claim.on_close = lambda: pick.done(Outcome.UNRELATED, now_micros())

    def note_failure(self, worker: KnownWorker, failure: WorkerFailed) -> None:
        """Avoid a worker until it responds to a claim."""
        # A failed worker always has a claim that it has not responded to yet. A claim that already got FULL cannot be that
        # probe, because a full worker may send it nothing for hours.
        has_probe = bool(worker.failure)
        worker.note_failure(str(failure), has_declined=isinstance(failure, Declined))
        if not has_probe:
            self._add_waiting_claim(worker, None)

    def note_handler_success(self, worker: KnownWorker) -> None:
        """Count a result."""
        if self._suspects.records:
            self._suspects.note_success(worker)
            self._add_waiting_claims(len(self._line))  # its rest may have ended

    def note_handler_failure(self, worker: KnownWorker, failure: Failure) -> None:
        """Count an exception of a handler."""
        self._suspects.note_failure(worker, failure, self._responding())
        self._add_waiting_claims(len(self._line))  # it may excuse a suspect

    def _responding(self) -> list[KnownWorker]:
        return [worker for worker in self._workers.usable() if not worker.failure]

    async def _is_hopeless(self, patience: Patience) -> bool:
        """Whether a new request should fail immediately. A worker that has started a moment ago must not be overlooked."""
        if self._outage.seconds < patience.outage_s or not self._outage.is_hopeless(self._workers.all()):
            return False
        if self._registry.cell.state == "connected" and await self._registry.is_outdated():
            self._outage.restart()
        return self._outage.is_hopeless(self._workers.all())

    async def _wait(self, key: bytes | None, patience: Patience, *, is_first: bool) -> Claim:
        """Wait in the line. The policy has no choice then, but it must count the request."""
        if self._is_closed:
            raise _closed()
        self._add_waiting_claims(len(self._line) + 1)
        claim = await self._line.wait(patience, Claim.give_back, is_first=is_first)
        if claim.worker.is_registered:
            self._count(claim, self._workers.pick(key, [claim.worker]))
        return claim

    async def _wait_or_borrow(self, key: bytes | None, parent: Invocation, lender: Ancestor) -> Claim:
        """Return the lender's slot or the next free slot, whichever comes first."""
        rivals = [
            asyncio.create_task(self._borrow(parent, lender, self._workers.by_name[lender.worker_name])),
            asyncio.create_task(self._wait(key, UNLIMITED, is_first=True)),
        ]
        try:
            await asyncio.wait(rivals, return_when=asyncio.FIRST_COMPLETED)
            winner = next(rival for rival in rivals if rival.done())
            rivals.remove(winner)
            return winner.result()
        finally:
            for loser in rivals:
                if not loser.done():
                    loser.cancel()
                elif not loser.cancelled() and loser.exception() is None:  # it has got a slot too
                    loser.result().give_back()

    async def _borrow(self, parent: Invocation, lender: Ancestor, worker: KnownWorker) -> Claim:
        borrowing = parent.borrowing(self._workers.operation)
        while True:
            await borrowing.take()
            # After a new session, the lender's worker has the same name.
            claim = Claim(self._workers.by_name.get(worker.name, worker))
            try:
                await claim.ask(self._registry, _RESPONSE_S, lender_id=lender.id.encode())
                await claim.wait_for_grant()
            except WorkerFailed:
                claim.close()
            except BaseException:
                claim.close()
                raise
            else:
                return claim
            finally:
                borrowing.give_back()
            await asyncio.sleep(TICK_S)

    # -- the claims that wait for the line ------------------------------------------------------------

    def _add_waiting_claims(self, requests: int) -> None:
        """Let every worker know that so many requests wait. A failed worker has only its one probe."""
        if not requests:
            return
        for worker in self._workers.usable():
            if worker in self._suspects.resting:
                continue
            wanted = 1 if worker.failure else min(requests, worker.concurrency, _WAITING_CLAIMS_MAX)
            for _ in range(wanted - len(worker.waiting_claims)):
                self._add_waiting_claim(worker, None)

    def _add_waiting_claim(self, worker: KnownWorker, sent: Claim | None) -> None:
        """Wait for a slot of a worker in the background, with a claim that was already sent or with a new one."""
        is_closed = self._is_closed or self._registry.cell.is_closed
        if is_closed or not worker.is_registered or worker.entry.is_draining:
            if sent is not None:
                sent.close()
            return
        claim = sent or Claim(worker)
        task = self._start(self._serve_line(claim, is_sent=sent is not None))
        worker.waiting_claims[task] = None

        def clean_up(_: object) -> None:
            worker.waiting_claims.pop(task, None)
            if task.cancelled():  # perhaps before its first step, so the task cannot do this itself
                claim.close()

        task.add_done_callback(clean_up)

    async def _serve_line(self, claim: Claim, *, is_sent: bool) -> None:
        """Give the next slot of one worker to the next request."""
        worker = claim.worker
        await self._wait_through_failures(claim, is_sent=is_sent)
        task = asyncio.current_task()
        assert task is not None
        worker.waiting_claims.pop(task, None)  # before the next claims are counted
        is_wanted = worker in self._workers.usable() and worker not in self._suspects.resting
        if is_wanted and self._line.serve(claim, worker.durations_s):
            self._suspects.note_request(worker)
            self._stalled_ticks = 0
            self._add_waiting_claims(len(self._line))
        else:
            claim.give_back()

    async def _wait_through_failures(self, claim: Claim, *, is_sent: bool) -> None:
        """Repeat a claim until it is granted. It may wait for a paused worker as long as that worker's session lasts."""
        worker, pause_s = claim.worker, _RETRY_S_MIN
        while True:
            try:
                if not is_sent:
                    await claim.ask(self._registry, max(SILENT_S, worker.session_s))
                await claim.wait_for_grant()
            except WorkerFailed as failure:
                worker.note_failure(str(failure), has_declined=isinstance(failure, Declined))
            except NoAuth as refusal:
                self._line.fail(partial(NoAuth, str(refusal)))
            else:
                return
            claim.close()
            self._add_waiting_claims(len(self._line))  # a standby may now be needed
            await asyncio.sleep(pause_s)
            is_sent, pause_s = False, min(2 * pause_s, _RETRY_S_MAX)

    # -- in the background ----------------------------------------------------------------------------

    def tick(self) -> None:
        """Advance the timeouts, and fail the waiting requests if an outage has lasted too long."""
        self._workers.tick()
        if self._suspects.records:
            self._tick_suspects()
        self._outage.tick(self._workers.all())
        if self._outage.is_hopeless(self._workers.all()):
            self._line.fail(NoWorker, outage_s=self._outage.seconds)
        self._stalled_ticks = self._stalled_ticks + 1 if self._line and not self._outage.seconds else 0
        if self._stalled_ticks == _STALLED_TICKS:
            _log.warning(
                "%d requests have waited for a worker for %g s, because %s If handlers send requests from other "
                "threads, run those in contextvars.copy_context(), or they can wait for their own handler.",
                len(self._line),
                _STALLED_S,
                self.obstacle(self._workers.operation),
            )

    def _tick_suspects(self) -> None:
        peers = self._responding()
        longest_s = max((max(peer.durations_s) for peer in peers), default=0.0)
        self._suspects.keep_only(self._workers.all())
        self._suspects.tick(peers, do_requests_wait=bool(self._line), longest_request_s=longest_s)
        self._add_waiting_claims(len(self._line))

    def _start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = start_task(self._registry.cell, "the wait for a worker", work)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    async def close(self) -> None:
        """End all waits and connections."""
        self._is_closed = True
        self._line.fail(_closed)
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._workers.close()
        self._outage.close()


def _closed() -> NotApplied:
    return NotApplied("this system was closed while the request waited for a worker. The request was not applied.")
