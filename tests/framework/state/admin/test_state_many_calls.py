"""An operator sees the calls by function and error, and retries or drops many of them, in any store."""

# ruff: noqa: F401, F811 -- imported fixtures

import json
import os
import time

import pytest

from framework.state.admin.call_commands import shop
from framework.state.admin.exported_calls import zookeeper
from framework.state.state_databases import server, sql, url
from synod.admin.findings._calls import call_findings
from synod.client import BlockingCell
from synod.formats.state import CallSummary
from synod.tools.cli.state import _records

pytestmark = pytest.mark.slow

IDS = [f"{number:032x}" for number in range(30)]


def line(number, to="mail", error="", **arguments):
    failure = {"failures": 1, "error": error} if error else {}
    fields = {"call": IDS[number], "due_at": "2100-01-01T00:00:00.000Z", "to": to, "arguments": arguments, **failure}
    return json.dumps(fields) + "\n"


def test_several_ids_are_all_dropped_or_none(shop):
    shop.load("".join(map(line, range(5))))
    assert IDS[9] in shop("--drop", IDS[0], "--drop", IDS[9], "--drop", IDS[1], code=1).stderr
    assert "mial" in shop("--drop", IDS[0], "--drop", "mial", "--yes", code=2).stderr
    assert "commas" in shop("--drop", IDS[0], IDS[1], code=2).stderr
    assert shop.pending() == IDS[:5]
    done = json.loads(shop("--drop", IDS[0], "--drop", f"{IDS[1]},{IDS[0]},{IDS[2]}", "--json").stdout)
    assert done == {"dropped": IDS[2], "to": "mail", "ids": IDS[:3], "missing": []}
    assert shop.pending() == IDS[3:5]


def test_dropping_many_needs_a_confirmation(shop):
    shop.load("".join(line(number, f"mail/{number}") for number in range(11)) + line(11, "mail_all"))
    for words in ("mail", ",".join(IDS[:11])):
        assert "--yes" in shop("--drop", words, code=2).stderr
    assert len(shop.pending()) == 12
    assert "dropped 11 tasks" in shop("--drop", "mail", "--yes").stdout
    assert shop.pending() == [IDS[11]]


def test_only_the_calls_of_the_question_are_dropped(shop, monkeypatch):
    def meanwhile(*_):
        shop("--retry", IDS[0])
        shop("--drop", IDS[1])
        shop.load(line(2), "--missing-calls", "add")
        return True

    shop.load(line(0) + line(1))
    monkeypatch.setattr(_records.Operator, "ask", meanwhile)
    assert IDS[1] in shop("--drop", "mail", "--drop", IDS[1], code=1).stderr
    assert shop.pending() == [IDS[2]]


def test_a_retry_of_a_function_asks_only_if_timers_would_run_early(shop):
    shop.load(line(0, error="OSError: down") + line(1, error="OSError: down") + line(2, "remind") + line(3, "other"))
    assert "2 tasks are due now" in shop("--retry", "mail").stdout
    assert "1 timer" in shop("--retry", "remind", code=2).stderr
    shop("--retry", "remind", "--yes")
    calls = json.loads(shop("--calls", "--json").stdout)["calls"]
    assert sorted(call["id"] for call in calls if call["due_ms"] <= 1000 * time.time() + 1) == IDS[:3]


def test_only_the_failed_calls_of_a_function_can_be_chosen(shop):
    shop.load(line(0, error="OSError: down") + line(1, "mail/a", "OSError: down") + line(2) + line(3, "remind"))
    for action in "--retry", "--drop":
        assert "only the 2 failed tasks, add --failed" in shop(action, "mail", code=2).stderr
    assert "IDs" in shop("--drop", IDS[2], "--failed", code=2).stderr
    assert "--failed needs" in shop("--calls", "--failed", code=2).stderr
    assert "no failed task of remind" in shop("--drop", "mail,remind", "--failed", "--yes", code=1).stderr
    assert sorted(json.loads(shop("--retry", "mail", "--failed", "--json").stdout)["ids"]) == IDS[:2]
    assert "Drop 2 tasks" in shop("--drop", "mail", "--failed", code=2).stderr
    shop("--drop", "mail", "--failed", "--yes")
    assert shop.pending() == IDS[2:4]


def test_a_finding_names_the_function_that_the_commands_accept():
    calls = [{"to": "mail/5581e317ad4b2af0", "failures": 1, "error": "OSError: down", "is_set_aside": False}]
    row = {
        "name": "shop",
        "store": "cell",
        "pending": 1,
        "failing": 1,
        "overdue": 0,
        "set_aside": 0,
        "usage": None,
        "calls": calls,
    }
    [finding] = call_findings([row])
    assert ["A task of {0} failed with: {1}", "mail", "OSError: down"] in finding.details


def test_calls_are_grouped_by_function_and_error_without_secrets(shop):
    lines = [line(number, f"charge/{number}", f"KeyError: {number}") for number in range(7)]
    lines += [line(number, error='OSError: "関" \\ down') for number in (7, 8, 9)]
    lines += [line(number, error=f"OSError: bad pw{number}", password=f"pw{number}") for number in (10, 11)]
    shop.load("".join(lines) + line(12, note={"error": "an argument"}))
    expected = [
        ("charge", "KeyError: ...", 7),
        ("mail", 'OSError: "関" \\ down', 3),
        ("mail", "OSError: bad ***", 2),
        ("mail", "", 1),
    ]
    assert [tuple(group.values()) for group in json.loads(shop("--calls", "--json").stdout)["groups"]] == expected
    assert ["charge", "7", "KeyError:", "..."] in map(str.split, shop("--calls").stdout.splitlines())
    if shop.url:
        shop("--retry", IDS[0])  # which writes the report for the dashboard
        with BlockingCell(os.environ["SYNOD_CELL"]) as cell:
            assert CallSummary.decode(cell.get("/state/shop/call-report")[0]).groups == expected
