"""The benchmark of outages runs, and its audit and its table tell the truth."""

import subprocess
import sys

import pytest
from bench._outage_load import Write, audit
from bench.outage import HERE, TAKEOVER, Turn, row_of


@pytest.mark.parametrize(("status", "payer", "payee"), [(200, [0], []), (200, [0, 0], [0]), (502, [], [0, 0])])
def test_the_audit_finds_lost_and_repeated_writes(status, payer, payee):
    transfer = Write([1, 2], has_idempotency_key=False, status=status)
    audit([transfer], {1: [0], 2: [0]})
    with pytest.raises(AssertionError, match="has applied"):
        audit([transfer], {1: payer, 2: payee})


def test_a_row_separates_writes_from_transfers_and_counts_failures():
    writes = [
        Write([1], True, 10.0, 11.5, 200),
        Write([1], False, 10.0, 10.5, 502),
        Write([2, 3], False, 9.0, 12.0, 200),
    ]
    row = row_of("Fault", [Turn(writes, takeovers=1, lag_s=0.02)])
    assert row == "| Fault | 1.50 (1.50) | 3.00 (3.00) | 0 of 1 | 1 of 2 [502] | 1 | 0.02 |"


def test_the_log_still_has_the_words_that_count_takeovers():
    assert TAKEOVER in (HERE / "src/synod/framework/shards/_table_writer.py").read_text()


@pytest.mark.thorough
@pytest.mark.requires("namespaces")
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("arguments", "rows"),
    [
        ("power --turns 1 --seconds 1", 2),
        ("power --tables --turns 1 --seconds 1", 2),
        ("busy --busy 1 --seconds 1", 1),
        ("cost --turns 2 --against .", 2),
    ],
)
def test_the_benchmark_runs(arguments, rows, tmp_path):
    command = [sys.executable, "-m", "bench.outage", *arguments.split(), "--data", tmp_path]
    result = subprocess.run(command, cwd=HERE, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    assert result.stdout.count("\n| ") == rows
