"""Stored calls and watchers in the simulator: see `simulated_bank`, `bank_scenarios` and `bank_audit`."""

from collections import Counter

import pytest

from framework.service.keys.saving.simulated_world import CALM_CELL
from framework.service.tasks.bank_audit import Transfer, violation_in
from framework.service.tasks.bank_scenarios import QUOTA, lost_reply, random_faults, small_quota
from framework.service.tasks.simulated_bank import run_bank


@pytest.fixture
def few_shards():
    """Keep the default number of shards, so that a seed gives the same history here as from the command line."""


@pytest.mark.slow
def test_calls_apply_once_while_instances_fail():
    """Money is conserved, no timer is early beyond the skew, the backlog drains, and watchers never go back."""
    wanted = {"timer", "failed call", "lost reply", "unknown", "early within the skew", "watched value"}
    seen = Counter()
    for seed in range(20):
        outcome, seen_here = run_bank(random_faults, seed, CALM_CELL)
        assert outcome.violation is None, f"seed {seed}"
        seen += seen_here
        if wanted <= seen.keys():
            break
    assert wanted <= seen.keys()


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(3, marks=pytest.mark.slow),
        *(pytest.param(seed, marks=pytest.mark.thorough) for seed in range(4, 40)),
    ],
)
def test_calls_apply_once_while_the_cell_fails_too(seed):
    """Each seed draws its own plan from all of the simulator's faults."""
    outcome, seen = run_bank(random_faults, seed)
    assert outcome.violation is None
    assert seen["call"]


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(100, 130))
def test_calls_apply_once_in_many_worlds(seed):
    """A cell without faults leaves clients the time for more transfers."""
    assert run_bank(random_faults, seed, CALM_CELL)[0].violation is None


@pytest.mark.slow
def test_a_save_that_only_sends_is_not_resent():
    """Its call has run and is gone, so nothing would reject the duplicate."""
    outcome, seen = run_bank(lost_reply, 0, CALM_CELL)
    assert outcome.violation is None
    assert seen["ran before the reply"]


@pytest.mark.slow
def test_a_backlog_drains_after_requests_have_filled_their_quota():
    """Part of the quota is reserved for the calls that stored calls send."""
    outcome, seen = run_bank(small_quota, 0, CALM_CELL)
    assert outcome.violation is None
    assert QUOTA / 2 < seen["applied"] < QUOTA


@pytest.mark.thorough
def test_a_seed_gives_the_same_run_again():
    """The random IDs of calls do not make a failure unrepeatable."""
    assert run_bank(random_faults, 14)[0].trace == run_bank(random_faults, 14)[0].trace


@pytest.mark.parametrize(
    ("outcome", "valid"), [("applied", [(1, 1)]), ("not applied", [(0, 0)]), ("unknown", [(0, 0), (1, 1)])]
)
def test_the_audit_rejects_lost_partial_and_repeated_transfers(outcome, valid):
    """An audit that accepts everything would make the tests above worthless."""
    transfers = [Transfer(0, "plain", "a", "b", outcome=outcome)]
    assert valid == [
        (debited, credited)
        for debited in range(3)
        for credited in range(3)
        if violation_in(transfers, {"a": [[0, -2]] * debited, "b": [[0, 2]] * credited}) is None
    ]
