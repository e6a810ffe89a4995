"""Services with state in the simulator: see `simulated_world`, and `state_history` for what is checked."""

import math
from collections import Counter

import pytest

from framework.service.keys.saving.simulated_world import (
    CALM_CELL,
    SEQUENTIAL_CELL,
    STALE_REPLICA,
    TRANSFER,
    TRAPS,
    world_of,
)
from framework.service.keys.saving.state_history import Attempt, Execution, Request, violation_in


@pytest.mark.slow
@pytest.mark.parametrize("trap", TRAPS, ids=lambda trap: trap.replace(" ", "-"))
def test_a_fault_between_load_and_save_loses_and_repeats_nothing(trap):
    """With `fenced=True`, no lease cancels the request, so only the transaction protects the key."""
    outcome, seen = world_of(0, fenced=True, plan=CALM_CELL, trap=trap)
    assert outcome.violation is None
    assert seen["outlived its shard" if trap == "shard move" else trap] >= 3


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.thorough) for seed in range(2, 12))])
def test_a_retried_transfer_changes_both_keys_once(seed):
    """The client retries, and with `fenced=True` the forwarding instance does too."""
    outcome, seen = world_of(seed, fenced=seed % 2 == 1, plan=CALM_CELL, trap=TRANSFER)
    assert outcome.violation is None
    assert seen["killed between two keys"]


@pytest.mark.slow
def test_a_stale_replica_does_not_show():
    """A former owner must not answer a read, or a write that has nothing to save, from an outdated state."""
    outcome, seen = world_of(0, fenced=True, plan=SEQUENTIAL_CELL, trap=STALE_REPLICA)
    assert outcome.violation is None
    assert seen[STALE_REPLICA] == 2


@pytest.mark.slow
def test_state_is_linearizable_while_instances_fail():
    """Keys are deleted and created again, handlers stream and save early, and callers retry."""
    seen = Counter()
    for seed in (0, 1):
        outcome, seen_here = world_of(seed, fenced=seed % 2 == 1, plan=CALM_CELL)
        assert outcome.violation is None, f"seed {seed}"
        seen += seen_here
    assert all(seen[what] for what in ("replayed", "applied", "not applied", "unknown", "broken lock"))


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(3, marks=pytest.mark.slow),
        *(pytest.param(seed, marks=pytest.mark.thorough) for seed in range(4, 25)),
    ],
)
def test_state_is_linearizable_while_the_cell_fails_too(seed):
    """Each seed draws its own plan from all of the simulator's faults."""
    outcome, seen = world_of(seed, fenced=seed % 2 == 1)
    assert outcome.violation is None
    assert seen["response"]


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(100, 120))
def test_state_is_linearizable_in_many_worlds(seed):
    """A cell without faults leaves callers the time for more requests."""
    assert world_of(seed, fenced=seed % 2 == 1, plan=CALM_CELL)[0].violation is None


@pytest.mark.thorough
def test_a_seed_gives_the_same_run_again():
    """The random ids of transactions do not make a failure unrepeatable."""
    assert world_of(5, fenced=True, plan=CALM_CELL)[0].trace == world_of(5, fenced=True, plan=CALM_CELL)[0].trace


def attempt(called, *states, returned=math.inf, told="unknown"):
    """An attempt whose handler has seen these states. One that has returned was acknowledged."""
    acknowledged = {} if returned == math.inf else {len(states) - 1: returned}
    return Attempt(called, returned, told, [Execution(0, list(states), acknowledged)])


@pytest.mark.parametrize(
    ("history", "is_valid"),
    [
        ([[attempt(0, "{}", "1", returned=3)], [attempt(1, "{}", returned=2)]], True),
        ([[attempt(0, "{}", "1", returned=1)], [attempt(2, "{}", returned=3)]], False),  # a stale read
        ([[attempt(0, "{}", "1", returned=3)], [attempt(1, "{}", "1", returned=2)]], False),  # a lost update
        ([[attempt(0, "{}", "1")], [attempt(1, "{}", returned=2)], [attempt(3, "1", returned=4)]], True),
        ([[attempt(0, "{}", "1", told="not applied")], [attempt(3, "1", returned=4)]], False),
        ([[attempt(0, "{}", "1"), attempt(1, "1", "2")], [attempt(3, "2", returned=4)]], False),  # applied twice
        ([[attempt(0, "{}", "1"), Attempt(1, 2, "applied")], [attempt(3, "{}", returned=4)]], False),
    ],
)
def test_the_checker_accepts_only_histories_that_an_order_explains(history, is_valid):
    """A checker that accepts everything would make the tests above worthless."""
    requests = [Request(number, "a", "add", True, attempts) for number, attempts in enumerate(history)]
    assert (violation_in(requests) is None) == is_valid
