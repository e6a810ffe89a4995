"""Load balancing: choosing an endpoint for each request. The code does no I/O, and takes time and randomness as arguments.

This package knows nothing about sockets, HTTP or the cell, so a transport, a proxy and the simulator use the same objects.
Start with `Balancer.pick` in `_balancer`. `_rules` and `_measured` have the algorithms, and `_health` the passive health checks.

Extensions would fit as follows. Prequal needs its own probes, so it would be another `Policy`. Maglev and subsetting would be
rules, because `update` gives a rule the whole view. Zones are part of `Endpoint`, but no rule uses them. Retries and hedging belong
to the caller, which holds the picks.
"""

lazy from ._balancer import Balancer, BalancerOptions, Member, MemberStatistics, NoEndpoint, Pick, Policy, Reason
lazy from ._health import Health, HealthOptions, HealthState
lazy from ._measured import PeakEwma, Weighted
lazy from ._policies import POLICY_NAMES, make_policy, make_rule
lazy from ._rules import LeastInFlight, Random, Rendezvous, RoundRobin, Rule, TwoChoices, WeightedRoundRobin
lazy from ._view import WEIGHT_DEFAULT, WEIGHT_MAX, Endpoint, LoadReport, Outcome, View

__all__ = [
    "POLICY_NAMES",
    "WEIGHT_DEFAULT",
    "WEIGHT_MAX",
    "Balancer",
    "BalancerOptions",
    "Endpoint",
    "Health",
    "HealthOptions",
    "HealthState",
    "LeastInFlight",
    "LoadReport",
    "Member",
    "MemberStatistics",
    "NoEndpoint",
    "Outcome",
    "PeakEwma",
    "Pick",
    "Policy",
    "Random",
    "Reason",
    "Rendezvous",
    "RoundRobin",
    "Rule",
    "TwoChoices",
    "View",
    "Weighted",
    "WeightedRoundRobin",
    "make_policy",
    "make_rule",
]
