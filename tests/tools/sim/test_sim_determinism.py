"""The same seed gives the same trace hash in every process, whatever Python's hash seed is."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from _peers import COMPILED_PYTHON
from synod.tools.sim import run_seed


def trace(seed: int, hash_seed: str, python: str = sys.executable) -> str:
    done = subprocess.run(
        [python, "-m", "synod", "sim", "--seed", str(seed)],
        capture_output=True,
        text=True,
        timeout=100,
        env={**os.environ, "PYTHONHASHSEED": hash_seed},
        check=True,
    )
    last = done.stdout.splitlines()[-1]
    assert last.startswith("trace ")
    return last


def test_the_same_seed_gives_the_same_trace_in_every_process() -> None:
    """A failing seed can be replayed anywhere. This process has a random hash seed."""
    assert trace(69, "1") == f"trace {run_seed(69).trace}"


@pytest.mark.thorough
def test_many_seeds_give_the_same_traces_in_every_process() -> None:
    """One seed does not meet everything that could have an order of its own."""
    for seed in (31, 1018, 50_003, 50_010):
        assert trace(seed, "1") == trace(seed, "2")


def test_another_seed_gives_another_trace() -> None:
    """The hash covers what happened, and does not stand still."""
    assert run_seed(64).trace != run_seed(69).trace


@pytest.mark.requires("compiled")
def test_the_compiled_core_does_exactly_the_same() -> None:
    """Compiled and pure replicas are one system: the same seed gives the same trace with either core."""
    for seed in (39, 69):
        assert trace(seed, "1", python=str(COMPILED_PYTHON)) == f"trace {run_seed(seed).trace}"


@pytest.mark.requires("compiled")
def test_compiled_and_pure_replicas_make_one_cell() -> None:
    """In worlds with replicas of both kinds nothing is violated, and each trace is that of a cell of pure ones."""
    here = Path(__file__).resolve()
    seeds = [str(seed) for seed in (60, 63, 64, 67)]
    done = subprocess.run(
        [str(COMPILED_PYTHON), str(here.with_name("mixed_world.py")), str(here.parents[3] / "src"), *seeds],
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout.splitlines() == [f"{seed} {run_seed(int(seed)).trace}" for seed in seeds]
