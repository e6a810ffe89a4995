"""Decides what a write saves when its response begins. The first row that matches applies.

    response                                            changes      stored for a retry with its Idempotency-Key
    --------------------------------------------------  -----------  -------------------------------------------
    500, after an error of synod ***                    discarded    nothing; synod's own response replaces it
    below 400, but the view has rejected it ** ***      discarded    the response *, except for 301, 307 and 308
    301, 307 or 308 of a view, without a change         (none)       nothing
    result of a keyed function, without a change        (none)       nothing
    below 400, and the view has not raised              saved        the response *
    any other, after `Run.save`                         discarded    the response *
    4xx, after a keyed function's separate change **    discarded    the response *
    4xx of a transaction that has read state **         discarded    the response, or a substitute for a large one
    any other                                           discarded    nothing

    *   For a stream, only that it began. A successful stream is saved again before its last byte.
    **  Except 401, 408, 423, 425 and 429, which ask for a retry.
    *** An exception handler or middleware may hide the view's exception behind a status below 400. The status that the
        exception stands for then counts (`_view_failure`). A redirect that the view raises is a response, not a failure.

A redirect is not stored so that the client can follow it with the same `Idempotency-Key`. A handler that rejects a request
may have undone its calls, as with a refund. If it ran again, it would take the stored result of the debit for a payment.
A transaction's rejection is final because a delayed attempt could otherwise succeed after the client was told no.
So is a rejection behind a status below 400, which no client repeats on purpose.
After a server error, the retry has to run to finish the request.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Final, Protocol

REPEAT_ELSEWHERE: Final = (301, 307, 308)
"""Redirects that a router sends without calling a handler, such as for a trailing slash."""

_TRY_LATER: Final = (401, 408, 423, 425, 429)


class Decision(Enum):
    """What happens to a write's changes, and whether its response is stored."""

    SAVE = auto()
    SAVE_AND_STORE = auto()
    DISCARD = auto()
    DISCARD_AND_STORE = auto()
    REPLACE = auto()


class Facts(Protocol):
    """What a request has done. These are properties because finding a change is costly, and few rows need it."""

    @property
    def is_call(self) -> bool:
        """Whether it is the call of a keyed function."""

    @property
    def raised_status(self) -> int:
        """The error status that the exception of its view stands for, or 0 if the view has not failed."""

    @property
    def has_failed(self) -> bool:
        """Whether an error of synod is the reason for its 500."""

    @property
    def has_saved(self) -> bool:
        """Whether it has saved earlier."""

    @property
    def has_changes(self) -> bool:
        """Whether it has unsaved changes or calls."""

    @property
    def has_written(self) -> bool:
        """Whether it has committed a block of `synod.fenced`."""

    @property
    def has_changed_others(self) -> bool:
        """Whether a function that it awaited has committed a change separately."""

    @property
    def is_transaction_result(self) -> bool:
        """Whether its response comes from a transaction that has read state."""


def decide(status: int, facts: Facts, *, has_idempotency_key: bool) -> Decision:
    """Apply the table."""
    looks_answered = False
    if status < 400 and (raised := facts.raised_status):
        looks_answered, status = status not in REPEAT_ELSEWHERE, raised
    if status < 400:
        return Decision.SAVE_AND_STORE if has_idempotency_key and not _may_run_again(status, facts) else Decision.SAVE
    if status == 500 and facts.has_failed:
        return Decision.REPLACE
    is_rejection = status < 500 and status not in _TRY_LATER
    is_final = facts.has_saved or (
        is_rejection and (looks_answered or facts.has_changed_others or facts.is_transaction_result)
    )
    return Decision.DISCARD_AND_STORE if has_idempotency_key and is_final else Decision.DISCARD


def _may_run_again(status: int, facts: Facts) -> bool:
    if status in REPEAT_ELSEWHERE:
        return not (facts.has_saved or facts.has_changes)
    return facts.is_call and not (facts.has_saved or facts.has_written or facts.has_changed_others or facts.has_changes)
