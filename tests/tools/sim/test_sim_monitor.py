"""Each check of the specification's monitor rejects the step that it exists for."""

from collections.abc import Callable

import pytest

from synod.base import Ballot, Change, Configuration, Entry, Member
from synod.sim import Violation
from synod.tools.sim._monitor import Monitor

A, B, C, SPARE = 0xA, 0xB, 0xC, 0xD
"""The disks of the replicas 1, 2 and 3, and a disk that the log does not name."""

FIRST = Configuration("5e" * 16, tuple(Member(id_, f"host{id_}:1") for id_ in (1, 2, 3)))
LOW, HIGH, HIGHEST = Ballot(1, 1), Ballot(2, 2), Ballot(3, 3)


def violated(text: str) -> None:
    raise Violation(text)


def naming(*disks: int) -> bytes:
    return Change(FIRST.named(dict(enumerate(disks, 1))), FIRST.digest(), bytes(16), names=True).encode()


def accept(monitor: Monitor, disks: tuple[int, ...], entry: Entry) -> None:
    for disk in disks:
        monitor.durable(disk, entry.ballot, [entry])


def promise(monitor: Monitor, disks: tuple[int, ...], ballot: Ballot) -> None:
    for disk in disks:
        monitor.durable(disk, ballot, [])


def create(monitor: Monitor, joined: tuple[int, ...] = (B, C)) -> None:
    for disk in joined:
        monitor.shows_origin(disk, A)
    accept(monitor, (A,), Entry(1, Ballot(0, 1), naming(A, B, C)))


def another_origin(monitor: Monitor) -> None:
    create(monitor)
    monitor.shows_origin(B, SPARE)


def a_creation_by_a_majority(monitor: Monitor) -> None:
    create(monitor, joined=(B,))


def a_second_creation(monitor: Monitor) -> None:
    create(monitor)
    accept(monitor, (SPARE,), Entry(1, Ballot(0, 1), naming(SPARE, B, C)))


def a_quorum_with_an_unnamed_disk(monitor: Monitor) -> None:
    create(monitor)
    accept(monitor, (A, SPARE), Entry(2, LOW, b"x"))
    monitor.treats_as_chosen(1, 2, b"x")


def a_quorum_of_two_ballots(monitor: Monitor) -> None:
    create(monitor)
    accept(monitor, (A,), Entry(2, LOW, b"x"))
    accept(monitor, (B,), Entry(2, HIGH, b"x"))
    monitor.treats_as_chosen(2, 2, b"x")


def a_second_value(monitor: Monitor) -> None:
    create(monitor)
    accept(monitor, (A, B), Entry(2, LOW, b"x"))
    accept(monitor, (B, C), Entry(2, HIGH, b"y"))


def two_values_behind_an_open_slot(monitor: Monitor) -> None:
    create(monitor)
    accept(monitor, (A, B), Entry(3, LOW, b"x"))
    accept(monitor, (B, C), Entry(3, HIGH, b"y"))
    accept(monitor, (B, C), Entry(2, HIGH, b""))


def a_proposal_without_promises(monitor: Monitor) -> None:
    create(monitor)
    promise(monitor, (A, SPARE), LOW)
    monitor.writes(1, 1, Entry(2, LOW, b"x"))


def a_proposal_of_the_lower_vote(monitor: Monitor) -> None:
    create(monitor)
    accept(monitor, (A,), Entry(2, LOW, b"x"))
    accept(monitor, (B,), Entry(2, HIGH, b"y"))
    promise(monitor, (A, B), HIGHEST)
    monitor.writes(3, 1, Entry(2, HIGHEST, b"x"))


@pytest.mark.parametrize(
    ("steps", "sentence"),
    [
        (another_origin, "now has the origin"),
        (a_creation_by_a_majority, "no disk of replica 3 has taken its origin"),
        (a_second_creation, "second cell"),
        (a_quorum_with_an_unnamed_disk, "no quorum of named disks has chosen"),
        (a_quorum_of_two_ballots, "no quorum of named disks has chosen"),
        (a_second_value, "two values are chosen in slot 2"),
        (two_values_behind_an_open_slot, "two values are chosen in slot 3"),
        (a_proposal_without_promises, "no quorum of named disks lets replica 1 propose"),
        (a_proposal_of_the_lower_vote, "no quorum of named disks lets replica 3 propose"),
    ],
    ids=lambda value: value.__name__ if callable(value) else "",
)
def test_a_step_that_the_specification_forbids_is_a_violation(steps: Callable[[Monitor], None], sentence: str) -> None:
    """A check that cannot fail would make every simulated run look correct."""
    with pytest.raises(Violation, match=sentence):
        steps(Monitor(FIRST, violated))
