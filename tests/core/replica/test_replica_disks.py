"""How replicas notice each other's wiped or rolled-back disks: docs/internals/decisions/peers-look-at-a-disk.md."""

from __future__ import annotations

import struct

import pytest
from replica_driven import CELL, FIRST, Driven, batch, entries, hello
from synod.core.replica._founding import MET_ALL

from synod.base import SECOND, Ballot, Change, Entry, RemoteProtocolError
from synod.core.paxos import Accepted, Heartbeat, Prepare, Probe, Slots
from synod.core.replica import CallAgain, Hello, Overtaken, RolledBackDisk, decode_message, encode_message
from synod.core.replica._messages import Met
from synod.core.replica._peer_history import PeerHistory
from synod.core.replica._peers import LATE_HELLOS_MAX
from synod.core.tree import encode_create_session, encode_group
from synod.sim import Plan, World

HIGH = Ballot(9, 2)
LEARNER = CELL.added(4, "127.0.0.1:4")


def refuses(driven: Driven, less: Hello) -> bool:
    """Whether the replica takes the disk behind this hello for a rolled-back one."""
    try:
        driven.meet(less)
    except RolledBackDisk:
        return True
    return False


# -- one incarnation has one disk ------------------------------------------------------------------------


def test_another_disk_is_refused_whatever_it_shows() -> None:
    """Leaders promise and accept without telling their peers, so an emptied leader may show as much as before."""
    seen = PeerHistory()
    assert seen.refusal(hello(2, disk=5)) is None
    for remembers in (seen, PeerHistory(seen.encode())):
        with pytest.raises(RolledBackDisk, match="another disk"):
            remembers.refusal(hello(2, HIGH, 90, disk=6))
        assert remembers.refusal(hello(2, disk=5)) is None


def test_a_disk_that_is_formatted_again_before_the_cell_begins_is_welcome() -> None:
    """It has no votes to lose, and to refuse it would keep a new cell from beginning."""
    driven = Driven()
    driven.meet(hello(2, Ballot(0, 0), disk=5))
    driven.disk_hangs = True
    for hangs in (True, False):  # after a restart it would refuse a disk that it has accepted and not written down
        with pytest.raises(CallAgain):
            driven.meet(hello(2, Ballot(0, 0), disk=6))
        driven.disk_hangs = hangs
        driven.drain()
    driven.meet(hello(2, Ballot(0, 0), disk=6))
    driven.lead()
    assert refuses(driven, hello(2, HIGH, disk=7)), "now it has begun"


def test_the_disk_of_a_peer_is_written_down_when_it_is_met() -> None:
    """The replica that met it may be restarted before the next write, and be the only one that knows that disk."""
    driven = Driven(*entries(1))
    driven.meet(hello(2, disk=5))
    driven.start()
    assert refuses(driven, hello(2, HIGH, 90, disk=6))


def test_the_number_of_a_refused_disk_is_not_remembered() -> None:
    """The log showed a ballot of the peer, and not its disk. After an emptied disk, the true one was refused as well."""
    driven = Driven(*entries(1))
    assert refuses(driven, hello(2, Ballot(0, 0), disk=6))
    assert not refuses(driven, hello(2, last_slot=1, disk=5))
    assert refuses(driven, hello(2, HIGH, 90, disk=6))


@pytest.mark.parametrize("restarts", [False, True])
def test_a_voter_that_has_met_only_an_emptied_disk_accepts_the_true_one(restarts: bool) -> None:
    """A follower of the first release knew nothing of the other follower, which started on an empty disk by mistake.

    The true disk was refused when it came back, and its replica stopped permanently.
    """
    driven = Driven(*entries(1))
    driven.meet(hello(3, Ballot(0, 0), disk=6))
    if restarts:
        driven.start()
    assert refuses(driven, hello(3, Ballot(0, 0), disk=7)), "the first empty disk may have voted since"
    assert not refuses(driven, hello(3, last_slot=1, disk=5))
    driven.start()
    assert refuses(driven, hello(3, HIGH, 90, disk=6))


