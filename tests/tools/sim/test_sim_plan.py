"""A plan holds only values that both builds of the core accept."""

from dataclasses import replace

from synod.base import SECOND
from synod.tools.sim import Plan


def test_a_plan_rounds_its_durations_and_counts_but_not_its_probabilities():
    """The compiled core refuses a float where it expects an integer."""
    plan = replace(Plan.calm(), heartbeat=0.05 * SECOND, session_timeout_ms=4e3, power_cuts=0.5)
    assert [repr(value) for value in (plan.heartbeat, plan.session_timeout_ms, plan.power_cuts)] == [
        "50000",
        "4000",
        "0.5",
    ]
