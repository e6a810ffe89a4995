"""The members of a cell change one at a time. New ones do not vote at once, and removed ones never return unchanged."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from _cases import in_one_test
from synod.base import Change, ConfigError, Configuration, Member, is_change

FIRST = Configuration("0123456789abcdef" * 2, tuple(Member(i, f"127.0.0.1:{7000 + i}") for i in (1, 2, 3)))
GROWN = FIRST.added(4, "127.0.0.1:7004")
DISK = 77


def value(before: Configuration, after: Configuration) -> bytes:
    return Change(after, before.digest(), b"i" * 16).encode()


def move(before: Configuration, after: Configuration) -> bytes:
    return Change(after, before.digest(), b"i" * 16, moves=True).encode()


def test_a_replica_comes_as_a_learner_and_votes_once_it_is_promoted() -> None:
    """A member that has not caught up must not count in quorums."""
    assert GROWN.voters == (1, 2, 3)
    assert GROWN.generation == 1
    promoted = GROWN.promoted(4, DISK)
    assert promoted.voters == (1, 2, 3, 4)
    assert promoted.votes(4, 1, DISK)
    assert not promoted.votes(4, 1, DISK + 1), "another disk has not promised what this one has"
    assert not GROWN.votes(4, 1, DISK)


def test_an_observer_stays_one() -> None:
    """An observer never votes, not even after it was replaced."""
    observed = FIRST.added(4, "127.0.0.1:7004", "observer")
    with pytest.raises(ConfigError, match="an observer, which never votes"):
        observed.promoted(4, DISK)
    assert observed.replaced(4, "127.0.0.1:7004").member(4) == Member(4, "127.0.0.1:7004", 2, "observer")


def test_a_replaced_member_has_another_incarnation_and_does_not_vote() -> None:
    """The old disk does not belong to the cell any more."""
    after = FIRST.replaced(2, "127.0.0.1:7102")
    assert after.member(2) == Member(2, "127.0.0.1:7102", 2, "learner")
    assert after.voters == (1, 3)
    assert after.has_left(2, 1)
    assert after.holds(2, 2)


def test_a_removed_member_returns_with_a_higher_incarnation() -> None:
    """The id alone does not identify a replica."""
    after = GROWN.removed(4)
    assert after.has_left(4, 1)
    assert not after.holds(4, 1)
    again = after.added(4, "127.0.0.1:7004")
    assert again.holds(4, 2)
    assert again.has_left(4, 1)
    assert again.removed(4).has_left(4, 2)


@in_one_test(
    ("wish", "sentence"),
    [
        (lambda: FIRST.added(2, "127.0.0.1:7009"), "replica 2 is already a member"),
        (lambda: FIRST.added(9, "127.0.0.1:7002"), "two replicas cannot share an address"),
        (lambda: FIRST.added(9, "127.0.0.1:7009", "voter"), "cannot vote before it has caught up"),
        (lambda: FIRST.added(256, "127.0.0.1:7009"), "between 1 and 255"),
        (lambda: FIRST.promoted(2, 0), "already a voter"),
        (lambda: FIRST.promoted(9, 0), "no replica 9 in this cell; its members are 1, 2, 3"),
        (lambda: FIRST.removed(9), "no replica 9 in this cell"),
        (lambda: FIRST.replaced(9, "127.0.0.1:7009"), "no replica 9 in this cell"),
        (lambda: FIRST.replaced(2, "127.0.0.1:7003"), "two replicas cannot share an address"),
        (lambda: FIRST.moved(9, "127.0.0.1:7009"), "no replica 9 in this cell"),
        (lambda: FIRST.moved(2, "127.0.0.1:7003"), "two replicas cannot share an address"),
        (lambda: FIRST.moved(2, "127.0.0.1:7002"), "replica 2 is already at 127.0.0.1:7002"),
        (lambda: FIRST.removed(1).removed(2).removed(3), "the only voter"),
        (lambda: FIRST.removed(1).removed(2).replaced(3, "127.0.0.1:7003"), "the only voter"),
    ],
)
def test_an_impossible_change_is_explained(wish, sentence: str) -> None:
    """The error says why in one sentence. Configurations are immutable, so nothing is changed."""
    with pytest.raises(ConfigError, match=sentence):
        wish()


def test_a_cell_has_seven_voters_at_most() -> None:
    """More voters would make every write slower, and the cell hardly safer."""
    grown = FIRST
    for id_ in range(4, 8):
        grown = grown.added(id_, f"127.0.0.1:{7000 + id_}").promoted(id_, DISK)
    with pytest.raises(ConfigError, match="already has 7 voters"):
        grown.added(8, "127.0.0.1:7008").promoted(8, DISK)


def test_a_change_differs_from_every_batch() -> None:
    """The first byte differs, so Paxos can tell them apart without parsing a batch."""
    assert is_change(value(FIRST, GROWN))
    assert not is_change(b"")
    assert not is_change(b"\x01\x00")
    assert Change.decode(value(FIRST, GROWN)) == Change(GROWN, FIRST.digest(), b"i" * 16)


def test_a_change_that_fits_is_made() -> None:
    """The result is the same on every replica."""
    assert FIRST.after(value(FIRST, GROWN)) == GROWN
    assert GROWN.after(value(GROWN, GROWN.removed(1))) == GROWN.removed(1)
    assert GROWN.after(value(GROWN, GROWN.replaced(1, "127.0.0.1:7001"))).generation == 2


@in_one_test(
    "after",
    [
        FIRST,
        FIRST.removed(1).removed(2),
        GROWN.promoted(4, DISK),
        replace(GROWN, generation=2),
        replace(GROWN, cell_id="f" * 32),
        replace(GROWN, retired=((9, 1),)),
        Configuration(FIRST.cell_id, (*FIRST.members, Member(4, "127.0.0.1:7004")), 1),
        Configuration(FIRST.cell_id, (*FIRST.members, Member(4, "127.0.0.1:7004", 2, "learner")), 1),
        Configuration(FIRST.cell_id, FIRST.members[1:], 1),
        Configuration(FIRST.cell_id, (Member(1, "127.0.0.1:7001", 2), *FIRST.members[1:]), 1),
    ],
)
def test_a_change_of_more_than_one_step_has_no_effect(after: Configuration) -> None:
    """Examples: two members at once, an unknown voter, a removed member missing in `retired`."""
    assert FIRST.after(value(FIRST, after)) is FIRST


def test_a_moved_member_keeps_its_identity() -> None:
    """The id and the disk identify a member, not its address, so every quorum stays the same."""
    promoted = GROWN.promoted(4, DISK)
    after = promoted.moved(4, "db4.example.com:7101")
    assert after.member(4) == replace(promoted.member(4), address="db4.example.com:7101")
    assert after.voters == promoted.voters
    assert after.votes(4, 1, DISK)
    assert promoted.after(move(promoted, after)) == after


@pytest.mark.parametrize(
    "after",
    [
        GROWN.promoted(4, DISK),
        GROWN.removed(4),
        GROWN.added(5, "127.0.0.1:7005"),
        GROWN.replaced(4, "127.0.0.1:7104"),
        replace(GROWN.moved(4, "127.0.0.1:7104"), members=GROWN.promoted(4, DISK).moved(4, "127.0.0.1:7104").members),
        replace(GROWN.moved(4, "127.0.0.1:7104").moved(3, "127.0.0.1:7103"), generation=2),
    ],
)
def test_a_move_changes_nothing_but_an_address(after: Configuration) -> None:
    """A move cannot add, remove or promote a member."""
    assert GROWN.after(move(GROWN, after)) is GROWN


def test_the_first_release_stops_at_a_move() -> None:
    """The first release would see no change if only the address differs, and continue with another configuration."""
    after = FIRST.moved(2, "127.0.0.1:7102")
    assert move(FIRST, after)[1] == 2
    assert FIRST.after(value(FIRST, after)) is FIRST


def test_a_change_for_another_configuration_has_no_effect() -> None:
    """If two operators ask at once, the second change follows a configuration that was never in force."""
    one, two = FIRST.removed(1), FIRST.removed(2)
    assert FIRST.after(value(FIRST, one)) == one
    assert one.after(value(FIRST, two)) is one
    # This is one step from here, too, but the change was made for another configuration.
    other = FIRST.added(5, "127.0.0.1:7005")
    assert GROWN.after(value(other, other.added(4, "127.0.0.1:7004"))) is GROWN


def test_no_configuration_comes_twice() -> None:
    """A change that is undone gives another configuration, so an old change never fits again."""
    back = GROWN.removed(4)
    assert back.digest() != FIRST.digest()
    assert back.after(value(FIRST, GROWN)) is back


def test_a_change_of_a_newer_version_stops_the_replica() -> None:
    """A newer version wrote the change. If the replica skipped it, it would have other members than its peers."""
    with pytest.raises(ConfigError, match="that this version supports"):
        FIRST.after(b"\xfe\x04" + bytes(40))


@given(st.binary(max_size=200))
def test_any_bytes_are_a_change_or_are_refused(data: bytes) -> None:
    """Random bytes raise only ConfigError."""
    try:
        Change.decode(data)
    except ConfigError:
        return
    raise AssertionError("random bytes are no change")


def naming(before: Configuration, after: Configuration) -> bytes:
    return Change(after, before.digest(), bytes(16), names=True).encode()


def test_a_naming_gives_disks_to_members_and_keeps_the_generation() -> None:
    """It has its own version, at which older versions stop. They would otherwise ignore it."""
    named = FIRST.named({1: 11, 3: 33})
    assert ([member.disk for member in named.members], named.generation) == ([11, 0, 33], 0)
    assert naming(FIRST, named)[1] == 3
    assert Change.decode(naming(FIRST, named)).names
    assert FIRST.after(naming(FIRST, named)) == named
    assert FIRST.after(value(FIRST, named)) is FIRST


def test_a_naming_changes_nothing_else_and_renames_no_disk() -> None:
    """Another disk in the same seat would vote without the votes of the first one."""
    named = FIRST.named({1: 11})
    with pytest.raises(ConfigError, match="named already"):
        named.named({1: 12})
    for after in (named, FIRST.named({1: 12, 2: 22}), named.named({2: 22}).removed(3), GROWN.named({1: 11, 2: 22})):
        assert named.after(naming(named, after)) is named


def test_a_voter_without_a_named_disk_votes_only_with_a_veteran() -> None:
    assert FIRST.votes(1, 1, DISK, is_veteran=True)
    assert not FIRST.votes(1, 1, DISK, is_veteran=False)
    named = FIRST.named({1: DISK})
    assert named.votes(1, 1, DISK, is_veteran=False)
    assert not named.votes(1, 1, DISK + 1, is_veteran=True)
