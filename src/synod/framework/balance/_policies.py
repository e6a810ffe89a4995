"""Create policies and rules by name."""

from __future__ import annotations

from typing import Final

from synod.base import Rng, UserError

from ._balancer import Balancer, BalancerOptions
from ._measured import PeakEwma, Weighted
from ._rules import LeastInFlight, Random, Rendezvous, RoundRobin, Rule, TwoChoices, WeightedRoundRobin

_RULES: Final[dict[str, type[Rule]]] = {
    rule.name: rule
    for rule in (
        LeastInFlight,
        PeakEwma,
        Random,
        Rendezvous,
        RoundRobin,
        TwoChoices,
        Weighted,
        WeightedRoundRobin,
    )
}

POLICY_NAMES: Final = tuple(_RULES)
"""The names that `make_policy` knows, sorted."""


def make_rule(name: str) -> Rule:
    """Create a rule by its name.

    Raises:
        UserError: there is no rule of that name; nothing was made.
    """
    rule = _RULES.get(name)
    if rule is None:
        raise UserError(f"there is no policy {name!r}; the policies are {', '.join(POLICY_NAMES)}")
    return rule()


def make_policy(policy: str | Rule, *, rng: Rng, options: BalancerOptions | None = None) -> Balancer:
    """Create a policy from the name of its rule, or from your own rule.

    Raises:
        UserError: there is no rule of that name; nothing was made.
    """
    return Balancer(make_rule(policy) if isinstance(policy, str) else policy, rng=rng, options=options)
