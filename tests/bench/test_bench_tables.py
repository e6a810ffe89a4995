"""The benchmark of tables runs, and its ratios say that higher is better."""

from __future__ import annotations

import pytest
from bench.figures._pages import render
from bench.figures._results import Part, load, store
from bench.figures._rounds import Result

from bench import tables


def test_the_command_and_the_pages_show_the_same_ratios(tmp_path):
    """Tables have a quarter of the rate of SQL here, and need twice its CPU time."""
    same = {"slowest_ms": 70, "failures": 0, "runs": 1.5, "others_rate": 0, "others_slowest_ms": 0}
    own, sql = same | {"rate": 250, "cpu_us": 800}, same | {"rate": 1_000, "cpu_us": 400}
    systems = {tables.SQL: [sql], tables.IN_CELL: [own], tables.IN_POSTGRES: [own]}
    result = Result({f"{row}: {name}": turns for row in tables.ALL_ROWS for name, turns in systems.items()})
    assert "| Read | Tables in the cell | 250 | 0.25 | 800 | 0.50 | 70 | 0 | 1.50 |" in tables.markdown(result)
    parts = load()
    store(tmp_path / "tables.json", result, {name: parts["cell"].conditions[name] for name in ("machine", "is_smoke")})
    pages = render(parts | {"tables": Part(tmp_path / "tables.json")})
    for page in ("docs/reference/performance.md", "docs/zh/reference/performance.md"):
        assert pages[page].count("| 250 | 0.25 | 0.50 | 70 | 1.5 |") == 2 * len(tables.ROWS)


@pytest.mark.thorough
@pytest.mark.requires("postgres")
@pytest.mark.timeout(400)
def test_every_row_runs_without_a_failure_and_passes_the_audit(capsys):
    tables.main(["--smoke"])
    assert capsys.readouterr().out.count("\n| ") == 1 + len(tables.ALL_ROWS) * len(tables.SYSTEMS)
