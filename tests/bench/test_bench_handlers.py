"""The benchmark of handlers measures synod, counts only responses in time, audits increments, and starts no subject outside its namespaces."""

import math
import subprocess
import sys
from pathlib import Path

import pytest
from bench.figures._results import Part, load, store
from bench.figures._rounds import Result
from bench.figures._tables import tables
from bench.handlers._isolation import ROOT, run_isolated
from bench.handlers._job import INCREMENT, work
from bench.handlers._loads import closed_loop, open_loop, own_key
from bench.handlers._scenarios import COSTS
from bench.handlers._subjects import SUBJECTS, Pool

from _cells import clean_environment
from _waiting import PATIENCE_S

DEFAULT_ROWS = [title for title in COSTS if title.startswith("Default concurrency")]


@pytest.mark.slow
@pytest.mark.requires("namespaces")
def test_each_scenario_is_measured_for_synod(tmp_path):
    figures = run_isolated("synod", Pool.SINGLE, Path(sys.executable), tmp_path, scale=0.2)["figures"]
    rows = [title for title in COSTS if title not in DEFAULT_ROWS]
    assert list(figures) == [*rows, "unequal", "overload", "killed"]
    assert all(figures[title]["cpu_ms"] > 0 for title in rows)
    assert figures["killed"]["failed"] < figures["killed"]["calls"]


@pytest.mark.slow
@pytest.mark.requires("namespaces")
def test_the_default_concurrency_is_measured_for_synod(tmp_path):
    figures = run_isolated("synod", Pool.DEFAULT, Path(sys.executable), tmp_path, scale=0.2)["figures"]
    assert list(figures) == DEFAULT_ROWS
    assert all(figures[title]["cpu_ms"] > 0 for title in DEFAULT_ROWS)


class Counters:
    """A subject that runs the first increment of one key `first_runs` times, and every other call once."""

    def __init__(self, first_runs):
        self.values, self.stored, self._runs = self, {own_key(0): 7}, {own_key(1): first_runs}

    def read(self, key):
        return self.stored[key]

    def write(self, key, value):
        self.stored[key] = value

    def call(self, job, key, timeout_s):
        for _ in range(self._runs.pop(key, 1) if job == INCREMENT else 1):
            work(job, key, self, node="a")
        return "a"


def test_the_audit_accepts_increments_that_ran_once():
    subject = Counters(first_runs=1)
    assert closed_loop(subject, INCREMENT, threads=2, key_of=own_key, seconds=0.5)["rate"] > 0
    assert sum(subject.stored.values()) > 0


@pytest.mark.parametrize("first_runs", [0, 2])
def test_a_lost_or_repeated_increment_fails_the_run(first_runs):
    with pytest.raises(RuntimeError, match="key1 has the value"):
        closed_loop(Counters(first_runs), INCREMENT, threads=2, key_of=own_key, seconds=0.5)


def test_a_failed_first_call_fails_the_run_and_leaves_no_thread_waiting():
    class FailsForOneKey:
        def call(self, job, key, timeout_s):
            if key == own_key(1):
                raise ConnectionError
            return "a"

    with pytest.raises(ConnectionError):
        closed_loop(FailsForOneKey(), "", threads=2, key_of=own_key, seconds=0)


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


@pytest.mark.parametrize("title", [title for title in COSTS if "locked" in title.lower()])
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
    assert found["cost of handlers"][1:] == [[title, 2, 9, 5, 7, 2.5] for title in COSTS]
    assert found["handlers under load"][1][1] == "timeout"
    assert "Ray 1.2.3" in str(found["conditions"])


def test_a_row_without_results_says_so():
    parts, title = load(), DEFAULT_ROWS[0]
    parts["handlers"].cases = {case: found for case, found in parts["handlers"].cases.items() if title not in case}
    assert [title, *["not measured"] * 5] in tables(parts)["cost of handlers"]
