"""The benchmark of cached reads and bulk calls runs on synod without its peers."""

import pytest
from bench._timers_systems import patient_cell
from bench.figures._reads import ROWS, Readers


@pytest.mark.slow
def test_each_call_is_measured_for_one_key(tmp_path):
    """A loop of writes takes one transaction for each key, so skipped writes or a wrong divisor would show."""
    with (
        patient_cell(tmp_path, replicas=1) as (cell, environment),
        Readers(tmp_path / "synod", "distributed_system", [cell.hosts], 20, environment) as readers,
    ):
        costs = {row.way: readers.costs(cell, row.way, seconds=0) for row in ROWS.values() if row.system == "synod"}
        assert all(cost["cpu_us"] > 0 for cost in costs.values())
        assert 1 <= readers.costs(cell, "write-each", seconds=0)["transactions"] < 2
        assert 0 < costs["write-many"]["transactions"] < 1
