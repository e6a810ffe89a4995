"""The record that every retry loop keeps of one request's attempts.

Three loops pick an instance, send, classify the result and retry: `Transport` for registered instances, `OwnedService` for
a `synod.Service`, and the `Dispatcher` of a `DistributedSystem`. Each loop decides when a retry is safe. They share two
rules for a *loss*, an attempt that may have reached an instance but got no response, because the request itself may be what
crashes the instances:

- A request stops after `ATTEMPTS_MAX` losses.
- Only its first loss counts against an instance's health, so one request cannot eject several instances.

An instance that is *full* responds with 503 and `synod-applied: no`. The request then goes to the other instances, except
`Balancer.unfit_for_overflow`. If they do not take it either, the caller gets that 503. A plain 503 may come after the work, and a
429 is about the caller, so neither is repeated.
"""

from http import HTTPStatus
from typing import Final

from synod.framework._limits import ATTEMPTS_MAX
from synod.framework.balance import Outcome, Pick

CONNECT_S: Final = 3.0  # allows for two lost packets [RFC 6298: retransmitted after 1 s, and after 2 s more]

CONNECT_SOON_S: Final = 0.5
"""Connect timeout for an instance that is on trial, and for the next one after a failed connection, while there are others
to try. It is enough if no packet is lost. With `CONNECT_S`, the waits for several dead instances would add up, while the
key of a write stays locked."""


class Attempts:
    """The attempts of one request so far.

    Attributes:
        tried: the names of the instances that the next pick must skip.
        losses: the number of attempts that may have reached an instance but got no response.
        failure: the error of the latest attempt, which is raised if no other instance can be tried.
    """

    __slots__ = ("_is_overflow", "failure", "losses", "tried")

    def __init__(self) -> None:
        self.tried: set[str] = set()
        self.losses = 0
        self._is_overflow = False
        self.failure: Exception | None = None

    @property
    def is_exhausted(self) -> bool:
        """Whether the request has had too many losses to be sent again."""
        return self.losses >= ATTEMPTS_MAX

    def record_loss(self, outcome: Outcome) -> Outcome:
        """Count a loss, and return the outcome to report to the balancer."""
        self.losses += 1
        return outcome if self.losses == 1 else Outcome.UNRELATED

    def record_full(self, unfit: set[str]) -> None:
        """Note that an instance was full, and skip the instances with these names from now on."""
        self._is_overflow = True
        self.tried |= unfit

    def needs_short_connect_timeout(self, pick: Pick) -> bool:
        """Whether `CONNECT_SOON_S` is the timeout of a connection to the picked instance, in place of `CONNECT_S`."""
        is_doubtful = pick.reason != "healthy"
        if self._is_overflow and is_doubtful:  # a refusal should not wait long for an instance that is probably down
            return True
        return not pick.is_last and (self.failure is not None or is_doubtful)


def outcome_of_status(status: int, *, is_chosen: bool = True) -> Outcome:
    """Return what a response says about the instance that sent it.

    429 counts as an error: an instance that sheds load responds quickly, and would otherwise attract more requests.

    Args:
        status: of the response.
        is_chosen: whether the policy chose the instance. A write goes to the owner of its key in any case.
    """
    is_shed = is_chosen and status == HTTPStatus.TOO_MANY_REQUESTS
    return Outcome.ERROR if status >= 500 or is_shed else Outcome.SUCCESS
