"""Create policies and rules by name."""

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
"""The names of the built-in policies, in alphabetical order."""


def make_rule(name: str) -> Rule:
    """Create a built-in rule.

    Args:
        name: One of `POLICY_NAMES`.

    Returns:
        A new rule, for use by one balancer.

    Raises:
        UserError: There is no policy with that name.
    """
    rule = _RULES.get(name)
    if rule is None:
        raise UserError(f"there is no policy {name!r}; the policies are {', '.join(POLICY_NAMES)}")
    return rule()


def make_policy(policy: str | Rule, *, rng: Rng, options: BalancerOptions | None = None) -> Balancer:
    """Create a balancer.

    Args:
        policy: One of `POLICY_NAMES`, or your own rule.
        rng: The source of random choices, such as `random.Random()`.
        options: Health checks, slow start and the in-flight limit.

    Returns:
        A balancer without endpoints. Call its `update` method to add them.

    Raises:
        UserError: There is no policy with that name.
    """
    return Balancer(make_rule(policy) if isinstance(policy, str) else policy, rng=rng, options=options)
