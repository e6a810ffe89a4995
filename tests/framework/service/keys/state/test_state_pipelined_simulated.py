"""Pipelined writes in the simulator: see `simulated_hot_key`, and `state_history` for what is checked."""

from collections import Counter

import pytest

from _old_znodes import HIGHEST, LAST, seeds_of
from framework.service.keys.state.simulated_hot_key import FAULTS, run_hot_key

WANTED = {
    "shared groups",
    "shared groups without a change",
    "shared groups with a delivery",
    "failed shared groups",
    "groups with an unknown outcome",
    "replayed",
    "calls",
}


def checked(seed: int, faults: tuple[str, ...] = FAULTS) -> Counter[str]:
    outcome, seen = run_hot_key(seed, faults)
    assert outcome.violation is None, f"seed {seed}"
    return seen


@pytest.mark.slow
def test_a_hot_key_is_linearizable_while_groups_fail():
    """No response, refusal or stored call rests on a write that was not saved, and nothing is applied twice."""
    seen = sum(map(checked, range(8)), Counter())
    assert seen["shared groups"]
    assert seen["failed groups"]


@pytest.mark.slow
@pytest.mark.parametrize("wrap", [HIGHEST, LAST], ids=["to-negative", "to-zero"])
def test_a_hot_key_is_linearizable_where_versions_wrap(wrap):
    for seed in seeds_of(wrap, 4):
        checked(seed)


@pytest.mark.slow
def test_a_group_whose_reply_is_lost_may_have_been_applied():
    """With `fenced=True`, which odd seeds have, its requests outlive the session and learn that the outcome is unknown."""
    unknown = 0
    for seed in range(1, 100, 2):
        unknown += checked(seed, ("lost reply",))["groups with an unknown outcome"]
        if unknown >= 4:
            break
    assert unknown >= 4


@pytest.mark.thorough
@pytest.mark.timeout(1800)
def test_a_hot_key_is_linearizable_in_500_histories():
    """The histories cover every fault and every kind of group. `-s` shows the counts."""
    seen = sum(map(checked, range(500)), Counter())
    print(dict(seen))
    assert seen["histories"] == 500
    assert seen["shared groups"] >= 1000
    assert seen["failed groups"] >= 200
    assert {*WANTED, *FAULTS} <= seen.keys()
