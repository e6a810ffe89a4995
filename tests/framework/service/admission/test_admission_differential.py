"""The same random workloads with and without admission: it rarely serves fewer callers, and many more in an overload."""

import statistics

import pytest
from admission_workloads import generate, served


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [range(100), pytest.param(range(100, 2100), marks=pytest.mark.thorough)])
def test_admission_harms_about_one_workload_in_a_hundred(seeds):
    harmed, gains = {}, []
    for workload in map(generate, seeds):
        plain, ours = served(workload, has_admission=False), served(workload, has_admission=True)
        if ours < plain and ours <= 0.98 * plain:
            harmed[workload.seed] = plain, ours
        if workload.load >= 1:
            gains.append((ours - plain) / len(workload.calls))
    print(f"harmed: {len(harmed) / len(seeds):.2%}, mean gain in overload: {statistics.mean(gains):.1%} of the callers")
    assert len(harmed) <= 0.015 * len(seeds), harmed
    assert statistics.mean(gains) >= 0.18
