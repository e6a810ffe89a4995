"""Rules that measure latency, or use the load that endpoints report.

Read `Weighted.choose` first. Only successes are timed, because a broken endpoint often fails fast.
"""

import math
from collections.abc import Mapping, Sequence
from statistics import median

from synod.base import SECOND, Micros, Rng

from ._balancer import Member
from ._rules import Rule, WeightedRoundRobin, draw_by_weight, sample_two, weights_differ
from ._view import LoadReport, Outcome

DECAY = 10 * SECOND  # Finagle's decay time of latency (PeakEwma)
WEIGHT_UPDATE_PERIOD = SECOND  # gRPC A58 weight_update_period
BLACKOUT_PERIOD = 10 * SECOND  # gRPC A58 blackout_period: the first reports of an endpoint are not representative
EXPIRATION_PERIOD = 180 * SECOND  # gRPC A58 weight_expiration_period
ERROR_PENALTY = 1.0  # gRPC A58 error_utilization_penalty
FACTOR_MIN, FACTOR_MAX = 0.1, 10.0  # of the median, because an almost idle endpoint would seem extremely fast
UTILIZATION_BUSY = 0.5  # from here on, the resource that endpoints report makes requests wait
FACTOR_SCALE = 1_000  # the rotation uses integers; a thousandth is finer than any measurement here


class PeakEwma(Rule):
    """Chooses the cheaper of two random endpoints: decayed peak latency, times requests in flight.

    An endpoint without a measurement gets one request, and no other until that has a response.

    Args:
        decay: time after which the weight of an old latency has fallen to 1/e.

    Ref: Finagle PeakEwma.scala (10 s; cost * (pending + 1); a penalty while unknown and busy).
    Differs: divided by the weight. It does not suit streams and long polls, as Finagle's manual says.
    """

    name = "peak_ewma"

    def __init__(self, *, decay: Micros = DECAY) -> None:
        self._decay = decay
        self._costs: dict[str, _Peak] = {}
        self._weights_differ = False

    def update(self, members: Sequence[Member], rng: Rng) -> None:  # noqa: ARG002
        """Forget endpoints that have left."""
        known = self._costs
        self._costs = {m.endpoint.name: known.get(m.endpoint.name) or _Peak() for m in members}
        self._weights_differ = weights_differ(members)

    def choose(self, candidates: Sequence[Member], now: Micros, key: bytes | None, rng: Rng) -> Member:  # noqa: ARG002
        """Return the cheaper of two random candidates."""
        first, second = sample_two(candidates, rng)
        first_load, second_load = self._load(first, now), self._load(second, now)
        if self._weights_differ and not (first_load or second_load):  # neither has a measurement
            return draw_by_weight([member for member in candidates if not self._load(member, now)], now, rng)
        return second if second_load < first_load else first

    def observe(
        self,
        member: Member,
        outcome: Outcome,
        now: Micros,
        latency: Micros | None,
        report: LoadReport | None,  # noqa: ARG002
    ) -> None:
        """Record the latency of a success."""
        if outcome is Outcome.SUCCESS and latency is not None:
            self._costs[member.endpoint.name].observe(latency, now, self._decay)

    def _load(self, member: Member, now: Micros) -> float:
        peak, load = self._costs[member.endpoint.name], member.load(now)
        if member.failures(now):
            peak.stamp = max(peak.stamp, now)  # failures show use, but no latency
        else:
            peak.observe(0, now, self._decay)  # decays while unused, so that a slow endpoint is tried again
        if peak.cost == 0.0 and load:
            return PENALTY + load
        return peak.cost * (load + 1) / max(1, member.share(now))


PENALTY = float(2**63 >> 16)  # Finagle's; more than any latency, so that busy endpoints without a measurement come last


class _Peak:
    """A latency in microseconds that jumps up and decays down."""

    __slots__ = ("cost", "stamp")

    def __init__(self) -> None:
        self.cost = 0.0
        self.stamp: Micros = 0

    def observe(self, latency: Micros, now: Micros, decay: Micros) -> None:
        elapsed = max(0, now - self.stamp)
        self.stamp = max(self.stamp, now)
        if latency > self.cost:
            self.cost = float(latency)
        elif self.cost:
            kept = math.exp(-elapsed / decay)
            self.cost = kept * self.cost + (1.0 - kept) * latency