def test_a_founder_refuses_another_disk_that_shows_a_promise() -> None:
    """It has met the true disk, also if that has shown no promise here."""
    driven = Driven(*entries(1))
    driven.meet(hello(2, disk=4), hello(3, Ballot(0, 0), disk=5, founding=MET_ALL))
    for peer in (2, 3):
        driven.take(peer, Heartbeat(Ballot(1, peer), 0, 1, quorum_connected=True, read_only=False))
    assert driven.replica.is_founder
    assert refuses(driven, hello(3, HIGH, 90, disk=6))


def test_an_emptied_disk_that_runs_the_first_release_makes_no_founder() -> None:
    """An upgraded follower took it for one that all had accepted, and admitted it later. An acknowledged write was lost."""
    driven = Driven(*entries(1))
    driven.meet(hello(2, disk=4, founding=MET_ALL), hello(3, Ballot(0, 0), disk=6))
    for peer in (2, 3):
        driven.take(peer, Probe(0))
    assert not driven.replica.is_founder
    assert not refuses(driven, hello(3, last_slot=1, disk=5, founding=0))
    driven.take(3, Met(MET_ALL))
    assert driven.replica.is_founder, "it has met the true disk"


# -- what a disk has shown -------------------------------------------------------------------------------


def test_a_hello_is_remembered_as_a_vote_is() -> None:
    """The connection may break right behind the hello: then no message shows more of this disk."""
    seen = PeerHistory()
    assert seen.refusal(hello(2, HIGH, 40)) is None
    for less in (hello(2, HIGH, 39), hello(2, Ballot(8, 2), 40)):
        with pytest.raises(RolledBackDisk, match="forgotten"):
            seen.refusal(less)


def test_a_candidate_shows_its_ballot() -> None:
    """It has promised that ballot to itself, and a later leader may never ask for its promise."""
    driven = Driven(*entries(1))
    driven.meet(hello(2))
    driven.take(2, Prepare(HIGH, 1))
    driven.replica.peer_closed(2, driven.now)
    assert refuses(driven, hello(2, Ballot(8, 3)))


def test_what_a_peer_has_shown_is_written_down_within_a_heartbeat() -> None:
    """The votes for the last write before a pause arrive after that write, and no other write follows."""
    driven = Driven(*entries(1))
    driven.meet(hello(2))
    driven.take(2, Accepted(HIGH, 40, 0, 0))
    driven.wait(driven.options.paxos.heartbeat)
    driven.start()
    assert refuses(driven, hello(2, HIGH, 39))


def test_an_older_copy_of_the_leaders_disk_is_noticed() -> None:
    """A leader answers no peer, but it reports how much its disk holds."""
    world = World(9, Plan.calm(replicas=3, clients=2))
    world.begin()
    world.run(world.now + SECOND)
    leader = next(m for m in world.machines.values() if m.replica and m.replica.paxos.role == "leader")
    image = leader.fs.copy()
    world.run(world.now + 3 * SECOND)
    assert leader.replica is not None
    assert leader.replica.paxos.role == "leader"
    leader.put_back(image)
    leader.start()
    world.run(world.now + 3 * SECOND)
    assert f"synod member replace {leader.id}" in str(leader.gone)


def test_a_replica_shows_a_new_peer_what_its_disk_held_at_the_start() -> None:
    """Slots that it has learned since would hide those that a rolled-back disk has lost."""
    driven = Driven(*entries(1, 2), mark=2)
    driven.meet(hello(2, last_slot=5))
    driven.take(2, Heartbeat(Ballot(1, 2), 5, 1, quorum_connected=True, read_only=False))
    driven.take(2, Slots(3, 5, False, entries(3, 4, 5)))
    assert decode_message(driven.replica.hello(3)).last_slot == 2
    assert decode_message(driven.replica.hello(2)).last_slot == 5, "it has shown replica 2 more than that"


