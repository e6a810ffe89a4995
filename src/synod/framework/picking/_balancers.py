"""Creates balancers that run in real time."""

import random
import time
from collections.abc import Callable
from typing import Final

from synod.base import Micros, UserError
from synod.framework.balance import Balancer, BalancerOptions, Rule, make_policy

CONNECTIONS_MAX: Final = 100
"""Maximum number of concurrent requests from one client to one instance [httpx's default]. More would wait there."""

type PolicyChoice = str | Callable[[], Rule]
"""A policy's name, or a function that makes a new rule, because each service needs its own."""


def now_micros() -> Micros:
    """The monotonic time that balancers use."""
    return time.monotonic_ns() // 1_000


def make_balancer(policy: PolicyChoice, *, seed: int | None = None) -> Balancer:
    """Make a balancer with its own random generator.

    Raises:
        UserError: there is no policy of that name, or `policy` is neither a name nor a function.
    """
    if not isinstance(policy, str) and not callable(policy):
        raise UserError(f"policy must be a name or a function that returns a rule, got {policy!r}")
    options = BalancerOptions(in_flight_max=CONNECTIONS_MAX)  # further requests would wait for a connection
    return make_policy(policy if isinstance(policy, str) else policy(), rng=random.Random(seed), options=options)
