"""The audit finds each error that is added to a history or to the stored items, as a violation of the right promise."""

import json
from functools import reduce
from typing import Any

import pytest

from synod.tools.demo import audit
from synod.tools.demo._audit import (
    Run,
    answers,
    check_exactly_once,
    check_items,
    check_order,
    check_restarts,
    check_tokens,
    ledger_of,
    longest_gap,
    read_history,
    report,
    slowest_answer,
)
from synod.tools.demo._ledger import NEW_ITEM, Item, Row, applied
from synod.tools.demo.audit import text_of


def sent(at: int, id_: str, quantity: int = 5) -> dict[str, Any]:
    return {"event": "sent", "at": at, "id": id_, "type": "write", "key": "k", "op": "restock", "quantity": quantity}


def answer(at: int, id_: str, stock: int, version: int, token: int) -> dict[str, Any]:
    return {
        "event": "answer", "at": at, "id": id_, "instance": "a", "stock": stock, "version": version, "token": token,
        "accepted": True,
    }  # fmt: skip


def read(at: int, done: int, id_: str, stock: int, version: int) -> list[dict[str, Any]]:
    return [
        {"event": "sent", "at": at, "id": id_, "type": "read", "key": "k"},
        {"event": "answer", "at": done, "id": id_, "instance": "b", "stock": stock, "version": version},
    ]


def row(position: int, id_: str, stock: int, token: int, quantity: int = 5) -> Row:
    return Row(id_, "k", "restock", quantity, True, stock, position, token)


def stored(*rows: Row) -> dict[str, Item]:
    """The items after the service has applied these writes."""
    return {"k": reduce(applied, rows, NEW_ITEM)}


def run_of(*events: dict[str, Any]) -> Run:
    ordered = sorted(events, key=lambda event: event["at"])
    return read_history(json.dumps(event) for event in ordered)


HISTORY = [
    sent(10, "w-1"),
    answer(20, "w-1", 5, 1, 100),
    sent(30, "w-2"),
    answer(40, "w-2", 10, 2, 101),
    *read(50, 60, "r-1", 10, 2),
]
ROWS = [row(1, "w-1", 5, 100), row(2, "w-2", 10, 101)]


def test_a_correct_history_passes() -> None:
    """Every check examines some facts and finds no violation."""
    run = run_of(*HISTORY)
    assert ledger_of(run) == ROWS
    for check in (check_exactly_once(ROWS, stored(*ROWS)), check_order(run, ROWS), check_tokens(ROWS)):
        assert check.holds, check.problems
        assert check.examined > 0
    assert check_items(ROWS, stored(*ROWS)).holds


@pytest.mark.parametrize(
    ("items", "problem"),
    [
        ({}, "w-1 was acknowledged as version 1 of k, but the cell has 0"),
        (stored(ROWS[0]), "w-2 was acknowledged as version 2 of k, but the cell has 1"),
        (stored(*ROWS, row(3, "w-1", 15, 102)), "no response has version 3 of k"),
        (stored(*ROWS) | {"other": stored(ROWS[0])["k"]}, "no response has version 1 of other"),
        (stored(ROWS[0], row(2, "w-1", 10, 101)), "hash chain of k"),
        (stored(row(1, "w-2", 5, 100), ROWS[1]), "hash chain of k"),
        (stored(ROWS[0], row(2, "w-2", 10, 101, quantity=6)), "hash chain of k"),
        (stored(ROWS[0], row(2, "w-2", 11, 101)), "hash chain of k"),
    ],
)
def test_a_lost_repeated_or_changed_write_is_found(items: dict[str, Item], problem: str) -> None:
    """Each acknowledged write must be in the cell once, as requested and as answered, even if the stock is right."""
    check = check_exactly_once(ledger_of(run_of(*HISTORY)), items)
    assert any(problem in found for found in check.problems), check.problems


