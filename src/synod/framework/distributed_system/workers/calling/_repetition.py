"""Decides whether a request runs again after a *loss*: an attempt whose handler may have run, but whose outcome is unknown.

An attempt is lost if its worker dies or stops responding, or if its handler loses the key's lock.

    the call's `idempotent`        after the first loss
    -----------------------------  ------------------------------------------------------
    False, the default of a write  the caller gets `NodeLost` or `LockLost`
    True                           the request is repeated
    None, the default of a read    the request is repeated, unless it has begun to save

A second loss is always raised. The request itself may be what crashed its worker, and this way it crashes at most two workers.

The caller must know of a save before it happens, because a worker that dies can no longer tell. So such a handler asks its caller
for permission before its first save (see `SavePermit`). A handler can be a caller too. It then passes the question of a nested
handler on to its own caller, before it responds.
"""

from synod.base import NotApplied, OutcomeUnknown
from synod.framework.balance import Outcome
from synod.framework.distributed_system.nodes import LockLost, NodeLost

from ._call import Call
from ._claim import WorkerFailed
from ._known_worker import KnownWorker


class Repetition:
    """What one request knows about its earlier attempts.

    Attributes:
        loss: the error of an earlier attempt that may have run; None if there is no such attempt.
    """

    def __init__(self, call: Call) -> None:
        self._call = call
        self._has_saved = False
        self.loss: OutcomeUnknown | None = None

    def must_ask_to_save(self) -> bool:
        """Return whether the next attempt's handler must ask before it saves, because a repetition depends on that."""
        permit = self._call.permit
        may_repeat_sender = permit is not None and not permit.is_granted
        may_repeat_unsaved = self._call.idempotent is None and self.loss is None
        return may_repeat_sender or may_repeat_unsaved

    async def allow_save(self) -> None:
        """Promise not to repeat the request. If a handler has sent the request, get the same promise from its caller."""
        self._has_saved = True
        if self._call.permit is not None:
            try:
                await self._call.permit.require()
            except NotApplied as refusal:  # the nested handler has run in part
                raise OutcomeUnknown(str(refusal)) from None

    def note_loss(self, loss: OutcomeUnknown) -> None:
        """Raise the error of a lost attempt, unless the request can be repeated."""
        if self._call.idempotent is False:
            raise loss from None
        if self._call.idempotent is None and self._has_saved:
            loss.add_note("The read was not repeated, because its handler had begun to save.")
            raise loss from None
        if self.loss is not None:
            loss.add_note("This was the second attempt. There is no third, because the request may crash its workers.")
            raise loss from None
        self.loss = loss


def lost_lock(worker: KnownWorker, key: object) -> LockLost:
    """Return the error for a handler that has lost the lock on its key."""
    return LockLost(
        f"the handler on {worker.label} lost the lock on {key!r}. Its earlier writes were saved, "
        f"and any later ones are refused. The lock was broken, or the worker lost contact with the cell. "
        f"{_advice(worker)}"
    )


def lost_worker(worker: KnownWorker, failure: WorkerFailed) -> NodeLost:
    """Return the error for a worker that has failed after its handler may have started."""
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