class Weighted(WeightedRoundRobin):
    """Weighted rotation by registered weight, measured speed and load: w * f / (in_flight + 1).

    The factor f is the product of two speeds, each relative to the median: the inverse of the measured latency, and the
    reported capacity per registered weight. A speed is 1 if it is unknown, or is known for only one endpoint. The product
    is limited to the range from 0.1 to 10. Requests in flight count immediately.

    A report describes one resource, usually the CPU. If the requests wait for something else, such as a GPU or a
    database, it says nothing about capacity. So reports count fully only while some endpoint reports a utilization of at
    least `UTILIZATION_BUSY`, and fade out below that.

    Ref: gRPC A58 (requests per second over utilization plus the error penalty; periods above); Envoy's weight / (active
    + 1) with bias 1. Differs: A58 ignores latency, and has no registered weights. Here those apply until the
    reports count fully, which then cancel them.
    """

    name = "weighted"

    def __init__(self) -> None:
        super().__init__()
        self._measured: dict[str, _Measured] = {}
        self._factors: dict[str, int] = {}
        self._update_at: Micros | None = None

    def update(self, members: Sequence[Member], rng: Rng) -> None:
        """Forget endpoints that have left; new ones start without a measurement."""
        super().update(members, rng)
        known = self._measured
        self._measured = {m.endpoint.name: known.get(m.endpoint.name) or _Measured() for m in members}
        self._update_at = None

    def choose(self, candidates: Sequence[Member], now: Micros, key: bytes | None, rng: Rng) -> Member:  # noqa: ARG002
        """Return the candidate that is furthest behind its measured share."""
        if self._update_at is None or now >= self._update_at:
            self._measure(candidates, now)
        factors = self._factors
        shares = [
            max(1, member.share(now) * factors.get(member.endpoint.name, FACTOR_SCALE) // (member.load(now) + 1))
            for member in candidates
        ]
        return self._rotate(candidates, shares, rng)

    def observe(
        self, member: Member, outcome: Outcome, now: Micros, latency: Micros | None, report: LoadReport | None
    ) -> None:
        """Record latency and load report."""
        measured = self._measured[member.endpoint.name]
        if outcome is Outcome.SUCCESS and latency is not None:
            measured.time(latency, now)
        if report is not None:
            measured.report(report, now)

    def factors(self) -> dict[str, float]:
        """Return the last measured factor of each endpoint, for display."""
        return {name: factor / FACTOR_SCALE for name, factor in self._factors.items()}

    def _measure(self, candidates: Sequence[Member], now: Micros) -> None:
        self._update_at = now + WEIGHT_UPDATE_PERIOD
        timed, reported = _relative(self._timed_speeds(candidates)), self._reported_factors(candidates, now)
        products = {name: timed.get(name, 1.0) * reported.get(name, 1.0) for name in timed | reported}
        self._factors = {
            name: round(FACTOR_SCALE * min(FACTOR_MAX, max(FACTOR_MIN, product))) for name, product in products.items()
        }

    def _reported_factors(self, candidates: Sequence[Member], now: Micros) -> dict[str, float]:
        speeds, utilization_max = {}, 0.0
        for member in candidates:
            measured = self._measured[member.endpoint.name]
            speed = measured.reported_speed(now)
            if speed is not None:
                speeds[member.endpoint.name] = speed / max(1, member.endpoint.weight)
                utilization_max = max(utilization_max, measured.utilization)
        relevance = min(1.0, utilization_max / UTILIZATION_BUSY) ** 2  # a queue grows about with the square of the load
        return {name: speed**relevance for name, speed in _relative(speeds).items()}

    def _timed_speeds(self, candidates: Sequence[Member]) -> dict[str, float]:
        return {
            member.endpoint.name: 1.0 / measured.latency
            for member in candidates
            if (measured := self._measured[member.endpoint.name]).latency > 0.0
        }


def _relative(speeds: Mapping[str, float]) -> dict[str, float]:
    """Return the speeds as multiples of their median. A single speed cannot be compared."""
    if len(speeds) < 2:
        return {}
    middle = median(speeds.values())
    return {name: speed / middle for name, speed in speeds.items()}


class _Measured:
    """The measurements of one endpoint: its decayed mean latency and its last load report."""

    __slots__ = ("_reported", "_reported_at", "_reported_since", "_timed", "_timed_at", "latency", "utilization")

    def __init__(self) -> None:
        self.latency = 0.0  # in microseconds; 0 if unknown
        self._timed = 0  # number of measurements
        self._timed_at: Micros = 0
        self.utilization = 0.0  # with the penalty for errors
        self._reported = 0.0
        self._reported_at: Micros = 0
        self._reported_since: Micros | None = None

    def time(self, latency: Micros, now: Micros) -> None:
        if not self.latency:
            self.latency = float(max(1, latency))
        else:
            kept = math.exp(-max(0, now - self._timed_at) / DECAY)
            # A plain mean at first: the first request is often slow, and must not outweigh those of the next seconds.
            kept = min(kept, self._timed / (self._timed + 1))
            self.latency = max(1.0, kept * self.latency + (1.0 - kept) * latency)
        self._timed += 1
        self._timed_at = now

    def report(self, report: LoadReport, now: Micros) -> None:
        rate, utilization = report.requests_per_second, report.utilization
        if not (rate > 0.0 and utilization > 0.0):  # unusable according to A58; NaN fails both comparisons
            return
        self.utilization = utilization + report.errors_per_second / rate * ERROR_PENALTY
        self._reported = rate / self.utilization
        if self._reported_since is None or now - self._reported_at >= EXPIRATION_PERIOD:
            self._reported_since = now
        self._reported_at = now

    def reported_speed(self, now: Micros) -> float | None:
        if self._reported_since is None or now - self._reported_since < BLACKOUT_PERIOD:
            return None
        return self._reported if now - self._reported_at < EXPIRATION_PERIOD else None
