"""The record that every retry loop keeps of one request's attempts.

Three loops pick an instance, send, classify the result and retry: `Transport` for registered instances, `OwnedService` for
a `synod.Service`, and the `Dispatcher` of a `DistributedSystem`. Each loop decides when a retry is safe. They share two
rules for a *loss*, an attempt that may have reached an instance but got no response, because the request itself may be what
crashes the instances:

- A request stops after `ATTEMPTS_MAX` losses.
- Only its first loss counts against an instance's health, so one request cannot eject several instances.
"""

from __future__ import annotations

from synod.framework.balance import Outcome
from synod.framework.service.peers import ATTEMPTS_MAX


class Attempts:
    """The attempts of one request so far.

    Attributes:
        tried: the names of the instances that the next pick must skip.
        losses: the number of attempts that may have reached an instance but got no response.
        failure: the error of the latest attempt, which is raised if no other instance can be tried.
    """

    __slots__ = ("failure", "losses", "tried")

    def __init__(self) -> None:
        self.tried: set[str] = set()
        self.losses = 0
        self.failure: Exception | None = None

    @property
    def is_exhausted(self) -> bool:
        """Whether the request has had too many losses to be sent again."""
        return self.losses >= ATTEMPTS_MAX

    def record_loss(self, outcome: Outcome) -> Outcome:
        """Count a loss, and return the outcome to report to the balancer."""
        self.losses += 1
        return outcome if self.losses == 1 else Outcome.UNRELATED