def test_hellos_show_the_same_until_the_peer_has_accepted_one() -> None:
    """Two connections are made at once, and the later hello may come first: the earlier one must not show less.

    Otherwise a sound replica would be stopped permanently, as if its disk had been rolled back.
    """
    driven = Driven(*entries(1, 2), mark=2)
    driven.meet(hello(2, last_slot=5))
    driven.meet(hello(3))
    early = driven.replica.hello(3)
    driven.take(2, Heartbeat(Ballot(1, 2), 5, 1, quorum_connected=True, read_only=False))
    driven.take(2, Slots(3, 5, False, entries(3, 4, 5)))
    assert decode_message(driven.replica.hello(3)).last_slot == decode_message(early).last_slot == 2
    driven.replica.disk_accepted(3, 0, driven.now)
    assert decode_message(driven.replica.hello(3)).last_slot == 5


def test_a_hello_that_another_connection_has_overtaken_is_no_sign_of_a_forgetful_disk() -> None:
    """The same process has shown more on another connection.

    If it were refused, a sound replica would stop permanently.
    """
    driven = Driven(*entries(1))
    driven.meet(hello(2))
    driven.take(2, Accepted(HIGH, 40, 0, 0))
    for _ in range(2):
        with pytest.raises(Overtaken):  # it calls again
            driven.replica.check_hello(encode_message(hello(2)))
    with pytest.raises(RolledBackDisk):
        driven.replica.check_hello(encode_message(hello(2)))
    with pytest.raises(RolledBackDisk):
        driven.replica.check_hello(encode_message(hello(2, boot=2)))


def test_an_older_copy_is_refused_at_once_though_the_connection_of_its_last_process_is_open() -> None:
    """The copy was made before the last start, so it counts as many starts. The machine went down without closing."""
    older, judge = Driven(*entries(1), id_=2), Driven(*entries(1))
    shown = older.replica.hello(1)
    judge.meet(judge.replica.check_hello(shown))
    judge.take(2, Accepted(HIGH, 40, 0, 0))
    with pytest.raises(RolledBackDisk):
        judge.replica.check_hello(shown)


def test_a_learner_may_have_been_promoted_with_another_disk_than_it_had() -> None:
    """A replica that was away would refuse it permanently. The change that it will learn names the disk."""
    driven = Driven(
        Entry(1, FIRST, batch()), Entry(2, FIRST, Change(LEARNER, CELL.digest(), bytes(16)).encode()), mark=2
    )
    driven.meet(hello(4, disk=44, changes=1))
    with pytest.raises(RolledBackDisk):
        driven.replica.check_hello(encode_message(hello(4, disk=45, changes=1)))
    driven.meet(hello(4, disk=45, changes=2))
    with pytest.raises(RolledBackDisk):
        driven.replica.check_hello(encode_message(hello(4, disk=44, changes=1)))


def test_a_joining_replica_accepts_the_true_disk_of_a_replaced_voter() -> None:
    """It still took the earlier incarnation for the voter, and had met an emptied disk. The true one stopped permanently."""
    driven = Driven(*entries(1), id_=4)
    emptied = hello(2, Ballot(0, 0), incarnation=2, disk=6)
    driven.meet(emptied)
    assert not refuses(driven, hello(2, HIGH, 90, incarnation=2, disk=5, changes=2))
    assert refuses(driven, emptied)


def test_the_disk_that_was_promoted_takes_the_place_of_one_that_was_formatted_again() -> None:
    """A replica that was away in between knows the earlier disk, and learns of the promotion first."""
    promoted = LEARNER.promoted(4, 45)
    driven = Driven(
        Entry(1, FIRST, Change(LEARNER, CELL.digest(), bytes(16)).encode()),
        Entry(2, FIRST, Change(promoted, LEARNER.digest(), bytes(16)).encode()),
        mark=1,
    )
    driven.meet(hello(4, HIGH, 90, disk=44, changes=1), hello(2))
    driven.take(2, Heartbeat(FIRST, 2, 1, quorum_connected=True, read_only=False))
    assert driven.replica.configuration.voters == (1, 2, 3, 4)
    driven.meet(hello(4, disk=45, changes=2))
    with pytest.raises(RemoteProtocolError):
        driven.replica.check_hello(encode_message(hello(4, HIGH, 90, disk=44, changes=1)))