def test_a_retry_must_get_the_first_response() -> None:
    """A retry with another version was applied again, although the ledger then agrees with the cell."""
    replayed = ledger_of(run_of(*HISTORY, sent(70, "w-1"), answer(80, "w-1", 5, 1, 100)))
    assert check_exactly_once(replayed, stored(*ROWS)).holds
    again = ledger_of(run_of(*HISTORY, sent(70, "w-1"), answer(80, "w-1", 15, 3, 101)))
    assert check_exactly_once(again, stored(*again)).problems == ["w-1 was acknowledged, and was applied 2 times"]


def test_the_late_write_of_a_former_owner_is_found() -> None:
    """It has read version 1 and overwrites version 2."""
    rows = ledger_of(run_of(*HISTORY, sent(25, "late"), answer(70, "late", 10, 2, 100)))
    assert "w-2 and late both made version 2 of k: one is lost" in check_exactly_once(rows, stored(*ROWS)).problems
    assert not check_tokens(rows).holds


def test_a_write_of_unknown_outcome_is_applied_at_most_once() -> None:
    """It may also be missing."""
    rows = ledger_of(run_of(sent(10, "w-1")))
    assert check_exactly_once(rows, {}).holds
    assert not check_exactly_once(rows, stored(ROWS[0], row(2, "w-1", 10, 101))).holds


def test_writes_out_of_real_time_order_are_found() -> None:
    """w-1 was answered before w-2 was sent, so it must precede it."""
    swapped = [row(1, "w-2", 5, 100), row(2, "w-1", 10, 101)]
    assert any("w-1 was answered before w-2" in found for found in check_order(run_of(*HISTORY), swapped).problems)


@pytest.mark.parametrize(
    ("stock", "version", "problem"),
    [(5, 1, "after 2 was acknowledged"), (11, 2, "not 10"), (15, 3, "saw version 3 of 2")],
)
def test_a_stale_or_wrong_read_is_found(stock: int, version: int, problem: str) -> None:
    """A read must show all writes acknowledged before it, with the right stock."""
    run = run_of(*HISTORY[:4], *read(50, 60, "r-1", stock, version))
    assert any(problem in found for found in check_order(run, ROWS).problems)


def test_a_read_of_a_later_write_is_found() -> None:
    """A read must not show a write that had not been sent."""
    run = run_of(*read(1, 5, "r-0", 5, 1), *HISTORY)
    assert any("before it was asked for" in found for found in check_order(run, ROWS).problems)


def test_answers_are_in_the_order_of_the_requests() -> None:
    """Users who provide requests see an entry for each of them, also for one that was never answered."""
    run = run_of(*HISTORY, sent(70, "w-3"))
    assert answers(run) == [
        {"id": "w-1", "type": "write", "key": "k", "instance": "a", "stock": 5, "version": 1, "token": 100, "accepted": True},
        {"id": "w-2", "type": "write", "key": "k", "instance": "a", "stock": 10, "version": 2, "token": 101, "accepted": True},
        {"id": "r-1", "type": "read", "key": "k", "instance": "b", "stock": 10, "version": 2},
        {"id": "w-3", "type": "write", "key": "k"},
    ]  # fmt: skip
    document = report(run, []) | {"answers": answers(run)}
    assert [json.loads(line) for line in text_of(document).splitlines()[:4]] == answers(run)


def test_a_falling_fencing_token_is_found() -> None:
    """That is a write of a former lock holder after one of a later holder."""
    check = check_tokens([row(1, "w-1", 5, 101), row(2, "w-2", 10, 100)])
    assert check.problems == ["w-2 was applied to k under token 100 after w-1 under 101"]


def test_an_item_that_differs_from_its_ledger_is_found() -> None:
    """The ledger's running sums and the item itself are checked."""
    assert not check_items(ROWS, stored(ROWS[0], row(2, "w-2", 11, 101))).holds
    assert not check_items([ROWS[0], row(2, "w-2", 11, 101)], stored(ROWS[0], row(2, "w-2", 11, 101))).holds


