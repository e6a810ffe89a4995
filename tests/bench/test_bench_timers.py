"""The benchmark of stored calls runs, compares within rounds, and notices work that was not done."""

import json
from types import SimpleNamespace

import pytest
from bench.timers import cost_table, main

from bench import _timers_systems


def test_a_ratio_is_taken_within_each_round():
    """The ratio of the medians would be 3 for the timer."""
    own = {"add": [100, 1234, 9000], "timer": [120, 3702, 10800], "send": [200, 2468, 18000]}
    found = {"cpu_us": {"synod": own, "Restate": dict.fromkeys(own, own["send"])}, "failed_writes": {}}
    assert cost_table(found).splitlines()[2:4] == [
        "| Plain write | 1,200 | 1.0 | 0.50 |",
        "| Write with a timer | 3,700 | 1.2 | 0.60 |",
    ]


@pytest.mark.parametrize("stored", [4, 6])
def test_a_missing_or_extra_call_fails_the_run(monkeypatch, stored):
    monkeypatch.setattr(_timers_systems, "STALLED_S", 0)
    with pytest.raises(RuntimeError, match="1 missing or extra calls"):
        _timers_systems.check_pending(SimpleNamespace(name="counters", pending=lambda: stored), 5)


@pytest.mark.thorough
@pytest.mark.parametrize("part", ["cost", "backlog", "watch"])
def test_each_part_runs_and_passes_its_audit(tmp_path, part):
    path = tmp_path / "report.json"
    main(["--smoke", "--parts", part, "--data", str(tmp_path), "--json", str(path)])
    found = json.loads(path.read_text())[part]
    if part == "cost":
        assert set(found["cpu_us"]["synod"]) == {"add", "timer", "send"}
    else:
        assert found[0]["median_ms"] > 0
