"""The benchmark of a growing service runs each of its parts."""

import sys

import pytest
from bench._growth import Sizes
from bench._service_growth import PARTS, service_growth


@pytest.mark.thorough
def test_each_part_runs_and_passes_its_checks():
    found = service_growth(sys.executable, Sizes(keys=(1_000,), memory_s=1.0, expiry_s=5.0), PARTS)
    assert [figures["part"] for figures in found] == ["fill", *PARTS]
    assert all(figures["peak_mib"]["command" if figures["part"] == "sql" else "replica"] > 0 for figures in found)
