"""Ballots are ordered, configurations have one encoding, and errors say whether an operation was applied."""

import contextlib
import copy
import importlib
import inspect
import itertools
import pickle
import pkgutil
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

import synod.base
from _cases import in_one_test
from synod import balance, sim
from synod.base import (
    BALLOT_ZERO,
    REPLICA_ID_MAX,
    Ballot,
    ConfigError,
    Configuration,
    ConnectionLoss,
    InvariantViolation,
    LockLost,
    Member,
    NoNode,
    NotApplied,
    OutcomeUnknown,
    SessionExpired,
    SynodError,
    UserError,
    error_for_code,
    invariant,
)
from synod.formats.services import Instance

CELL = "0123456789abcdef" * 2

ballots = st.builds(Ballot, st.integers(1, 50), st.integers(1, 7))


@given(ballots, ballots)
def test_ballots_are_ordered_by_round_then_by_replica(a: Ballot, b: Ballot) -> None:
    """Lamport 2001 s2.2: proposal numbers are totally ordered, and two proposers never use the same one."""
    slow = a.round > b.round or (a.round == b.round and a.replica > b.replica)
    assert (a > b) == slow
    assert a > BALLOT_ZERO


def members(ids: list[int]) -> tuple[Member, ...]:
    return tuple(Member(i, f"127.0.0.1:{7000 + i}") for i in ids)


configurations = st.lists(st.integers(1, REPLICA_ID_MAX), min_size=1, max_size=7, unique=True).map(
    lambda ids: Configuration(CELL, members(sorted(ids)))
)


@given(configurations)
def test_a_configuration_reads_back_as_it_was(configuration: Configuration) -> None:
    """Replicas compare the encoded bytes, so these must contain every field."""
    again = Configuration.decode(configuration.encode())
    assert again == configuration
    assert again.digest() == configuration.digest()


@given(configurations, configurations)
def test_equal_configurations_and_only_those_have_equal_digests(a: Configuration, b: Configuration) -> None:
    """A peer with other members is refused by this digest."""
    assert (a.digest() == b.digest()) == (a == b)


def test_every_part_of_a_configuration_counts() -> None:
    """Another cell, address, incarnation or role gives another configuration."""
    plain = Member(1, "127.0.0.1:7001")
    other = (plain, Member(2, "127.0.0.1:7002"))
    variants = [
        Configuration(CELL, other),
        Configuration(CELL[::-1], other),
        Configuration(CELL, (plain, Member(2, "127.0.0.1:7003"))),
        Configuration(CELL, (plain, Member(2, "127.0.0.1:7002", incarnation=2))),
        Configuration(CELL, (plain, Member(2, "127.0.0.1:7002", role="learner"))),
    ]
    for a, b in itertools.combinations(variants, 2):
        assert a.digest() != b.digest()


def test_the_encoding_of_a_configuration_stays_as_it_is() -> None:
    """The digest is stored on disks: if the bytes changed, existing cells could not start."""
    configuration = Configuration(CELL, members([1, 2]))
    assert configuration.encode() == (
        b'{"cell_id":"0123456789abcdef0123456789abcdef",'
        b'"generation":0,"members":[[1,"127.0.0.1:7001",1,"voter",0],[2,"127.0.0.1:7002",1,"voter",0]],"retired":[]}'
    )


@pytest.mark.parametrize(
    ("cell_id", "ids"),
    [
        (CELL, []),
        (CELL, [2, 1]),
        (CELL, [1, 1]),
        (CELL, [0]),
        (CELL, [REPLICA_ID_MAX + 1]),
        (CELL[1:], [1]),
        (CELL.upper(), [1]),
        ("x" * 32, [1]),
    ],
)
def test_a_configuration_that_cannot_be_is_refused(cell_id: str, ids: list[int]) -> None:
    """Examples: no members, a wrong order, a duplicate, an id out of range, an invalid cell id."""
    with pytest.raises(ConfigError):
        Configuration(cell_id, members(ids))


def test_a_cell_of_learners_alone_is_refused() -> None:
    """At least one member must count in quorums."""
    with pytest.raises(ConfigError, match="voting"):
        Configuration(CELL, (Member(1, "127.0.0.1:7001", role="learner"),))


def test_only_voters_count() -> None:
    """A learner is a member that does not count in quorums yet."""
    learner = Member(2, "127.0.0.1:7002", role="learner")
    configuration = Configuration(CELL, (*members([1]), learner))
    assert configuration.voters == (1,)
    assert configuration.member(2) == learner
    assert configuration.member(3) is None


