"""The benchmark of single calls runs on synod without its peers."""

import pytest
from bench._timers_systems import patient_cell
from bench.figures._single_calls import CALLS, SingleCallers

pytestmark = pytest.mark.slow


def test_each_call_is_measured_in_process(tmp_path):
    with SingleCallers(tmp_path, "distributed_system") as callers:
        for call in CALLS.values():
            assert callers.repeat(callers, call, seconds=0)["rate"] > 0


def test_each_measured_write_and_lock_reaches_the_cell(tmp_path):
    """A skipped write or a cached lock would not be comparable with the calls of the peers."""
    with (
        patient_cell(tmp_path, replicas=1) as (cell, environment),
        SingleCallers(
            tmp_path / "synod", "distributed_system", stores=[cell.hosts], environment=environment
        ) as callers,
    ):
        assert callers.repeat(cell, "write", seconds=0.1)["transactions"] >= 1
        for call in ("lock", "lock_new", "locked_write", "locked_write_new"):
            assert callers.repeat(cell, call, seconds=0.1)["transactions"] >= 2