def test_a_founder_that_has_run_the_first_release_is_none() -> None:
    """That release drops the records of the disks, so that any new disk would be accepted."""
    seen = PeerHistory()
    for peer in (2, 3):
        seen.refusal(hello(peer, disk=peer))
    seen.founds()
    assert PeerHistory(seen.encode()).is_founder
    size = struct.calcsize(">BIQBQ")
    records = [seen.encode()[at : at + size] for at in range(0, len(seen.encode()), size)]
    kept = b"".join(sorted({record[0]: record for record in records}.values()))
    assert not PeerHistory(kept).is_founder


def test_a_replica_that_has_never_been_restarted_shows_a_new_peer_a_promise() -> None:
    """At its start it held nothing. A peer that knows requests of it would always take that for an emptied disk."""
    driven = Driven()
    driven.lead()
    shown = decode_message(driven.replica.hello(4))
    assert shown.promised > Ballot(0, 0)


def test_a_hello_for_another_member_is_no_sign_of_an_older_disk() -> None:
    """The address of a new member led to the leader. Its followers called there, were refused as older disks, and stopped."""
    caller, reached = Driven(*entries(1, 2), id_=2), Driven(*entries(1, 2))
    reached.meet(reached.replica.check_hello(caller.replica.hello(1)))
    reached.take(2, Accepted(FIRST, 5, 2, 0))
    for _ in range(LATE_HELLOS_MAX + 1):
        with pytest.raises(RemoteProtocolError, match="to replica 4 but reached replica 1") as refusal:
            reached.replica.check_hello(caller.replica.hello(4))
        assert not isinstance(refusal.value, RolledBackDisk)


@pytest.mark.parametrize("main", [True, False])
def test_a_hello_for_another_member_opens_no_connection(main: bool) -> None:
    """It would take the place of the connection that stands, with each call."""
    with pytest.raises(RemoteProtocolError, match="to replica 3 but reached"):
        Driven().replica.check_hello(Driven(id_=2).replica.hello(3), main)


def test_a_hello_of_a_version_that_names_no_receiver_is_accepted() -> None:
    """It ends before that byte."""
    older = Driven(id_=2).replica.hello(1)[:-1]
    assert Driven().replica.check_hello(older).to == 0


# -- an earlier life in the log --------------------------------------------------------------------------


def test_a_replica_does_not_take_the_requests_of_its_earlier_life_for_its_own() -> None:
    """An emptied disk counts its starts from 1 again: a new client would get the session of an old one."""
    driven = Driven(id_=4)
    of_another_client = encode_group(4, driven.replica.boot, 1, [encode_create_session(1, 30_000, bytes(16))])
    driven.meet(hello(2, last_slot=1))
    driven.connect(1)
    driven.take(2, Heartbeat(Ballot(1, 2), 1, 1, quorum_connected=True, read_only=False))
    driven.take(2, Slots(1, 1, False, (Entry(1, Ballot(1, 2), batch(of_another_client)),)))
    assert driven.replica.tree.sessions
    assert "back with `synod member replace 4`" in str(driven.replica.stopped)
    assert not driven.output


REFUSAL = (
    "replica 1 has forgotten what it had promised or accepted (it shows ballot 0.0 and slot 0, and had shown {} and {}): "
    "its disk was wiped or rolled back, and it must not vote until it is re-admitted"
)
"""As version 0.1.0 words it."""


@pytest.mark.parametrize(
    ("reason", "counts"),
    [
        (REFUSAL.format("1.2", 1), False),
        (REFUSAL.format("1.1", 0), False),
        (REFUSAL.format("1.2", 2), True),
        (REFUSAL.format("1.3", 1), True),
        (REFUSAL.format("10.1", 0), True),
        ("replica 1 has another disk than it had", True),
    ],
)
def test_a_refusal_counts_unless_the_peer_would_accept_the_next_hello(reason: str, *, counts: bool) -> None:
    """The peer may have judged a hello that came late, and a sound replica would stop permanently."""
    driven = Driven(*entries(1))
    assert (driven.replica.disk.promised, driven.replica.disk.slot) == (Ballot(1, 2), 1)
    assert driven.replica.disk_rolled_back(3, reason, driven.now) == counts
    assert bool(driven.replica.stopped) == counts
