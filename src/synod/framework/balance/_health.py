"""Passive health checks: when an endpoint is ejected, and how it returns. One state machine for each endpoint, without a clock.

    state       event                            next
    ----------  -------------------------------  ----------------------------------------------------------
    HEALTHY     success                          HEALTHY, failures forgotten
    HEALTHY     refused, broken                  EJECTED           (unless it is the last: stays HEALTHY)
    HEALTHY     timeout                          EJECTED           (unless too many are: stays HEALTHY)
    HEALTHY     error or given up, the fifth     EJECTED           (unless too many are: stays HEALTHY)
                failure in a row
    HEALTHY     timeout or given up, and for     EJECTED, however many are (unless it is the last)
                10 s five of these in a row
    HEALTHY     the 20th failure in a row,       EJECTED, however many are (unless the user has set the limit)
                while another endpoint succeeds
    EJECTED     its time is over                 ON_TRIAL          one request at a time may try it
    EJECTED     success (of a panic pick)        HEALTHY
    EJECTED     any failure (of a panic pick)    EJECTED, unchanged: a panic must not lengthen the backoff
    ON_TRIAL    success                          HEALTHY
    ON_TRIAL    any failure                      EJECTED, for twice as long
    HEALTHY     32 s without an ejection         HEALTHY, backoff forgotten: an instance of which every second
                                                 request hangs passes a trial now and then
    ON_TRIAL    no response for 5 s              ON_TRIAL          one more request may try it
    any         cancelled early, unrelated       unchanged: it says nothing
    any         anything from before the last    unchanged: when an instance dies under 32 requests, their
                change of state                  32 failures are one piece of evidence, not 32

A request is *given up* when its caller stops waiting after 0.1 s or more, for example at a deadline. An earlier
cancellation says nothing about the endpoint.

Ref: Finagle FailFastFactory (one failed connect marks an endpoint dead; 1 s doubled to 32 s; one probe at a
time); Envoy outlier detection (five consecutive 5xx; at most a tenth of the endpoints).
Differs: broken connections count like refused ones, and one timeout is enough, because services have 3 to 20 endpoints
here, too few for statistical rules. The limit of a tenth applies only to failures that are often caused by the request
or a shared store: errors, and URLs that are always slow. Those causes affect all endpoints alike. So the default limit does
not protect an endpoint that keeps failing while another one has five successes in a row. A run of failures alone would not
be enough: a route that fails everywhere would then move all load to the last endpoint.
"""

import sys
from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum
from typing import Final

from synod.base import MILLISECOND, SECOND, Micros, Rng

from ._view import Outcome

_SILENT: Final = frozenset({Outcome.TIMEOUT, Outcome.CANCELLED})
"""Outcomes without any answer."""

_OUTLIER_FACTOR: Final = 4
"""How many times `consecutive_errors` an endpoint must fail in a row to be ejected beyond the default limit."""


class _DefaultPercent(int):
    """Tells the default limit from an equal one that the user has set."""


_EJECTED_PERCENT: Final = _DefaultPercent(10)


class HealthState(Enum):
    """Whether an endpoint receives requests.

    Attributes:
        HEALTHY: The endpoint receives its normal share.
        EJECTED: The endpoint has failed, and receives requests only if no other endpoint is left.
        ON_TRIAL: The ejection has ended, and one request at a time tests the endpoint.
    """

    HEALTHY = "healthy"
    EJECTED = "ejected"
    ON_TRIAL = "on trial"


@dataclass(frozen=True, slots=True)
class HealthOptions:
    """The thresholds of passive health checks. Times are in microseconds.

    The defaults follow Finagle's fail-fast module, Envoy's outlier detection and httpx's read timeout.

    Attributes:
        ejection: The length of the first ejection. The default is 1 second. Each ejection is shortened at random by up
            to half, so that clients do not all retry an endpoint at the same moment.
        ejection_max: The length of the longest ejection. The default is 32 seconds. The backoff resets after an
            endpoint has been healthy for this long.
        consecutive_errors: How many error responses or abandoned requests in a row eject an endpoint. The default is 5.
        errors_ejected_percent_max: The largest percentage of endpoints that errors and timeouts may eject. The default
            is 10. One endpoint may always be ejected. Unless you set this option, so may any endpoint that fails four
            times `consecutive_errors` requests in a row while another endpoint keeps succeeding.
        given_up: How long a caller must have waited for a canceled request to count as a failure. The default is 0.1
            seconds. Choose more than a typical response time, and less than a typical deadline.
        silence: How long an endpoint may leave repeated requests without a response before it is ejected regardless of
            `errors_ejected_percent_max`. The default is 10 seconds.
        trial: How long a trial request without a response delays the next trial. The default is 5 seconds.

    Example:
        ```python
        options = BalancerOptions(health=HealthOptions(consecutive_errors=3))
        ```
    """

    ejection: Micros = SECOND
    ejection_max: Micros = 32 * SECOND
    consecutive_errors: int = 5
    errors_ejected_percent_max: int = _EJECTED_PERCENT
    given_up: Micros = 100 * MILLISECOND
    silence: Micros = 10 * SECOND
    trial: Micros = 5 * SECOND


