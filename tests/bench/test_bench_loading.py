"""The benchmark of the copy runs, and subtracts what a process needs without the large table."""

import sys

import pytest
from bench.loading.__main__ import main, markdown


def test_the_figures_are_differences_per_record():
    empty = {"instance": {"cpu_s": 1, "bytes": 5e7}, "script": {"cpu_s": 0.5}}
    full = {"instance": {"cpu_s": 4, "bytes": 11e7, "query_s": 0.0005}, "script": {"cpu_s": 0.6}}
    assert markdown({"new": empty}, {"new": full}, 100_000).endswith("\n| new | 30 | 600 | 0.50 | 0.50 | 0.60 |")


@pytest.mark.thorough
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_the_benchmark_runs(capsys):
    main(["--records", "300", "--turns", "1"])
    assert f"\n| {sys.executable} | " in capsys.readouterr().out
