"""Load-balancing policies and health checks: the public import path of `synod.framework.balance`."""

from synod.framework.balance import (
    POLICY_NAMES,
    Balancer,
    BalancerOptions,
    Endpoint,
    HealthOptions,
    HealthState,
    LoadReport,
    Member,
    MemberStatistics,
    NoEndpoint,
    Outcome,
    Pick,
    Rule,
    View,
    make_policy,
    make_rule,
)

__all__ = [
    "POLICY_NAMES",
    "Balancer",
    "BalancerOptions",
    "Endpoint",
    "HealthOptions",
    "HealthState",
    "LoadReport",
    "Member",
    "MemberStatistics",
    "NoEndpoint",
    "Outcome",
    "Pick",
    "Rule",
    "View",
    "make_policy",
    "make_rule",
]