@given(st.binary(max_size=200))
def test_bytes_that_are_no_configuration_are_refused(data: bytes) -> None:
    """The bytes come from a disk, so damage must give ConfigError and never another exception."""
    with contextlib.suppress(ConfigError):
        Configuration.decode(data)


@given(configurations, st.data())
def test_a_damaged_configuration_never_reads_as_the_same(configuration: Configuration, data: st.DataObject) -> None:
    """A changed byte gives an error or a configuration with another digest."""
    raw = bytearray(configuration.encode())
    at = data.draw(st.integers(0, len(raw) - 1))
    raw[at] ^= data.draw(st.integers(1, 255))
    try:
        damaged = Configuration.decode(bytes(raw))
    except ConfigError:
        return
    assert damaged.digest() != configuration.digest()


def leaves(root: type[BaseException]) -> list[type[BaseException]]:
    below = [leaf for child in root.__subclasses__() for leaf in leaves(child)]
    return below or [root]


def test_every_error_is_definite_or_indefinite_but_never_both() -> None:
    """Each error of an operation says whether the operation was applied."""
    for leaf in leaves(SynodError):
        assert not (issubclass(leaf, NotApplied) and issubclass(leaf, OutcomeUnknown))
    assert issubclass(UserError, NotApplied)
    assert issubclass(LockLost, OutcomeUnknown)
    assert not issubclass(InvariantViolation, SynodError)


def public_errors() -> list[type[BaseException]]:
    """List the public exceptions of the package."""
    found: dict[type[BaseException], None] = {}
    for room in pkgutil.iter_modules(synod.__path__):
        if room.ispkg:
            module = importlib.import_module(f"synod.{room.name}")
            offered = [getattr(module, name) for name in getattr(module, "__all__", ())]
            found |= dict.fromkeys(one for one in offered if isinstance(one, type) and issubclass(one, BaseException))
    return sorted(found, key=lambda kind: kind.__name__)


def an_error(kind: type[BaseException]) -> BaseException:
    """Make an error of this kind, with a value for each argument."""
    if kind is sim.Found:
        return sim.Found(sim.Outcome(1, "it broke", "0", {}, 0, 0.0, 0, 0))
    known = {
        "status": 404,
        "value": {"why": b"value"},
        "outcome": balance.Outcome.TIMEOUT,
        "instance": Instance("a"),
        "holder": None,
        "reason": "it took too long",
        "text": "no such item",
    }
    return kind(
        "what happened", *(known[name] for name in inspect.signature(kind.__init__).parameters if name in known)
    )


@in_one_test("again", [lambda error: pickle.loads(pickle.dumps(error)), copy.copy, copy.deepcopy])
@in_one_test("kind", public_errors())
def test_every_error_can_be_sent_to_another_process(
    kind: type[BaseException], again: Callable[[BaseException], BaseException]
) -> None:
    """Otherwise a process pool breaks or hangs when a job raises the error."""
    error = an_error(kind)
    error.add_note("a note")
    received = again(error)
    assert type(received) is kind
    assert (str(received), received.args, vars(received)) == (str(error), error.args, vars(error))


def test_an_error_number_finds_its_class() -> None:
    """The numbers are ZooKeeper's, and each class has its own."""
    assert isinstance(error_for_code(-101, "/a"), NoNode)
    assert str(error_for_code(-101, "/a")) == "/a"
    assert isinstance(error_for_code(-112), SessionExpired)
    assert isinstance(error_for_code(-4), ConnectionLoss)
    assert str(error_for_code(-101)) == "The znode does not exist, or its parent is missing when you create it."


def test_an_unknown_error_number_is_indefinite() -> None:
    """The caller must not conclude that the operation was not applied."""
    assert isinstance(error_for_code(-4711), OutcomeUnknown)


def test_every_public_error_is_in_the_documented_tree() -> None:
    """Readers rely on the tree in the docstring of `_errors`."""
    drawn = synod.base._errors.__doc__ or ""
    for branch in (SynodError, NotApplied, OutcomeUnknown, UserError, InvariantViolation, LockLost, ConnectionLoss):
        assert branch.__name__ in drawn


def test_an_invariant_speaks_only_when_it_does_not_hold() -> None:
    """A replica in a wrong state must stop."""
    invariant(True, "never said")
    with pytest.raises(InvariantViolation, match="two leaders"):
        invariant(False, "two leaders in one ballot")
