"""The promises of `handler=` hold through kills, pauses, partitions and restarts. `worker_history.py` has the scenario."""

from __future__ import annotations

from collections import Counter

import pytest

from framework.distributed_system.workers.worker_history import Call, History, Run, run_seed


@pytest.mark.slow
@pytest.mark.parametrize(
    "seeds",
    [range(2), *(pytest.param(range(n, n + 7), marks=pytest.mark.thorough) for n in range(2, 72, 7))],
    ids=lambda seeds: f"{seeds[0]}..{seeds[-1]}",
)
def test_the_promises_hold_under_faults(seeds):
    """Each seed has another policy. It fails unless its faults hit running handlers, and cause every kind of outcome."""
    for seed in seeds:
        assert (seed, run_seed(seed).violation) == (seed, None)


def run_of(call, token, saved=0, in_doubt=0):
    return Run(call, (0, 0), token, has_returned=True, saved=Counter(k=saved), in_doubt=Counter(k=in_doubt))


@pytest.mark.parametrize(
    ("call", "runs", "stored", "complaint"),
    [
        (Call("write", "k", result="NotApplied"), [run_of(0, 1)], [], "told otherwise"),
        (Call("write", "k", result="false"), [run_of(0, 1)], [], "told otherwise"),
        (Call("write", "k"), [run_of(0, 1)] * 2, [], "ran 2 times"),
        (Call("read", "k", idempotent=False), [run_of(0, None)] * 2, [], "ran 2 times"),
        (Call("write", "k", idempotent=True), [run_of(0, 1)] * 3, [], "ran 3 times"),
        (Call("write", "k", result="true", returned=0), [run_of(1, 1)], [], "another result"),
        (Call("write", "k"), [run_of(0, 1, 2), run_of(1, 2, 1)], [0, 1, 0], "out of turn"),
        (Call("write", "k"), [run_of(0, 1, 1), run_of(1, 2, 1)], [1, 0], "out of turn"),
        (Call("write", "k"), [run_of(0, 1, 1), run_of(1, 2, 1)], [1], "was lost"),
        (Call("write", "k"), [run_of(0, 1, in_doubt=1)], [0, 0], "was stored"),
    ],
)
def test_the_audit_finds_each_broken_promise(call, runs, stored, complaint):
    with pytest.raises(AssertionError, match=complaint):
        History([call, Call("write", "k")], runs, {"k": stored}).audit()
