"""Transactions in the simulator: see `simulated_transactions`, `transaction_scenarios` and `transaction_history`."""

import math
from collections import Counter
from functools import partial

import pytest

from framework.service.keys.saving.simulated_world import CALM_CELL
from framework.service.keys.saving.state_history import EMPTY, Attempt, Request
from framework.service.keys.transactions import transaction_scenarios as scenarios
from framework.service.keys.transactions.transaction_history import Transaction, violation_in
from framework.service.keys.transactions.transaction_scenarios import FAULTS, KINDS, run_random, run_script
from synod.sim import Plan

WANTED = {*KINDS, "call", "replayed", "restarts", "revocations", "late commits", "commits that rest on an absent key"}
WANTED.add("keyless writes at an instance without keys")

RACES = {
    "late-commit": (scenarios.late_commit, "late commits"),
    "replaced-coordinator": (scenarios.replaced_coordinator, "takeovers"),
    "slow-revocation": (scenarios.slow_revocation, "lost revocations"),
    "abandoned-commit": (scenarios.abandoned_commit, "late commits"),
    "unconfirmed-commit": (scenarios.unconfirmed_commit, "unknown"),
    "torn-audit": (partial(scenarios.torn_read, "audit"), "restarts"),
    "torn-rejection": (partial(scenarios.torn_read, "reject"), "restarts"),
    "busy-lender": (scenarios.busy_lender, "claim"),
    "busy-coordinator": (scenarios.busy_coordinator, "transfer"),
    "keyless": (scenarios.keyless_at_an_instance_without_keys, "keyless writes at an instance without keys"),
}
"""Each script, and what must have happened in it."""


def checked(seed: int, plan: Plan | None = None) -> Counter[str]:
    outcome, seen = run_random(seed, plan)
    assert outcome.violation is None, f"seed {seed}"
    return seen


@pytest.mark.parametrize("mode", ["plain", "pipelined"])
@pytest.mark.parametrize("race", RACES)
def test_a_race_for_a_key_is_serializable(race, mode):
    """Each race goes wrong if one rule of the protocol is missing."""
    script, wanted = RACES[race]
    outcome, seen = run_script(script, pipelined=mode == "pipelined")
    assert outcome.violation is None
    assert seen[wanted]


@pytest.mark.slow
def test_transactions_are_serializable_while_instances_fail():
    """Every kind of request succeeds, handlers restart, loans are revoked, and commits arrive after that."""
    seen = Counter()
    for seed in range(20):
        seen += checked(seed, CALM_CELL)
        if seed and seen.keys() >= WANTED:
            break
    assert seen.keys() >= WANTED


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 1])
def test_transactions_are_serializable_while_the_cell_fails_too(seed):
    """Each seed draws its own plan from all of the simulator's faults."""
    assert checked(seed)["attempts during the plan"]


@pytest.mark.thorough
@pytest.mark.timeout(3600)
def test_transactions_are_serializable_in_300_histories():
    """The histories cover every fault and every kind of request. `-s` shows the counts."""
    seen = sum(map(checked, range(300)), Counter())
    print(dict(seen))
    assert seen["histories"] == 300
    assert seen["attempts during the plan"] > seen["attempts"] / 4
    assert min(seen["restarts"], seen["revocations"], seen["late commits"]) >= 30
    assert {*WANTED, *FAULTS} <= seen.keys()


@pytest.mark.thorough
def test_a_seed_gives_the_same_run_again():
    """A failure can be repeated."""
    assert run_random(1)[0].trace == run_random(1)[0].trace


def attempt(called, reads, writes="", returned=math.inf, told="unknown"):
    """An attempt with one transaction. In "a1 b", key a has the state 1, and key b is absent."""
    states = [{word[0]: word[1:] or EMPTY for word in text.split()} for text in (reads, writes)]
    return Attempt(called, returned, told, [Transaction(0, *states, returned)])


TRANSFER = attempt(0, "a b", "a1 b1", 3)
UNKNOWN = attempt(0, "a b", "a1 b1")

VALID = {
    "concurrent read": [[TRANSFER], [attempt(1, "a b", "", 2)], [attempt(1, "a1 b1", "", 2)]],
    "late commit": [[UNKNOWN], [attempt(4, "a b", "", 5)], [attempt(6, "a1 b1", "", 7)]],
    "lost commit": [[UNKNOWN], [attempt(4, "a b", "a2", 5)]],
    "recreated key": [[TRANSFER], [attempt(4, "a1", "a", 5)], [attempt(0, "a b1", "a2", 6)]],
    "restart after a torn read": [[TRANSFER], [attempt(1, "a b1", "a2"), attempt(1, "a1 b1", "a3", 5)]],
}
INVALID = {
    "half a transfer": [[UNKNOWN], [attempt(4, "a1", "", 5)], [attempt(6, "b", "", 7)]],
    "torn read": [[TRANSFER], [attempt(1, "a b1", "", 2)]],
    "stale read": [[TRANSFER], [attempt(4, "a b", "", 5)]],
    "read from the future": [[attempt(0, "a1", "", 1)], [attempt(2, "a", "a1")]],
    "lost update": [[TRANSFER], [attempt(0, "b c", "b2 c2", 3)]],
    "write skew": [[TRANSFER], [attempt(4, "a1 b1", "a2", 5)], [attempt(4, "a1 b1", "b3", 5)]],
    "write skew on absent keys": [[attempt(0, "a b", "a1", 1)], [attempt(0, "a b", "b2", 1)]],
    "outdated late commit": [[attempt(0, "a b", "a1", 5)], [attempt(1, "b", "b2", 2)], [attempt(3, "a", "", 4)]],
    "not applied, but visible": [[attempt(0, "a", "a1", told="not applied")], [attempt(1, "a1", "", 2)]],
    "not applied, but acknowledged": [[attempt(0, "a", "a1", 1, "not applied")]],
    "applied, but invisible": [[UNKNOWN, Attempt(1, 2, "applied")], [attempt(3, "a", "", 4)]],
    "applied twice": [[UNKNOWN, attempt(1, "a1 b1", "a2 b2")], [attempt(3, "a2", "", 4)]],
    "acknowledged twice": [[TRANSFER, attempt(4, "a1 b1", "a2 b2", 5)]],
}


@pytest.mark.parametrize("name", [*VALID, *INVALID])
def test_the_checker_accepts_only_strictly_serializable_histories(name):
    """A checker that accepts everything would make the tests above worthless."""
    history = (VALID | INVALID)[name]
    requests = [Request(number, "ab", "transfer", True, attempts) for number, attempts in enumerate(history)]
    assert (violation_in(requests) is None) == (name in VALID)
