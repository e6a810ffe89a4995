"""Rules that use only weights, keys and in-flight counts. Each chooses one of the candidates.

Read `RoundRobin` first. A rule gets only endpoints that may receive the request. Each balancer has its own rule.
"""

import math
from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import ClassVar, Final

import xxhash

from synod.base import MILLISECOND, SECOND, BadArguments, Micros, Rng

from ._balancer import Member
from ._view import LoadReport, Outcome

_CYCLE_MAX: Final = 256
"""The longest cycle in which a weighted rotation looks for its starting point. It bounds the cost of the first choice."""


class Rule:
    """The base class of load balancing rules. Subclass it and implement `choose` to write a custom policy.

    Pass the class, or another function that returns a new rule, as the `policy` of a `Transport` or
    `DistributedSystem`. The balancer handles health checks, draining and retries.

    Example:
        ```python
        class SameZone(Rule):
            def choose(self, candidates, now, key, rng):
                near = [member for member in candidates if member.endpoint.zone == "eu-1a"]
                return min(near or candidates, key=lambda member: member.load(now))


        transport = synod.Transport(cell, policy=SameZone)
        ```
    """

    name: ClassVar[str] = "rule"
    patience: ClassVar[Micros] = 100 * MILLISECOND
    """The minimum time without a response, in microseconds, before an endpoint can be considered stalled."""

    def update(self, members: Sequence[Member], rng: Rng) -> None:
        """Called when the endpoints change. Override it if your rule keeps state for each endpoint.

        Args:
            members: All current endpoints, including those that are ejected or draining.
            rng: The balancer's source of random choices.
        """

    def choose(self, candidates: Sequence[Member], now: Micros, key: bytes | None, rng: Rng) -> Member:
        """Choose the endpoint for one request.

        Args:
            candidates: The endpoints that may receive the request, sorted by name. There are at least two.
            now: The current time, in microseconds.
            key: The request's key, if it has one.
            rng: The balancer's source of random choices.

        Returns:
            One of `candidates`.
        """
        raise NotImplementedError

    def observe(
        self, member: Member, outcome: Outcome, now: Micros, latency: Micros | None, report: LoadReport | None
    ) -> None:
        """Called with the result of each request. Override it if your rule measures endpoints.

        Args:
            member: The endpoint that received the request.
            outcome: The result of the request.
            now: The current time, in microseconds.
            latency: The time until the response started, in microseconds, if it is known.
            report: The endpoint's load report, if the response contained one.
        """


class Random(Rule):
    """Chooses uniformly at random, and ignores weights."""

    name = "random"

    def choose(self, candidates: Sequence[Member], now: Micros, key: bytes | None, rng: Rng) -> Member:  # noqa: ARG002
        """Return each candidate with the same probability."""
        return candidates[rng.randrange(0, len(candidates))]


class RoundRobin(Rule):
    """Rotates in the order of names, also while endpoints join, leave or are ejected.

    The rotation stores the last *name*, not a position: with a position, the neighbor of a missing endpoint would get
    a double share. It starts at a random endpoint, so that many clients that start together do not all begin with the
    same one.
    """

    name = "round_robin"

    def __init__(self) -> None:
        self._last: str | None = None

    def update(self, members: Sequence[Member], rng: Rng) -> None:
        """Choose the first endpoint, once."""
        if self._last is None and members:
            self._last = members[rng.randrange(0, len(members))].endpoint.name

    def choose(self, candidates: Sequence[Member], now: Micros, key: bytes | None, rng: Rng) -> Member:  # noqa: ARG002
        """Return the candidate with the next name, cyclically."""
        following = bisect_right(candidates, self._last or "", key=_name)
        chosen = candidates[following % len(candidates)]
        self._last = chosen.endpoint.name
        return chosen


