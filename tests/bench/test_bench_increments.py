"""The benchmark of increments runs on synod without its peers, and notices lost increments."""

import pytest
from bench._timers_systems import patient_cell
from bench.figures._increments import OURS, Counters


@pytest.mark.slow
def test_each_way_of_synod_is_measured(tmp_path):
    """A single caller shares no write, so each increment takes at least one transaction."""
    with (
        patient_cell(tmp_path, replicas=1) as (cell, environment),
        Counters(tmp_path / "synod", "distributed_system", stores=[cell.hosts], environment=environment) as counters,
    ):
        for _, way in OURS.values():
            assert counters.turn(cell, way, processes=1, threads=1, seconds=0)["transactions"] >= 1


def test_a_lost_increment_fails_the_turn(tmp_path, monkeypatch):
    responses = iter([10, 5, 14])
    monkeypatch.setattr("bench.figures._increments.request", lambda *_: next(responses))
    counters = Counters(tmp_path, "lossy")
    monkeypatch.setattr(counters, "leader", lambda: 0)
    with pytest.raises(RuntimeError, match="5 calls of lossy changed the counter from 10"):
        counters.turn(counters, "update", processes=1, threads=1, seconds=0)