class Health:
    """The state of one endpoint.

    Invariant: `generation` rises with every change of state; outcomes with an older generation are ignored.
    Invariant: `on_trial_in_flight` is true only in the state ON_TRIAL.
    """

    __slots__ = (
        "_failing_since",
        "_healthy_since",
        "_options",
        "_silent",
        "_silent_since",
        "ejected_until",
        "ejections",
        "errors",
        "generation",
        "loses_requests",
        "on_trial_in_flight",
        "state",
        "succeeded_at",
        "successes",
        "trial_until",
    )

    def __init__(self, options: HealthOptions) -> None:
        self._options = options
        self.state = HealthState.HEALTHY
        self.generation = 0
        self.errors = 0  # failures in a row
        self._failing_since: Micros = 0
        self.successes = 0  # in a row, while healthy
        self.succeeded_at: Micros = 0
        self._silent = 0  # how many of the last ones brought no answer
        self._silent_since: Micros = 0
        self.ejections = 0  # since the last time that it was healthy for `ejection_max`
        self._healthy_since: Micros = 0
        self.ejected_until: Micros = 0
        self.loses_requests = False  # the request that ejected it last was sent, and got no response
        self.on_trial_in_flight = False
        self.trial_until: Micros = 0

    @property
    def is_open(self) -> bool:
        """Whether ordinary picks may choose it."""
        return self.state is HealthState.HEALTHY or (self.state is HealthState.ON_TRIAL and not self.on_trial_in_flight)

    @property
    def wakes_at(self) -> Micros | None:
        """When `wake` must be called; None if there is no need."""
        if self.state is HealthState.EJECTED:
            return self.ejected_until
        return self.trial_until if self.on_trial_in_flight else None

    def wake(self, now: Micros) -> bool:
        """Begin the trial when the ejection is over, or another one if it is not answered in time; return whether one may."""
        if self.state is HealthState.EJECTED and now >= self.ejected_until:
            self._become(HealthState.ON_TRIAL)
        elif self.on_trial_in_flight and now >= self.trial_until:
            self.on_trial_in_flight = False
        else:
            return False
        return True

    def picked(self, now: Micros | None = None) -> None:
        """Note that a request is sent to the endpoint. Without the time, a trial lasts until its outcome is known."""
        if self.state is HealthState.ON_TRIAL:
            self.on_trial_in_flight = True
            self.trial_until = sys.maxsize if now is None else now + self._options.trial

    def answered(self, now: Micros = 0) -> None:
        """Note that a healthy endpoint has answered; earlier failures no longer count."""
        self.errors = self._silent = 0
        self.successes += 1
        self.succeeded_at = now

    def is_outlier(self, others: Iterable[Health]) -> bool:
        """Whether one more failure may eject this endpoint beyond the limit, because another one keeps succeeding."""
        if not isinstance(self._options.errors_ejected_percent_max, _DefaultPercent):
            return False
        enough = self._options.consecutive_errors
        if self.errors + 1 < _OUTLIER_FACTOR * enough:
            return False
        return any(other.successes >= enough and other.succeeded_at >= self._failing_since for other in others)

    def observe(
        self,
        outcome: Outcome,
        *,
        generation: int,
        now: Micros,
        waited: Micros = 0,
        rng: Rng,
        is_last: bool,
        too_many: bool,
    ) -> bool:
        """Evaluate the outcome of a request; return whether the endpoint's state or `is_open` changed.

        Args:
            outcome: what happened.
            generation: the value of `self.generation` when the endpoint was picked.
            now: when.
            waited: time since the endpoint was picked.
            rng: for the jitter of an ejection.
            is_last: whether no other endpoint is healthy, so that this one must not be ejected.
            too_many: whether errors and timeouts may eject no more endpoints.
        """
        if generation != self.generation:
            return False
        if outcome is Outcome.UNRELATED or (outcome is Outcome.CANCELLED and waited < self._options.given_up):
            changed, self.on_trial_in_flight = self.on_trial_in_flight, False
            return changed
        if outcome is Outcome.SUCCESS:
            changed = self._succeeded(now)
            if changed:
                self._healthy_since = now
            return changed
        if self.state is HealthState.EJECTED:
            return False
        if self.state is HealthState.ON_TRIAL or self._proves(outcome, now, is_last=is_last, too_many=too_many):
            self._eject(now, rng)
            self.loses_requests = outcome not in (Outcome.ERROR, Outcome.REFUSED)
            return True
        return False

    def _succeeded(self, now: Micros) -> bool:
        self.answered(now)
        if self.state is HealthState.HEALTHY:
            return False
        self._become(HealthState.HEALTHY)
        return True

    def _proves(self, outcome: Outcome, now: Micros, *, is_last: bool, too_many: bool) -> bool:
        """Whether this failure of a healthy endpoint, with the earlier ones, is enough to eject it."""
        if outcome in _SILENT:
            if not self._silent:
                self._silent_since = now
            self._silent += 1
        else:
            self._silent = 0
        if not self.errors:
            self._failing_since = now
        self.errors += 1
        self.successes = 0
        if is_last:
            return False
        if outcome in (Outcome.REFUSED, Outcome.BROKEN):
            return True
        enough = self._options.consecutive_errors
        if self._silent >= enough and now - self._silent_since >= self._options.silence:
            return True
        return not too_many and (outcome is Outcome.TIMEOUT or self.errors >= enough)

    def _eject(self, now: Micros, rng: Rng) -> None:
        if self.state is HealthState.HEALTHY and now - self._healthy_since >= self._options.ejection_max:
            self.ejections = 0
        self.ejections += 1
        doublings = min(self.ejections - 1, 32)  # 2**32 times any ejection exceeds every maximum
        length = min(self._options.ejection << doublings, self._options.ejection_max)
        self.ejected_until = now + length - rng.randrange(0, length // 2 + 1)
        self._become(HealthState.EJECTED)

    def _become(self, state: HealthState) -> None:
        self.state = state
        self.generation += 1
        self.errors = self._silent = self.successes = 0
        self.on_trial_in_flight = False
