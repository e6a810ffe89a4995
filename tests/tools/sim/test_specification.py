"""Spin checks spec/disks.pml: the three rules give one cell and one value for each slot, and each rule is needed."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

pytestmark = pytest.mark.requires("spin")

MODEL = Path(__file__).parents[3] / "spec" / "disks.pml"

TWO_CELLS = "(cell==0)"
TWO_VALUES = "((chosen[slot[me]]==0)"
SPARE_NEEDED = "(((chosen[(slot[me]-1)]&63)==(chosen[0]&63))"
"""How Spin's report of each assertion begins."""


def check(switches: str, directory: Path, *, is_large: bool = False) -> str | None:
    """Search all states of the model with these switches. Returns the assertion that fails, or None."""
    shutil.copy(MODEL, directory)
    subprocess.run(["spin", *(f"-D{one}" for one in switches.split()), "-a", MODEL.name], cwd=directory, check=True)
    # Optimizing takes the compiler longer than a small search.
    options = ["-O2" if is_large else "-O0", "-w", "-DSAFETY", "-DNOREDUCE", "-DNOFAIR", "-DMEMLIM=2000"]
    subprocess.run(["gcc", *options, "-o", "pan", "pan.c"], cwd=directory, check=True)
    # -E: a run may end with any disk idle.
    search = ["./pan", "-E", "-m20000", "-w24" if is_large else "-w20"]
    report = subprocess.run(search, cwd=directory, capture_output=True, text=True, check=False).stdout
    if failed := re.search(r"assertion violated (.*)", report):
        return failed[1]
    assert "errors: 0" in report, report
    assert not re.search("too small|not completed|MEMLIM", report), f"the search is incomplete: {report}"
    return None


@pytest.mark.parametrize(
    "switches",
    [
        "BALLOTS=2 SLOTS=2",
        "BALLOTS=3 SLOTS=3 ONE_WRITE QUIET_LEARNERS",
        "BALLOTS=2 SLOTS=2 ONE_WRITE QUIET_LEARNERS SPARES=2",
    ],
)
def test_the_rules_give_one_cell_and_one_value_for_each_slot(switches: str, tmp_path: Path) -> None:
    """No order of steps violates an assertion, even with a majority of the disks lost."""
    assert check(switches, tmp_path) is None


@pytest.mark.thorough
@pytest.mark.parametrize(
    "switches",
    ["BALLOTS=3 SLOTS=3 ONE_WRITE", "BALLOTS=3 SLOTS=2 QUIET_LEARNERS", "BALLOTS=4 SLOTS=3 ONE_WRITE QUIET_LEARNERS"],
)
def test_the_rules_hold_in_larger_checks(switches: str, tmp_path: Path) -> None:
    """The same properties hold with more ballots and slots."""
    assert check(switches, tmp_path, is_large=True) is None


@pytest.mark.parametrize(
    ("switch", "assertion"),
    [("COUNT_BY_SEAT", TWO_VALUES), ("ORIGIN_CHANGES", TWO_CELLS), ("MAJORITY_CREATES", TWO_CELLS)],
)
def test_each_rule_is_needed(switch: str, assertion: str, tmp_path: Path) -> None:
    """Without any one of the three rules, Spin finds a run that violates a property."""
    assert str(check(f"BALLOTS=2 SLOTS=1 {switch}", tmp_path)).startswith(assertion)


@pytest.mark.parametrize(
    ("switches", "assertion"),
    [("BALLOTS=2 SLOTS=1 OLDER_COPY", TWO_VALUES), ("BALLOTS=1 SLOTS=1 SPARES=3", TWO_CELLS)],
)
def test_the_faults_that_no_guarantee_covers_violate_a_property(switches: str, assertion: str, tmp_path: Path) -> None:
    """The manual's two exceptions are real: an older copy of a disk, and new disks in all first seats."""
    assert str(check(switches, tmp_path)).startswith(assertion)


def test_the_check_reaches_a_slot_that_needs_a_replaced_disk(tmp_path: Path) -> None:
    """A model that never completed a replacement would satisfy its properties and show nothing."""
    switches = "BALLOTS=3 SLOTS=3 ONE_WRITE QUIET_LEARNERS SPARE_NEVER_NEEDED"
    assert str(check(switches, tmp_path)).startswith(SPARE_NEEDED)
