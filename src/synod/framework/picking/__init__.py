"""How `DistributedSystem` and `Transport` use a balancer.

`_balancers` gives the policies of `balance` a clock and randomness. `_attempts` limits the retries of a request.
"""

lazy from ._attempts import CONNECT_S, CONNECT_SOON_S, Attempts, outcome_of_status
lazy from ._balancers import CONNECTIONS_MAX, PolicyChoice, make_balancer, now_micros

__all__ = [
    "CONNECTIONS_MAX",
    "CONNECT_S",
    "CONNECT_SOON_S",
    "Attempts",
    "PolicyChoice",
    "make_balancer",
    "now_micros",
    "outcome_of_status",
]
