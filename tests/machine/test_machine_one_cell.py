"""One secret runs one cell: when a learner may vote, and each row of the table in `machine/_one_cell`."""

from dataclasses import replace

import pytest

from machine.machine_steps import CELL, DISK, HOLDS, OLD_ID, RESTORED, VOTES, A, B, C, F, members, step, waits
from synod.machine._one_cell import short_list_warning
from synod.machine._steps import CLOCK_BEHIND
from synod.machine._view import Step, View

SERVES = replace(VOTES, is_serving=True)
OTHER = CELL._replace(origin="02")


def peers(names: str) -> tuple[str, ...]:
    return tuple(f"{name}:7101" for name in names)


def learner(voters: str, list_of_a: str | None, first: str = "a", **seen) -> Step:
    """Return the step of the learner `c`."""
    key = CELL._replace(first=peers(first))
    cell = members("abcdefg", cell=key, **{name: {"role": "learner"} for name in "bcdefg" if name not in voters})
    report = replace(SERVES, cell=key, creates_with=None if list_of_a is None else peers(list_of_a))
    own = replace(report, votes=False)
    return step(disk=replace(DISK, cell=key), is_running=True, own=own, reports={A: report}, members=cell, **seen)


@pytest.mark.parametrize(("voters", "listed"), [("a", "a"), ("abdef", "abd"), ("a", None)])
def test_a_learner_takes_no_vote_that_makes_a_list_a_minority(voters: str, listed: str | None) -> None:
    """It serves, and names the cure. A first member that reports no list may have kept its first list."""
    chosen = learner(voters, listed)
    assert (chosen.action, chosen.is_ready, chosen.is_final) == ("serve", True, False)
    assert "Restart a with the list a,b,c" in chosen.text


def test_other_learners_vote_immediately() -> None:
    """Growth to five, a replacement and a repair need no deploy, and neither does any growth after the deadline."""
    assert learner("a", "abc").action == "promote"
    assert learner("abde", "abd").action == "promote"
    assert learner("abde", None, first="abd").action == "promote"
    assert learner("ab", "abf").action == "promote"
    assert learner("ab", "a").action == "promote"
    assert learner("a", "").action == "promote"
    assert learner("a", None, is_before_deadline=False).action == "promote"


def test_a_list_that_is_rolled_back_is_a_warning() -> None:
    """The machine cannot refuse it, because shrinking a cell begins in the same way."""
    for listed, is_short in (("c", True), ("bcf", False), ("", False)):
        view = View(listed=(C,), me=C, own=replace(SERVES, creates_with=peers(listed)), members=members())
        assert bool(short_list_warning(view)) == is_short


def test_the_smaller_of_two_cells_halts() -> None:
    """It stays halted when the other cell is out of reach again. Learners without a leader have the data too."""
    alone = {"disk": DISK, "own": replace(SERVES, members=1)}
    assert waits(step(**alone, reports={A: replace(SERVES, cell=OTHER)}), "Nothing was deleted", "halt")
    assert step(**alone, reports={A: replace(HOLDS, cell=OTHER)}).action == "halt"
    assert waits(step(disk=DISK, halted_by="a"), "in favor of the cell at a")


def test_the_larger_cell_never_yields() -> None:
    """It serves beside a smaller cell that does not halt, and starts a replica that has stopped."""
    seen = {"disk": DISK, "members": members(), "reports": {A: replace(SERVES, cell=OTHER, members=1)}}
    assert step(**seen, own=SERVES).is_ready
    assert step(**seen).action == "serve"


def test_a_stale_machine_stops_no_cell() -> None:
    """A cell from before a recovery is no rival, even if it is larger and serves."""
    old, own = replace(SERVES, cell=CELL._replace(id=OLD_ID), members=5), replace(SERVES, cell=RESTORED)
    disk = replace(DISK, cell=RESTORED)
    assert step(disk=disk, own=own, members=members(cell=RESTORED), reports={A: old, B: old}).is_ready
    assert own.preference(disk) > old.preference(disk)
    assert own.preference(None) > old.preference(None)
    lone = replace(HOLDS, cell=OTHER, members=5)
    assert step(disk=DISK, own=SERVES, members=members(), reports={A: lone}).is_ready


def test_a_waiting_machine_names_the_right_cure() -> None:
    """Open ports help neither learners that have lost their voter, nor a wrong clock, nor new addresses."""
    orphan = replace(HOLDS, is_learner=True, learners=2)
    assert waits(step(reports={A: orphan, B: orphan}), "synod backup --from-dir")
    assert waits(step(no_new_cell=CLOCK_BEHIND), "Set the clock")
    assert waits(step(disk=replace(DISK, entry=F)), "docs/operations/recovery.md")