def test_a_gap_belongs_to_the_kill_before_it() -> None:
    """It is the longest time without an answer after a kill, up to the next one."""
    run = run_of(
        sent(10, "w-1"),
        answer(20, "w-1", 5, 1, 100),
        {"event": "kill", "at": 25, "what": "one"},
        sent(26, "w-2"),
        answer(40, "w-2", 10, 2, 101),
        {"event": "kill", "at": 41, "what": "two"},
        sent(42, "w-3"),
        answer(140, "w-3", 15, 3, 102),
    )
    assert [longest_gap(run, kill, None) for kill in run.kills] == [20, 100]


def failure(at: int, id_: str) -> dict[str, Any]:
    return {"event": "failed", "at": at, "id": id_, "why": "ReadError", "unknown": True}


def test_a_request_that_fails_during_a_restart_is_found() -> None:
    """Failures before and after it, and those of a kill during it, do not belong to it."""
    restart = [
        {"event": "restarting", "at": 25, "what": "instance c"},
        {"event": "restarted", "at": 45, "what": "instance c"},
    ]
    outside = [failure(24, "w-3"), failure(46, "w-3")]
    good = check_restarts(run_of(*HISTORY, sent(23, "w-3"), *outside, *restart))
    assert (good.holds, good.examined) == (True, 1)
    bad = check_restarts(run_of(*HISTORY, sent(23, "w-3"), failure(26, "w-3"), *restart))
    assert bad.problems == ["w-3 failed during the restart of instance c: ReadError"]
    leader, instance = ({"event": "kill", "at": 26, "what": what} for what in ("replica 2, the leader", "instance b"))
    assert check_restarts(run_of(*HISTORY, sent(23, "w-3"), failure(27, "w-3"), instance, *restart)).holds
    assert not check_restarts(run_of(*HISTORY, sent(23, "w-3"), failure(27, "w-3"), leader, *restart)).holds


def test_the_slowest_answer_counts_for_the_kill_during_its_request() -> None:
    """It is measured from the first attempt to the answer.

    A request in flight at a kill does not count for an earlier kill.
    """
    run = run_of(
        sent(10, "w-1"),
        answer(300, "w-1", 5, 1, 100),
        sent(310, "w-2"),
        {"event": "kill", "at": 320, "what": "one"},
        {"event": "failed", "at": 321, "id": "w-2", "why": "ReadError", "unknown": True},
        sent(330, "w-2"),
        answer(350, "w-2", 10, 2, 101),
        sent(399, "w-3"),
        {"event": "kill", "at": 400, "what": "two"},
        sent(410, "w-4"),
        answer(490, "w-4", 15, 3, 102),
        answer(500, "w-3", 20, 4, 103),
    )
    assert [slowest_answer(run, kill) for kill in run.kills] == [40, 101]


def test_the_report_says_whether_all_holds() -> None:
    """One broken promise makes the audit fail; the figures come from the history."""
    run = run_of(*HISTORY)
    good = [check_tokens(ROWS)]
    document = report(run, good)
    assert document["holds"]
    assert document["requests"] | {"per_second": 0} == {
        "distinct": 3, "answered": 3, "per_second": 0, "reads": 1, "writes": 2, "sent": 3, "never_answered": 0,
        "outcome_unknown": 0, "failures": {},
    }  # fmt: skip
    assert document["instances"] == {"a": {"write": 2}, "b": {"read": 1}}
    assert not report(run, [*good, check_items(ROWS, {})])["holds"]


def test_the_audit_waits_for_a_replica_that_starts_again(monkeypatch) -> None:
    """A run of a few requests is over before the leader that it has killed listens again."""
    replies = iter([ConnectionRefusedError(), {"id": 1}])

    def status_of(_url, _timeout):
        if isinstance(reply := next(replies), OSError):
            raise reply
        return reply

    monkeypatch.setattr(audit, "status_of", status_of)
    assert audit._statuses(["http://replica-1"]) == [{"id": 1}]
