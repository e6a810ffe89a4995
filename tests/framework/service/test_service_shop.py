"""Whole services under kills and network partitions, in the simulator: see `shop_world`."""

import pytest

from framework.service.shop_world import PROTECTIONS, variant, world_of


@pytest.mark.slow
@pytest.mark.parametrize(
    ("protection", "seed"),
    [
        pytest.param(protection, seed, marks=[pytest.mark.thorough] if seed else [])
        for protection, seeds in (("none", 4), ("blocks", 1), ("fenced", 2))
        for seed in range(seeds)
    ],
)
def test_no_update_is_lost_or_applied_twice(protection, seed):
    """Handlers use threads, streams and several steps, and callers retry."""
    outcome, seen = world_of(seed, protection)
    assert outcome.violation is None
    assert all(seen[what] for what in ("applied", "forwarded", "linked", "unknown"))


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(100, 112))
def test_no_update_is_lost_or_applied_twice_in_many_worlds(seed):
    """In a quarter of the worlds, the replicas crash and are partitioned too."""
    outcome, _ = world_of(seed, *variant(seed))
    assert outcome.violation is None


@pytest.mark.thorough
@pytest.mark.parametrize("protection", PROTECTIONS)
def test_a_seed_gives_the_same_run_again(protection):
    """Real threads, names and secrets do not make a failure unrepeatable."""
    assert world_of(5, protection)[0].trace == world_of(5, protection)[0].trace