class WeightedRoundRobin(Rule):
    """Smooth weighted rotation: weights 5, 1, 1 give a a b a c a a, never five in a row.

    Ref: nginx, ngx_http_upstream_get_peer. Differs: weights do not fall with failures, because health handles those.
    The rotation starts at a random point of its cycle, so the weights also hold across many clients that each send only
    a few requests.
    """

    name = "weighted_round_robin"

    def __init__(self) -> None:
        self._current: dict[str, int] = {}
        self._weight = 0  # of all endpoints
        self._has_started = False

    def update(self, members: Sequence[Member], rng: Rng) -> None:
        """Forget endpoints that have left; choose a phase for new ones."""
        known, before = self._current, self._weight
        self._weight = sum(member.endpoint.weight for member in members)
        if 2 * self._weight < before:  # else what an endpoint is behind would take many rounds of the smaller weights
            known = {name: behind * self._weight // before for name, behind in known.items()}
        self._current = {
            m.endpoint.name: known[m.endpoint.name]
            if m.endpoint.name in known
            else rng.randrange(0, max(1, m.endpoint.weight * 100))
            for m in members
        }

    def choose(self, candidates: Sequence[Member], now: Micros, key: bytes | None, rng: Rng) -> Member:  # noqa: ARG002
        """Return the candidate that is furthest behind its share."""
        return self._rotate(candidates, [member.share(now) for member in candidates], rng)

    def _rotate(self, candidates: Sequence[Member], shares: Sequence[int], rng: Rng) -> Member:
        if not self._has_started and any(shares):
            self._has_started = True
            self._start(candidates, shares, rng)
        return self._furthest_behind(candidates, shares)

    def _start(self, candidates: Sequence[Member], shares: Sequence[int], rng: Rng) -> None:
        """Skip a random part of one cycle. For a longer cycle than `_CYCLE_MAX`, the shares are rounded at random."""
        total = sum(shares)
        cycle = min(total // math.gcd(*shares), _CYCLE_MAX)
        rounding = rng.randrange(0, total)
        bounds = [(bound * cycle + rounding) // total for bound in accumulate(shares, initial=0)]
        turns = [end - begin for begin, end in pairwise(bounds)]
        self._current = dict.fromkeys(self._current, 0)
        for _ in range(rng.randrange(0, cycle)):
            self._furthest_behind(candidates, turns)
        self._current = {name: behind * total // cycle for name, behind in self._current.items()}

    def _furthest_behind(self, candidates: Sequence[Member], shares: Sequence[int]) -> Member:
        current = self._current
        best = candidates[0]
        best_current: int | None = None
        for member, share in zip(candidates, shares, strict=True):
            name = member.endpoint.name
            value = current[name] = current[name] + share
            if best_current is None or value > best_current:
                best, best_current = member, value
        current[best.endpoint.name] -= sum(shares)
        return best


class LeastInFlight(Rule):
    """Chooses the endpoint with the lowest load per weight: requests in flight and recent failures. Ties rotate.

    Ref: nginx least_conn, by cross-multiplication. For a few endpoints, comparing all is as cheap as sampling two. With
    many clients prefer `TwoChoices`, which does not send them all to the same endpoint.
    """

    name = "least_in_flight"

    def __init__(self) -> None:
        self._ties = RoundRobin()

    def update(self, members: Sequence[Member], rng: Rng) -> None:
        """Update the rotation for ties."""
        self._ties.update(members, rng)

    def choose(self, candidates: Sequence[Member], now: Micros, key: bytes | None, rng: Rng) -> Member:
        """Return the least loaded candidate; among equals, the next in rotation."""
        least = [candidates[0]]
        for member in candidates[1:]:
            order = _compare_load(member, least[0], now)
            if order < 0:
                least = [member]
            elif order == 0:
                least.append(member)
        if len(least) < len(candidates) and not any(member.load(now) for member in candidates):
            return draw_by_weight(candidates, now, rng)
        return least[0] if len(least) == 1 else self._ties.choose(least, now, key, rng)


class TwoChoices(Rule):
    """Chooses the less loaded of two random endpoints: requests in flight and recent failures, per weight.

    Ref: Mitzenmacher 2001. The two are distinct: otherwise, of two endpoints, the busier one would be chosen a quarter
    of the time (Envoy's own note).
    """

    name = "two_choices"
    _weights_differ = False

    def update(self, members: Sequence[Member], rng: Rng) -> None:  # noqa: ARG002
        """Note whether the endpoints have different weights."""
        self._weights_differ = weights_differ(members)

    def choose(self, candidates: Sequence[Member], now: Micros, key: bytes | None, rng: Rng) -> Member:  # noqa: ARG002
        """Return the less loaded of two random candidates; on a tie the first one."""
        first, second = sample_two(candidates, rng)
        if self._weights_differ and not (first.load(now) or second.load(now)):
            return draw_by_weight([member for member in candidates if not member.load(now)], now, rng)
        return second if _compare_load(second, first, now) < 0 else first


class Rendezvous(Rule):
    """Sends equal keys to the same endpoint, unless it is missing or overloaded; without a key, uses `TwoChoices`.

    The endpoint with the highest weighted hash wins. So the keys of a lost endpoint spread over all others, and no
    other keys move. An endpoint is passed over while it has more than `bound_percent` of its fair share of the requests
    in flight.

    Ref: Thaler & Ravishankar 1998; weights by Schindelhauer & Schomaker 2005 (-w / ln h); bounded loads:
    Mirrokni, Thorup & Zadimoghaddam 2018, with HAProxy's sensible 125 to 200 (hash-balance-factor).
    """

    name = "rendezvous"
    patience = SECOND  # a warm cache is worth some wait

    def __init__(self, *, bound_percent: int = 150) -> None:
        if bound_percent < 100:
            raise BadArguments("bound_percent must be at least 100, or some requests would find no endpoint")
        self._bound_percent = bound_percent
        self._keyless = TwoChoices()

    def update(self, members: Sequence[Member], rng: Rng) -> None:
        """Update the rule for requests without a key."""
        self._keyless.update(members, rng)

    def choose(self, candidates: Sequence[Member], now: Micros, key: bytes | None, rng: Rng) -> Member:
        """Return the first endpoint, in the order of the key's hashes, that is not overloaded."""
        if key is None:
            return self._keyless.choose(candidates, now, key, rng)
        in_flight = 1 + sum(member.in_flight for member in candidates)
        shares = sum(member.share(now) for member in candidates)
        for member in sorted(candidates, key=lambda member: _score(member, key), reverse=True):
            # ceil(c * (L + 1) * w / W): the sum over all is at least L + 1, so at least one endpoint has spare capacity.
            room = -(-self._bound_percent * in_flight * member.share(now) // (100 * max(1, shares)))
            if member.in_flight < room:
                return member
        return self._keyless.choose(candidates, now, key, rng)  # only if every weight is 0


def sample_two(candidates: Sequence[Member], rng: Rng) -> tuple[Member, Member]:
    """Return two distinct candidates, each ordered pair with the same probability."""
    first = rng.randrange(0, len(candidates))
    second = rng.randrange(0, len(candidates) - 1)
    return candidates[first], candidates[second + (second >= first)]


def weights_differ(members: Sequence[Member]) -> bool:
    """Whether the endpoints that take requests have more than one weight."""
    return len({member.endpoint.weight for member in members} - {0}) > 1


def draw_by_weight(idle: Sequence[Member], now: Micros, rng: Rng) -> Member:
    """Return a random endpoint, in proportion to the weights.

    Rules that compare load use this among idle endpoints. A new client sees no load, so a comparison would send the
    first request of every client to the same endpoint.
    """
    bounds = list(accumulate(max(1, member.share(now)) for member in idle))
    return idle[bisect_right(bounds, rng.randrange(0, bounds[-1]))]


def _name(member: Member) -> str:
    return member.endpoint.name


def _compare_load(one: Member, other: Member, now: Micros) -> int:
    """Return a number below 0 if `one` has less load per weight, including the new request."""
    return (one.load(now) + 1) * other.share(now) - (other.load(now) + 1) * one.share(now)


def _score(member: Member, key: bytes) -> float:
    digest = xxhash.xxh3_64_intdigest(member.alias.encode("utf-8", "surrogatepass") + b"\0" + key)
    chance = ((digest >> 11) + 0.5) / 2**53  # strictly between 0 and 1, exact in a double
    return -member.endpoint.weight / math.log(chance)
