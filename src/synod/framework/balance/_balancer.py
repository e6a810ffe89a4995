"""The balancer: it filters the endpoints by health and load, and lets a rule pick one of the rest.

Start with `Balancer.pick`. A balancer is not thread-safe: threads that share one need a lock around each call.
"""

import math
from collections.abc import Container, Sequence
from dataclasses import dataclass, field
from typing import Final, Literal, Protocol

from synod.base import SECOND, Micros, NotApplied, Rng, invariant

from ._health import Health, HealthOptions, HealthState
from ._view import AliasedView, Endpoint, LoadReport, Outcome, View
lazy from ._rules import Rule

type Reason = Literal["healthy", "trial", "panic"]
"""Why an endpoint could be picked. "healthy": it is healthy. "trial": its ejection is over, and this request tries it.
"panic": all untried endpoints are ejected or draining, and one of them is better than none."""

SLOW_START_PERCENT_MIN = 10  # Envoy SlowStartConfig.min_weight_percent


class NoEndpoint(NotApplied):
    """The service has no registered instance, or all instances have been tried. This attempt sent nothing."""


@dataclass(frozen=True, slots=True)
class BalancerOptions:
    """Options of a `Balancer` that apply to every rule. Times are in microseconds.

    Attributes:
        health: When endpoints are ejected, and for how long.
        slow_start: The time over which a new or recovered endpoint ramps up from a tenth of its weight to its full
            weight. It affects only rules that use weights. The default, 0, turns this off, as in Envoy and HAProxy.
        in_flight_max: The maximum number of requests in flight at one endpoint while another endpoint has capacity,
            like HAProxy's `maxconn`. It keeps a hung endpoint from absorbing all requests. By default, there is no
            limit.

    Example:
        ```python
        options = BalancerOptions(slow_start=30_000_000, in_flight_max=100)
        balancer = make_policy("weighted", rng=random.Random(), options=options)
        ```
    """

    health: HealthOptions = field(default_factory=HealthOptions)
    slow_start: Micros = 0
    in_flight_max: int | None = None


FAILURE_COUNTS: Final = SECOND
"""Time constant with which failed requests stop counting as load. It is longer than most answers take, so that an
endpoint that fails fast does not attract more requests."""

UNUSUAL: Final = 4
"""An endpoint with unanswered requests is passed over after a silence of this many usual answer times, if that is also
longer than the rule's `patience`. Otherwise each caller would wait for an endpoint that hangs, until the first one
gives up. An endpoint that was only busy loses little."""

USUAL_OF: Final = 100
"""The usual answer time is a moving average over about this many answers."""

QUIET_TRY: Final = 5 * SECOND
"""Interval in which one request may try a silent endpoint, because its recovery may not show otherwise."""

_ANSWERS: Final = frozenset({Outcome.SUCCESS, Outcome.ERROR})

_FAILURES: Final = frozenset({Outcome.ERROR, Outcome.REFUSED, Outcome.TIMEOUT, Outcome.BROKEN})


