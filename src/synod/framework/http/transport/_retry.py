"""Decides whether a request to a `synod.Service` is sent again. `OwnedService.send` does the I/O and reads the clock.

A caller relies on two guarantees:

1. Retries never apply a write twice.
2. A write that may have been applied is never reported as not applied.

Both are at risk only after a *loss*: an attempt that may have reached an instance, but got no response. A lost write is
*in doubt* until the application responds to a retry. After each attempt, the first row that matches applies:

| result            | condition                                              | step    |
|-------------------|--------------------------------------------------------|---------|
| RESPONSE          |                                                        | RETURN  |
| PROBLEM           | not in doubt                                           | RETURN  |
| DECLINED          | not in doubt, and the body or the time is used up      | RETURN  |
| BROKEN, TIMED_OUT | a write that the store does not deduplicate            | FAIL    |
| BROKEN, TIMED_OUT | the body is used up, or there were too many losses     | FAIL    |
| TIMED_OUT         | a write, or a read for which no other instance is left | FAIL    |
| any               | the body or the time is used up, or the client closed  | GIVE_UP |
| any               |                                                        | RETRY   |

The first FAIL row gives guarantee 1. Every other write that is retried either was not applied, or carries an
`Idempotency-Key` under which the store finds the result of the earlier attempt.

The two conditions "not in doubt" give guarantee 2. For example, an owner commits a payment and crashes before it
responds. The retry reaches an instance that does not own the key yet, and responds "not applied". That is true of the
retry but false of the payment, so the response is discarded. Either a later retry gets the recorded result, or the caller
gets the error of the lost attempt, which says that the outcome is unknown.
"""

from enum import Enum, auto
from typing import NamedTuple


class Result(Enum):
    """How one attempt ended."""

    RESPONSE = auto()
    """The application responded, with any status."""
    DECLINED = auto()
    """The instance responded that it applied nothing and that a retry may succeed, as while a key changes its owner."""
    PROBLEM = auto()
    """The instance responded with another error of its own, whose `Synod-Applied` header describes only this attempt."""
    NOT_SENT = auto()
    """No instance received the request."""
    BROKEN = auto()
    """A loss: the connection broke, or the instance left the service."""
    TIMED_OUT = auto()
    """A loss: the caller's read timeout passed."""


class Step(Enum):
    """What follows an attempt."""

    RETURN = auto()
    """Give the response to the caller."""
    RETRY = auto()
    """Send the request again."""
    FAIL = auto()
    """Raise the error of this attempt, a loss that must not be retried."""
    GIVE_UP = auto()
    """Raise the error that left the write in doubt, or else the error of this attempt."""


class Situation(NamedTuple):
    """What is known about a request after an attempt.

    Attributes:
        is_read: the request changes nothing.
        is_deduplicated: the request has an `Idempotency-Key`, and either has a key in a fenced service, or goes to
            instances that all store responses.
        is_in_doubt: the request is a write, and one of its attempts was lost.
        is_repeatable: the whole body is still available. A stream can be read only once.
        is_exhausted: the request has had `ATTEMPTS_MAX` losses.
        is_last_instance: no other instance could have been picked for this attempt.
        is_overdue: the time for retries has passed.
        is_closed: the caller has closed its client.
    """

    is_read: bool
    is_deduplicated: bool
    is_in_doubt: bool
    is_repeatable: bool
    is_exhausted: bool
    is_last_instance: bool
    is_overdue: bool
    is_closed: bool


def next_step(result: Result, request: Situation) -> Step:
    """Apply the table at the top of this module."""
    is_used_up = request.is_overdue or not request.is_repeatable
    match result:
        case Result.RESPONSE:
            return Step.RETURN
        case Result.PROBLEM if not request.is_in_doubt:
            return Step.RETURN
        case Result.DECLINED if not request.is_in_doubt and is_used_up:
            return Step.RETURN
        case Result.BROKEN | Result.TIMED_OUT if not request.is_read and not request.is_deduplicated:
            return Step.FAIL
        case Result.BROKEN | Result.TIMED_OUT if not request.is_repeatable or request.is_exhausted:
            return Step.FAIL
        case Result.TIMED_OUT if not request.is_read or request.is_last_instance:
            return Step.FAIL  # the retry would go to the same instance, and exceed the caller's timeout again
        case _ if is_used_up or request.is_closed:
            return Step.GIVE_UP
        case _:
            return Step.RETRY
