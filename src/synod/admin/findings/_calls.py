"""Findings about stored calls. synod never drops a call, so one that cannot succeed needs an operator."""

import shlex
from collections.abc import Iterator, Sequence
from typing import Final

from ._applications import FULL_PERCENT, WARNING_PERCENT
from ._coverage import located
from ._finding import Document, Finding, Sentence

SENDS_PERCENT: Final = 80
"""The part of the quota that requests may fill. The rest is reserved for calls that send further calls."""

_TAB: Final = {"tab": "calls"}


def call_findings(rows: Sequence[Document]) -> list[Finding]:
    """Return the services whose calls fail, are overdue or near their limit, given the rows of the Calls tab."""
    return [located(finding, row) for row in rows for finding in (*_stuck(row), *_near_limit(row))]


def _stuck(row: Document) -> Iterator[Finding]:
    name, pending = row["name"], f"{row['pending']:,}"
    command = shlex.join(("synod", "state", name, "--calls")) + " --database URL" * (row["store"] != "cell")
    if misfits := row.get("misfits"):
        yield Finding(
            "warning",
            "state-calls-incompatible",
            name,
            ["The latest release of {0} cannot run some pending tasks", name],
            [["Tasks of {0}, such as {1}: {2}", each["function"], each["id"], each["reason"]] for each in misfits],
            [["Keep the old function until its tasks have run, or list them with `{0}` and drop them.", command]],
            _TAB,
        )
    if set_aside := row["set_aside"]:
        errors = _errors(row, is_set_aside=True)
        yield Finding(
            "warning",
            "state-calls-set-aside",
            name,
            ["Tasks of {0} are set aside", name],
            [["No longer retried: {0} of {1} pending tasks.", f"{set_aside:,}", pending], *errors[:1]],
            [["List them with `{0}`. Fix the cause, then use --retry or --drop.", command]],
            _TAB,
        )
    if (failing := row["failing"] - set_aside) > 0:
        errors = _errors(row, is_set_aside=False)
        yield Finding(
            "warning",
            "state-calls-failing",
            name,
            ["Tasks of {0} are failing", name],
            [["Failing: {0} of {1} pending tasks.", f"{failing:,}", pending], *errors[:1]],
            [["List them with `{0}`. They are retried until you fix the cause or drop them.", command]],
            _TAB,
        )
    if row["overdue"]:
        yield Finding(
            "warning",
            "state-calls-overdue",
            name,
            ["Tasks of {0} are overdue", name],
            [["More than a minute late: {0} of {1} pending tasks.", f"{row['overdue']:,}", pending]],
            [
                ["Check that the service is running, and that it can reach its data."],
                ["Then look for a slow function or a busy record with `{0}`.", command],
            ],
            _TAB,
        )


def _errors(row: Document, *, is_set_aside: bool) -> list[Sentence]:
    """Name the function without the call's key, because `--retry` and `--drop` accept that name."""
    calls = [call for call in row["calls"] if call["failures"] and call["is_set_aside"] == is_set_aside]
    return [["A task of {0} failed with: {1}", call["to"].partition("/")[0], call["error"]] for call in calls]


def _near_limit(row: Document) -> Iterator[Finding]:
    for unit, flag in (("count", "--limit-calls"), ("bytes", "--limit-call-bytes")):
        if not row["usage"] or not (limit := row["usage"][f"{unit}_max"]):
            continue
        used = row["usage"][unit]
        if (percent := 100 * 100 * used // (SENDS_PERCENT * limit)) < WARNING_PERCENT:
            continue
        command = shlex.join(("synod", "state", row["name"], flag, str(2 * max(used, limit))))
        yield Finding(
            "critical" if percent >= FULL_PERCENT else "warning",
            "state-limit",
            f"{row['name']}:calls:{unit}",
            ["The pending tasks of {0} are at {1}% of their limit", row["name"], 100 * used // limit],
            [["From {0}%, requests that send a task fail.", SENDS_PERCENT]],
            [["Send fewer tasks, or raise the limit with `{0}`.", command]],
            _TAB,
        )