class Member:
    """An endpoint together with its load and health, as a `Rule` sees it. Rules must not change it.

    Attributes:
        endpoint: The instance's name, address, weight and zone.
        in_flight: The number of requests that were sent to the endpoint and have not finished.

    Example:
        ```python
        least_busy = min(candidates, key=lambda member: member.load(now))
        ```
    """

    __slots__ = (
        "_failed",
        "_failed_at",
        "alias",
        "asked_at",
        "endpoint",
        "health",
        "heard_at",
        "in_flight",
        "picks",
        "slow_start",
        "unanswered",
        "warm_since",
    )

    def __init__(self, endpoint: Endpoint, options: BalancerOptions) -> None:
        self.endpoint = endpoint
        self.alias = endpoint.name  # see `AliasedView`
        self.health = Health(options.health)
        self.in_flight = 0
        self.unanswered = 0  # those in flight whose answer has not begun: an open stream is no sign of a hang
        self.asked_at: Micros = 0  # time of the last request
        self.heard_at: Micros = 0  # time of the last answer, or of the first request after an idle time
        self.picks = 0
        self.slow_start = options.slow_start
        self.warm_since: Micros | None = None  # None: slow start is over
        self._failed = 0.0  # number of failures, with exponential decay
        self._failed_at: Micros = 0

    def failed(self, now: Micros) -> None:
        """Count a failed request."""
        self._failed = self._recent(now) + 1.0
        self._failed_at = max(now, self._failed_at)

    def failures(self, now: Micros) -> int:
        """Return the number of failed requests within about the last second."""
        return round(self._recent(now)) if self._failed else 0

    def load(self, now: Micros) -> int:
        """Return the number of requests in flight plus the number of failures in about the last second.

        Failures count so that an endpoint that fails fast does not look idle.

        Args:
            now: The current time, in microseconds.
        """
        return self.in_flight + self.failures(now)

    def _recent(self, now: Micros) -> float:
        return self._failed * math.exp(min(0, self._failed_at - now) / FAILURE_COUNTS)

    def share(self, now: Micros) -> int:
        """Return 100 times the endpoint's weight, or less during slow start.

        As in Envoy, the share rises linearly during slow start, and is never below a tenth.

        Args:
            now: The current time, in microseconds.
        """
        weight = self.endpoint.weight
        if self.warm_since is None:
            return weight * 100
        elapsed = now - self.warm_since
        if elapsed >= self.slow_start:
            self.warm_since = None
            return weight * 100
        return weight * max(SLOW_START_PERCENT_MIN, elapsed * 100 // self.slow_start)


@dataclass(frozen=True, slots=True)
class MemberStatistics:
    """The state of one endpoint, as returned by `Balancer.statistics`.

    Attributes:
        endpoint: The instance's name, address, weight and zone.
        state: Whether the endpoint is healthy, ejected or on trial.
        in_flight: The number of requests that have not finished.
        picks: How often the endpoint has been chosen.
        ejected_until: When its latest ejection ends, in microseconds on the balancer's clock.

    Example:
        ```python
        for member in balancer.statistics():
            print(member.endpoint.address, member.state.value, member.in_flight)
        ```
    """

    endpoint: Endpoint
    state: HealthState
    in_flight: int
    picks: int
    ejected_until: Micros


class Pick:
    """The endpoint that `Balancer.pick` chose for one request. The request counts as in flight until you call `done`.

    Attributes:
        endpoint: Where to send the request.
        reason: `"healthy"` normally. `"trial"` if this request tests an endpoint whose ejection has ended. `"panic"`
            if all remaining endpoints are ejected or draining.
        is_last: Whether the request has already been tried on all other endpoints.

    Example:
        ```python
        pick = balancer.pick(now())
        try:
            send(pick.endpoint.address)
        except ConnectionRefusedError:
            pick.done(Outcome.REFUSED, now())
        else:
            pick.done(Outcome.SUCCESS, now())
        ```
    """

    __slots__ = (
        "_balancer",
        "_generation",
        "_is_done",
        "_is_heard",
        "_member",
        "_picked_at",
        "endpoint",
        "is_last",
        "reason",
    )

    def __init__(self, balancer: Balancer, member: Member, reason: Reason, now: Micros, *, is_last: bool) -> None:
        self._balancer = balancer
        self._member = member
        self._generation = member.health.generation
        self._picked_at = now
        self._is_done = False
        self._is_heard = False
        self.endpoint = member.endpoint
        self.reason = reason
        self.is_last = is_last

    def heard(
        self, outcome: Outcome, now: Micros, latency: Micros | None = None, report: LoadReport | None = None
    ) -> None:
        """Report that the response has started, so that a long body is not mistaken for a stalled endpoint.

        Args:
            outcome: The result so far.
            now: The current time, in microseconds.
            latency: The time from the request to the start of its response, in microseconds, if you measured it.
            report: The endpoint's load report, if the response contained one.
        """
        if not (self._is_heard or self._is_done):
            self._is_heard = True
            self._member.unanswered -= 1
            self._report(outcome, now, latency, report)

    def done(
        self, outcome: Outcome, now: Micros, latency: Micros | None = None, report: LoadReport | None = None
    ) -> None:
        """Report that the request has finished. Only the first call has an effect.

        If you have called `heard`, the outcome is evaluated only if it is a failure.

        Args:
            outcome: The result of the request.
            now: The current time, in microseconds.
            latency: The time from the request to the start of its response, in microseconds, if you measured it.
            report: The endpoint's load report, if the response contained one.
        """
        if self._is_done:
            return
        self._is_done = True
        self._member.in_flight -= 1
        if not self._is_heard:
            self._member.unanswered -= 1
        invariant(self._member.in_flight >= 0, "an endpoint's in-flight count never falls below zero")
        if not self._is_heard or outcome not in (Outcome.SUCCESS, Outcome.CANCELLED, Outcome.UNRELATED):
            self._report(outcome, now, latency, report)

    def _report(self, outcome: Outcome, now: Micros, latency: Micros | None, report: LoadReport | None) -> None:
        self._balancer._observe(  # noqa: SLF001 - both classes belong together
            self._member, self._generation, outcome, now, now - self._picked_at, latency, report
        )


class Policy(Protocol):
    """The interface that a transport, a proxy and the simulator use."""

    def update(self, view: View, now: Micros = 0) -> None:
        """Replace the view; endpoints that are still in it keep their state."""

    def pick(self, now: Micros, key: bytes | None = None, tried: Container[str] = ()) -> Pick:
        """Choose an endpoint whose name is not in `tried`.

        Raises:
            NoEndpoint: there is none, or all were tried.
        """
        ...


class Balancer:
    """Choose an endpoint for each request, using a rule, passive health checks and in-flight counts.

    `Transport` and `DistributedSystem` create their own balancers. Use this class to balance another kind of client. It
    does no I/O and reads no clock: you pass the time, in microseconds of a monotonic clock. It is not thread-safe.

    An endpoint is stalled if it has requests in flight, but has not started a response for four times the usual latency
    (at least 0.1 seconds). While others respond, it gets one request every 5 seconds. A request without a response
    ejects at most one endpoint, even if it is retried on others.

    If all endpoints are ejected or draining, requests are still sent, because a doubtful endpoint is better than none.
    An ejected endpoint, which may have recovered, is preferred to a draining one.

    Args:
        rule: Chooses among the healthy endpoints. Each balancer needs a separate rule object.
        rng: The source of random choices, such as `random.Random()`.
        options: Health checks, slow start and the in-flight limit.

    Example:
        ```python
        balancer = Balancer(make_rule("two_choices"), rng=random.Random())
        balancer.update(View.of([Endpoint("a", "http://10.0.0.7:8000")]))
        pick = balancer.pick(time.monotonic_ns() // 1000)
        print(pick.endpoint.address)  # http://10.0.0.7:8000
        pick.done(Outcome.SUCCESS, time.monotonic_ns() // 1000)
        ```
    """

    __slots__ = ("_asleep_until", "_members", "_open", "_options", "_rng", "_usual", "rule")

    def __init__(self, rule: Rule, *, rng: Rng, options: BalancerOptions | None = None) -> None:
        self.rule = rule
        self._rng = rng
        self._options = options or BalancerOptions()
        self._members: dict[str, Member] = {}  # in the view's order
        self._open: list[Member] | None = []  # None: must be computed again
        self._asleep_until: Micros | None = None  # earliest end of an ejection, or of the wait for a trial
        self._usual = 0.0  # moving average of the answer time; 0 before the first one

    def update(self, view: View, now: Micros = 0) -> None:
        """Replace the list of endpoints.

        An endpoint with the same name and address keeps its state. A new weight applies immediately.

        Args:
            view: The new endpoints.
            now: The current time, in microseconds. Only slow start needs it.
        """
        known = self._members
        self._members = {}
        aliases = view.aliases if isinstance(view, AliasedView) else {}
        for endpoint in view:
            member = known.get(endpoint.name)
            if member is None or member.endpoint.address != endpoint.address:
                member = Member(endpoint, self._options)
                if known and self._options.slow_start:  # if all are new, none can take their share
                    member.warm_since = now
            member.endpoint = endpoint
            member.alias = aliases.get(endpoint.name, endpoint.name)
            self._members[endpoint.name] = member
        self._recount()
        self.rule.update(tuple(self._members.values()), self._rng)

    def pick(self, now: Micros, key: bytes | None = None, tried: Container[str] = ()) -> Pick:
        """Choose an endpoint for one request.

        Args:
            now: The current time, in microseconds.
            key: The request's key, for rules that send the same key to the same endpoint.
            tried: The names of the endpoints on which this request has already been tried.

        Returns:
            The choice. Call its `done` method when the request has finished.

        Raises:
            NoEndpoint: There are no endpoints, or all of them are in `tried`.
        """
        if self._asleep_until is not None and now >= self._asleep_until:
            self._wake(now)
        candidates: Sequence[Member] = self._open_members()
        if tried:
            candidates = [member for member in candidates if member.endpoint.name not in tried]
            # A request makes at most one trial, because the delays of several slow failures would add up.
            healthy = [member for member in candidates if member.health.state is HealthState.HEALTHY]
            candidates = healthy or candidates
        reason: Reason = "healthy"
        if not candidates:
            reason = "panic"
            candidates = self._untried(tried)
        limit = self._options.in_flight_max
        if limit is not None:
            candidates = [member for member in candidates if member.in_flight < limit] or candidates
        member = candidates[0] if len(candidates) == 1 else self.rule.choose(candidates, now, key, self._rng)
        if member.unanswered and self._is_quiet(member, now):
            others = [other for other in candidates if not self._is_quiet(other, now)]
            if others:
                member = others[0] if len(others) == 1 else self.rule.choose(others, now, key, self._rng)
        on_trial = member.health.state is HealthState.ON_TRIAL
        if on_trial and reason == "healthy":
            reason = "trial"
        is_last = len(candidates) == 1 and not any(
            other is not member and name not in tried for name, other in self._members.items()
        )
        picked = Pick(self, member, reason, now, is_last=is_last)
        if on_trial:
            member.health.picked(now)
            self._recount()
        if not member.unanswered:
            member.heard_at = now
        member.asked_at = now
        member.in_flight += 1
        member.unanswered += 1
        member.picks += 1
        return picked

    def statistics(self) -> tuple[MemberStatistics, ...]:
        """Return the state of every endpoint, in the order of the view."""
        return tuple(
            MemberStatistics(m.endpoint, m.health.state, m.in_flight, m.picks, m.health.ejected_until)
            for m in self._members.values()
        )

    def unfit_for_overflow(self) -> set[str]:
        """Return the names of the endpoints that must not get a request which a full endpoint has refused.

        These are draining, or are ejected because they have lost a request. A clear refusal is better than another lost write.
        """
        return {
            name
            for name, member in self._members.items()
            if member.endpoint.weight == 0 or (member.health.loses_requests and not member.health.is_open)
        }

    def _is_quiet(self, member: Member, now: Micros) -> bool:
        """Whether an endpoint has unanswered requests, and has been silent for much longer than answers usually take."""
        silence = now - member.heard_at
        return (
            member.unanswered > 0
            and silence >= self.rule.patience
            and 0 < self._usual * UNUSUAL <= silence
            and now - member.asked_at < QUIET_TRY
        )

    def _open_members(self) -> list[Member]:
        if self._open is None:
            self._open = [m for m in self._members.values() if m.endpoint.weight > 0 and m.health.is_open]
        return self._open

    def _untried(self, tried: Container[str]) -> list[Member]:
        if not self._members:
            raise NoEndpoint("no instance of the service is registered; nothing was sent")
        untried = [member for name, member in self._members.items() if name not in tried]
        if not untried:
            raise NoEndpoint(f"all {len(self._members)} instances of the service were tried")
        # Prefer an ejected endpoint, which may have recovered, to a draining one, which will stop soon.
        return [member for member in untried if member.endpoint.weight > 0] or untried

    def _wake(self, now: Micros) -> None:
        for member in self._members.values():
            member.health.wake(now)
        self._recount()

    def _recount(self) -> None:
        self._open = None
        ends = [end for m in self._members.values() if (end := m.health.wakes_at) is not None]
        self._asleep_until = min(ends) if ends else None

    def _observe(
        self,
        member: Member,
        generation: int,
        outcome: Outcome,
        now: Micros,
        waited: Micros,
        latency: Micros | None,
        report: LoadReport | None,
    ) -> None:
        if outcome in _FAILURES:
            member.failed(now)
        if outcome in _ANSWERS:
            member.heard_at = now
            took = waited if latency is None else latency
            self._usual += (max(took, 1) - self._usual) / USUAL_OF if self._usual else max(took, 1)
        if self._members.get(member.endpoint.name) is member:
            self.rule.observe(member, outcome, now, latency, report)
        health = member.health
        if outcome is Outcome.SUCCESS and health.state is HealthState.HEALTHY:
            if generation == health.generation:
                health.answered(now)
            return  # the common case, which needs no count of the others
        is_last, too_many = self._ejection_limits(member)
        changed = health.observe(
            outcome,
            generation=generation,
            now=now,
            waited=waited,
            rng=self._rng,
            is_last=is_last,
            too_many=too_many,
        )
        if changed:
            if health.state is HealthState.HEALTHY and self._options.slow_start:
                member.warm_since = now
            self._recount()

    def _ejection_limits(self, member: Member) -> tuple[bool, bool]:
        """Return whether this is the last healthy endpoint, and whether only a proven failure may eject it."""
        others = [m for m in self._members.values() if m is not member and m.endpoint.weight > 0]
        healthy = sum(m.health.state is HealthState.HEALTHY for m in others)
        percent = self._options.health.errors_ejected_percent_max
        ejected_max = max(1, (len(others) + 1) * percent // 100)
        is_over_limit = len(others) - healthy + 1 > ejected_max
        return healthy == 0, is_over_limit and not member.health.is_outlier(other.health for other in others)
