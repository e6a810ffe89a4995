"""The benchmark of handlers measures synod, counts only responses in time, and starts no subject outside its namespaces."""

from __future__ import annotations

import math
import subprocess
import sys
from pathlib import Path

import pytest
from bench.figures._results import Part, load, store
from bench.figures._rounds import Result
from bench.figures._tables import tables
from bench.handlers._isolation import ROOT, run_isolated
from bench.handlers._loads import closed_loop, open_loop
from bench.handlers._scenarios import COSTS
from bench.handlers._subjects import SUBJECTS

from _cells import clean_environment
from _waiting import PATIENCE_S


@pytest.mark.slow
@pytest.mark.requires("namespaces")
def test_each_scenario_is_measured_for_synod(tmp_path):
    figures = run_isolated("synod", Path(sys.executable), tmp_path, scale=0.2)["figures"]
    assert list(figures) == [*COSTS, "unequal", "overload", "killed"]
    assert all(figures[title]["cpu_ms"] > 0 for title in COSTS)
    assert figures["killed"]["failed"] < figures["killed"]["calls"]


def test_no_subject_starts_outside_its_namespaces(tmp_path):
    """The subject does not exist, so that a broken check starts nothing either."""
    command, environment = [sys.executable, "-m", "bench.handlers", "none"], clean_environment(PYTHONPATH=str(ROOT))
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert (done.returncode, "only in its own namespaces" in done.stderr) == (1, True)


def test_a_failed_or_late_call_does_not_count():
    class FailsUnderLocks:
        def call(self, job, key, timeout_s):
            if key:
                raise ConnectionError
            return "a"

    overdue_s = -2 * PATIENCE_S
    calls = open_loop(FailsUnderLocks(), "", [0, 0, overdue_s], timeout_s=PATIENCE_S, locks_half=True)
    assert [(call.node, call.ended_s == math.inf) for call in calls] == [("a", False), (None, True), (None, True)]


@pytest.mark.parametrize("title", [title for title in COSTS if "Locked" in title])
def test_only_the_rows_of_new_keys_never_repeat_a_key(title):
    class RecordsKeys:
        def call(self, job, key, timeout_s):
            keys.append(key)
            return "a"

    keys, cost = [], COSTS[title]
    while len(keys) <= cost.threads:
        closed_loop(RecordsKeys(), "", threads=cost.threads, key_of=cost.key_of, seconds=0.2)
    assert None not in keys
    assert (len(set(keys)) == len(keys)) == ("new key" in title)


def test_the_tables_compare_with_the_best_peer(tmp_path):
    parts = load()
    turns = {
        f"{scenario}: {subject}": [{"cpu_ms": cpu_ms, "p95_s": math.inf, "share": 1, "failed": 0}]
        for scenario in (*COSTS, "unequal", "overload", "killed")
        for subject, cpu_ms in zip(SUBJECTS, (2, 9, 5, 7), strict=True)
    }
    store(tmp_path / "handlers.json", Result(turns, {"Ray": "1.2.3"}), parts["cell"].conditions)
    found = tables(parts | {"handlers": Part(tmp_path / "handlers.json")})
    assert found["cost of handlers"][1][1:] == [2, 9, 5, 7, 2.5]
    assert found["handlers under load"][1][1] == "timeout"
    assert "Ray 1.2.3" in str(found["conditions"])
