"""Decides two things when the response to a write begins: whether its changes are saved, and whether the response is stored.

**The changes are saved if the request has succeeded**: its status is below 400, and its view has not raised an exception.

An exception handler or middleware can hide the view's exception behind a status below 400, such as a redirect to a form. The status
that the exception stands for then counts (`_view_failure`). A redirect that the view raises is a response, not a failure.

**A response is stored if the request must not run again.** A retry with the same `Idempotency-Key` then gets the stored response.
Without that header, nothing is stored.

    the request has                                                         a retry
    ----------------------------------------------------------------------  ------------------------
    succeeded                                                               gets the stored response
    succeeded without a change, as a 301, 307 or 308                        runs again
    succeeded without a change, as the call of a keyed function             runs again
    failed                                                                  runs again
    failed after `Run.save`                                                 gets the stored response
    failed with a final rejection (see `_is_final_failure`)                 gets the stored response

The redirects are not stored so that the client can follow them with the same `Idempotency-Key`. Of a stream, only the fact that it
began is stored, and its changes are saved again before its last byte. Of a transaction's large rejection, a substitute is stored.

If an error of synod has caused a 500, synod's own response replaces the application's, because it says whether a retry is safe.
"""

from enum import Enum, auto
from typing import Final, Protocol

REPEAT_ELSEWHERE: Final = (301, 307, 308)
"""Redirects that a router sends without calling a handler, such as for a trailing slash."""

_TRY_LATER: Final = (401, 408, 423, 425, 429)
"""Statuses below 500 that ask for a retry, and so are no rejection."""


class Decision(Enum):
    """What happens to a write's changes, and whether its response is stored."""

    SAVE = auto()
    SAVE_AND_STORE = auto()
    DISCARD = auto()
    DISCARD_AND_STORE = auto()
    REPLACE = auto()  # discard the changes, and send synod's own response


class Facts(Protocol):
    """What a request has done. These are properties because finding a change is costly, and few decisions need it."""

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
    """Return what happens to a write whose response has this status."""
    is_failure_hidden = False
    if status < 400 and (raised_status := facts.raised_status):
        is_failure_hidden = status not in REPEAT_ELSEWHERE  # a client that follows such a redirect repeats the request
        status = raised_status

    if status < 400:
        if has_idempotency_key and not _may_run_again(status, facts):
            return Decision.SAVE_AND_STORE
        return Decision.SAVE
    if status == 500 and facts.has_failed:
        return Decision.REPLACE
    if has_idempotency_key and _is_final_failure(status, facts, is_hidden=is_failure_hidden):
        return Decision.DISCARD_AND_STORE
    return Decision.DISCARD


def _may_run_again(status: int, facts: Facts) -> bool:
    """Return whether a successful request needs no stored response."""
    if status in REPEAT_ELSEWHERE:
        return not (facts.has_saved or facts.has_changes)
    if facts.is_call:
        return not (facts.has_saved or facts.has_written or facts.has_changed_others or facts.has_changes)
    return False


def _is_final_failure(status: int, facts: Facts, *, is_hidden: bool) -> bool:
    """Return whether a retry must get this failure again, instead of running the handler."""
    if facts.has_saved:
        return True  # a second run would repeat the part that is saved
    is_rejection = status < 500 and status not in _TRY_LATER
    if not is_rejection:
        return False  # the retry has to run, to finish the request
    if is_hidden:
        return True  # the client has seen a status below 400, so it does not repeat the request on purpose
    # A handler that rejects a request may have undone its calls, as with a refund. If it ran again, it would take the stored
    # result of the debit for a payment. After a transaction's rejection, a delayed attempt could succeed although the client
    # was told no.
    return facts.has_changed_others or facts.is_transaction_result
