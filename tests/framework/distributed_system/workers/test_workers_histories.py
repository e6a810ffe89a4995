"""The promises of `handler=` hold through kills, pauses, partitions and restarts. `worker_history.py` has the scenario."""

from collections import Counter
from dataclasses import replace

import pytest

from framework.distributed_system.workers.worker_history import Call, History, Run, Setup, note_of, own_slots, run_seed


@pytest.mark.slow
@pytest.mark.parametrize(
    "seeds",
    [range(2), *(pytest.param(range(n, n + 7), marks=pytest.mark.thorough) for n in range(2, 72, 7))],
    ids=lambda seeds: f"{seeds[0]}..{seeds[-1]}",
)
def test_the_promises_hold_under_faults(seeds):
    """Each seed has another policy, and another fleet than the seed before. It fails unless it has every kind of outcome."""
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
        (Call("read", "k", result="true", returned=0), [replace(run_of(0, 1), was_abandoned=True)], [], "abandoned"),
        (Call("read", "k", operation="order"), [replace(run_of(0, None), operation="mail")], [], "another operation"),
        (Call("write", "k"), [run_of(0, 1, 2), run_of(1, 2, 1)], [0, 1, 0], "out of turn"),
        (Call("write", "k"), [run_of(0, 1, 1), run_of(1, 2, 1)], [1, 0], "out of turn"),
        (Call("write", "k"), [run_of(0, 1, 1), run_of(1, 2, 1)], [1], "was lost"),
        (Call("write", "k"), [run_of(0, 1, in_doubt=1)], [0, 0], "was stored"),
    ],
)
def test_the_audit_finds_each_broken_promise(call, runs, stored, complaint):
    with pytest.raises(AssertionError, match=complaint):
        History([call, Call("write", "k")], runs, {"k": stored}).audit()


def saving_run(call, number):
    return Run(call, (0, 0), None, saved=Counter([note_of(number)]))


def test_the_audit_finds_a_read_that_has_saved_twice():
    with pytest.raises(AssertionError, match="saved twice"):
        History([Call("read", "k")], [saving_run(0, 0), saving_run(0, 1)], notes={0, 1}).audit()


def test_the_audit_finds_a_read_that_has_saved_again_through_a_nested_request():
    runs = [saving_run(0, 0), run_of(0, None), saving_run(1, 2)]
    with pytest.raises(AssertionError, match="saved twice"):
        History([Call("read", "k"), Call("read", "k", parent=runs[1])], runs, notes={0, 2}).audit()


@pytest.mark.parametrize(
    ("run", "notes", "complaint"), [(saving_run(0, 0), set(), "was lost"), (run_of(0, None), {0}, "was stored")]
)
def test_the_audit_compares_the_notes_with_their_acknowledgments(run, notes, complaint):
    with pytest.raises(AssertionError, match=complaint):
        History([Call("read", "k")], [run], notes=notes).audit()


@pytest.mark.parametrize("setup", [Setup(1, ("order", "mail")), own_slots(order=1, mail=1)], ids=["shared", "own"])
def test_the_audit_lets_a_handler_lend_its_slot_only_once(setup):
    parent, first, second = (Run(call, (0, 0), None, name) for call, name in enumerate(["order", "mail", "mail"]))
    history = History([Call("read", "k"), Call("read", "k", parent=parent), Call("read", "k", parent=parent)])
    history.audit_limit(setup, [parent, first], "mail")
    with pytest.raises(AssertionError, match="exceeded"):
        history.audit_limit(setup, [parent, first, second], "mail")
