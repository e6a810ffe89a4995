"""Machines that start in any order, crash between any two steps and lose disks: see `machine_simulated` for the oracles."""

from collections import Counter

import pytest

from machine.machine_growth import grow
from machine.machine_simulated import run


def check(seeds: range) -> None:
    counts: Counter[str] = Counter()
    for seed in seeds:
        try:
            counts += run(seed)
        except AssertionError as violation:
            raise AssertionError(f"seed {seed}: {violation}") from violation
    assert counts["healed"] > len(seeds) // 2, counts
    assert all(counts[what] for what in ("writes", "add", "replace", "set aside", "refused", "lost its majority")), (
        counts
    )


@pytest.mark.slow
def test_machines_form_one_cell_and_keep_its_writes() -> None:
    """A few seeds reach every step, and both a repair and a lost majority."""
    check(range(20))


@pytest.mark.thorough
@pytest.mark.parametrize("first", range(0, 1_000, 100))
def test_a_thousand_starts(first: int) -> None:
    """The same oracles hold for 1,000 starts in random order."""
    check(range(first, first + 100))


@pytest.mark.slow
def test_growth_with_old_lists_and_wipes_leaves_one_cell() -> None:
    """Each growth meets each kind of deploy: see `machine_growth` for the oracles."""
    assert set(sum(map(grow, range(15)), Counter())) == {"healed", "lost its majority", "met a second cell"}


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(15, 150))
def test_many_growths(seed: int) -> None:
    """The same oracles hold with other timings."""
    grow(seed)
