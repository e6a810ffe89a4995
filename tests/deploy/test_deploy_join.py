"""Machines that run `synod run --join` keep every acknowledged write through deploys, faults and changes of the list.

The machines are network namespaces. `deploy_join.py` has the scenarios.
"""

from pathlib import Path

import pytest
from bench._join_load import Callers

from deploy.deploy_scenarios import SCRIPT, output_of


@pytest.mark.slow
@pytest.mark.requires("namespaces")
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "scenario", ["everyday", *(pytest.param(name, marks=pytest.mark.thorough) for name in ("changes", "disaster"))]
)
def test_every_acknowledged_write_is_applied_exactly_once(scenario: str, tmp_path: Path) -> None:
    """Callers write to a service with state during each step, and retry with their `Idempotency-Key`."""
    assert "writes were applied exactly once" in output_of(SCRIPT, scenario, tmp_path)


@pytest.mark.thorough
@pytest.mark.requires("namespaces")
def test_the_benchmark_runs(tmp_path: Path) -> None:
    """Here each command starts in an interpreter of its own."""
    assert output_of("-m", "bench.join", "--turns", 1, "--keys", 100, "--data", tmp_path).count("\n| ") >= 6


@pytest.mark.parametrize(
    ("responses", "stored"), [([1, 2, 3], 2), ([1, 2, 3], 4), ([1, 2, 2], 2), ([1, 3], 3), ([1, 1, 3], 3)]
)
async def test_the_audit_finds_lost_and_repeated_writes(responses: list[int], stored: int) -> None:
    """It also finds a lost write that a repeated one makes up for."""

    class Stored:
        async def send(self, method: str, key: str) -> int:
            return stored

    callers = Callers(Stored(), ["key"], 0)
    callers.counts["key"] = responses
    with pytest.raises(AssertionError, match=f"key has the count {stored}"):
        await callers.audit()
