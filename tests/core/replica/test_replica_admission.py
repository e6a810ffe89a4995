"""A replica votes once its peers have looked at its disk: docs/internals/decisions/peers-look-at-a-disk.md."""

from __future__ import annotations

from dataclasses import replace

import pytest
from replica_driven import CELL, FIRST, Driven, entries, hello
from synod.core.replica._founding import FOUNDER, MET_ALL

from synod.base import BALLOT_ZERO, SECOND, Ballot, Change, Entry, RemoteProtocolError
from synod.core.paxos import (
    Accept,
    Accepted,
    Heartbeat,
    HeartbeatAck,
    Prepare,
    Probe,
    ProbeAnswer,
    Promise,
    Slots,
    TakeOver,
)
from synod.core.replica import CallAgain, Met, ReplicaOptions, decode_message, encode_message
from synod.core.replica._voting import LATER_MEMBERS_TIMEOUTS

NEW = Ballot(5, 2)


def votes(driven: Driven, ballot: Ballot = NEW) -> bool:
    """Whether it promises this ballot to replica 2."""
    return any(isinstance(message, Promise) for _, message in driven.take(2, Prepare(ballot, 1)))


def test_a_restarted_replica_votes_once_all_voters_have_looked_at_its_disk() -> None:
    """Its disk may be rolled back, and a peer that has seen more must have time to refuse it."""
    driven = Driven(*entries(1, 2), mark=2)
    driven.meet(hello(2), hello(3))
    assert driven.replica.awaited == (2, 3)
    assert not votes(driven)
    accepted = driven.take(2, Accept(NEW, 3, 2, 1, b""))
    assert not any(isinstance(message, Accepted) for _, message in accepted)
    driven.take(3, ProbeAnswer(0, False, NEW, 2))
    assert driven.replica.awaited == ()
    assert votes(driven)


def test_a_disk_that_no_peer_has_looked_at_is_no_evidence_for_reads() -> None:
    """It may have lost the promise of a higher ballot, whose leader has chosen more."""
    driven = Driven(*entries(1, 2), mark=2)
    driven.meet(hello(2), hello(3))
    heartbeat = Heartbeat(NEW, 2, 7, quorum_connected=True, read_only=False)
    answers = dict(driven.take(2, heartbeat))
    assert isinstance(answers[2], HeartbeatAck)
    assert answers[2].seq == 0
    driven.take(3, ProbeAnswer(0, False, NEW, 2))
    assert dict(driven.take(2, heartbeat))[2] == HeartbeatAck(NEW, 7, 2, accepts=True)


def test_a_look_without_a_lasting_connection_counts() -> None:
    """Peers with higher ids call this replica, and their next call may come late."""
    driven = Driven(*entries(1, 2), mark=2)
    for peer in (2, 3):
        assert driven.replica.paxos.only_learns
        driven.replica.disk_accepted(peer, 0, driven.now)
    driven.meet(hello(2))
    assert votes(driven)


def test_what_a_look_tells_of_the_members_counts() -> None:
    """The replica with the lowest id has no other source before it votes."""
    driven = Driven(*entries(1, 2), mark=2)
    for peer in (2, 3):
        driven.replica.disk_accepted(peer, 1, driven.now)
    assert driven.replica.paxos.only_learns


def test_time_in_which_the_process_stood_still_does_not_count() -> None:
    """On a slow machine the wait would end before any peer could refuse the disk."""
    driven = Driven(*entries(1, 2), mark=2)
    driven.now += 60 * SECOND
    driven.replica.tick(driven.now, 0)
    assert driven.replica.paxos.only_learns
    driven.wait(driven.options.paxos.election_timeout)
    assert not driven.replica.paxos.only_learns


def test_a_late_first_voter_votes_once_it_hears_that_the_cell_has_begun() -> None:
    """A founder knows every disk that has ever voted. Only later members could still call."""
    driven = Driven(options=ReplicaOptions(first_wait=60 * SECOND))
    driven.meet(hello(2, Ballot(0, 0)), hello(3, Ballot(0, 0)))
    for peer in (2, 3):
        driven.take(peer, ProbeAnswer(0, False, Ballot(0, 0), 0))
    driven.wait(SECOND)
    assert not driven.replica.admitted
    driven.take(2, Heartbeat(Ballot(1, 2), 0, 1, quorum_connected=True, read_only=False))
    assert not driven.replica.admitted, "who leads may never have met this disk's predecessor"
    driven.take(2, Met(MET_ALL | FOUNDER))
    assert driven.replica.admitted
    driven.meet(hello(4, changes=1))
    assert votes(driven)


def founder() -> Driven:
    """A replica that has met all first voters, and has not voted."""
    driven = Driven()
    driven.meet(*(hello(peer, BALLOT_ZERO, disk=peer, founding=MET_ALL) for peer in (2, 3)))
    for peer in (2, 3):
        driven.take(peer, Met(MET_ALL))
    assert driven.replica.is_founder
    return driven


@pytest.mark.parametrize("restarted", [False, True])
def test_a_founder_says_so_once_it_has_voted(restarted: bool) -> None:
    """Until then it accepts another disk of a peer, which would vote on the word of a founder."""
    driven = founder()
    if restarted:
        driven.start()
        driven.meet(hello(2, BALLOT_ZERO, disk=2, founding=MET_ALL))
        driven.take(2, Met(MET_ALL))
        driven.wait(SECOND)
    assert decode_message(driven.replica.hello(3)).founding == MET_ALL
    assert votes(driven)
    assert decode_message(driven.replica.hello(3)).founding == MET_ALL | FOUNDER


def test_a_founder_whose_first_promise_found_no_room_refuses_another_disk() -> None:
    """Paxos takes that promise back. But it is written later, and then the replica says that it is a founder."""
    driven = founder()
    driven.disk_hangs = True
    while not (probes := [message for _, message in driven.wait(SECOND // 10) if isinstance(message, Probe)]):
        assert driven.now < 10 * SECOND
    driven.take(2, ProbeAnswer(probes[-1].round, True, BALLOT_ZERO, 0))
    assert driven.replica.paxos.ballot > BALLOT_ZERO
    driven.replica.abstain(True, driven.now)
    assert driven.replica.paxos.ballot == BALLOT_ZERO
    with pytest.raises(RemoteProtocolError, match="another disk"):
        driven.meet(hello(3, BALLOT_ZERO, disk=33, founding=0))


def test_a_founder_that_meets_another_disk_votes_once_all_have_met_that_disk() -> None:
    """Else the cell would begin without a founder, and the new disk would need every other replica."""
    driven = founder()
    new = hello(3, BALLOT_ZERO, disk=33, founding=0)
    with pytest.raises(CallAgain):
        driven.meet(new)
    driven.drain()
    driven.meet(new)
    driven.wait(SECOND)
    assert not votes(driven)
    driven.take(3, Met(MET_ALL))
    assert driven.replica.is_founder
    assert votes(driven)


@pytest.mark.parametrize("successor", [{"incarnation": 2, "disk": 2, "changes": 2}, {"disk": 22}])
def test_the_word_of_a_founder_does_not_pass_to_its_successor(successor: dict[str, int]) -> None:
    """The founder may have refused this disk, and the successor does not know the disk that has voted."""
    driven = Driven()
    of_founder = encode_message(hello(2, disk=2, founding=MET_ALL | FOUNDER))
    if "incarnation" in successor:
        driven.replica.check_hello(of_founder)
    driven.meet(hello(2, founding=0, **successor))
    if "incarnation" not in successor:
        driven.replica.check_hello(of_founder, main=False)  # it comes late
    driven.take(2, ProbeAnswer(0, False, BALLOT_ZERO, 0))
    driven.wait(5 * SECOND)
    assert not driven.replica.admitted


def test_a_late_hello_does_not_take_the_word_of_a_founder_back() -> None:
    """The hello of the bulk connection may be older than the last message of the main one, which is not repeated."""
    driven = Driven()
    driven.meet(hello(2, disk=2, founding=MET_ALL | FOUNDER))
    driven.replica.check_hello(encode_message(hello(2, disk=2, founding=0)), main=False)
    driven.take(2, ProbeAnswer(0, False, BALLOT_ZERO, 0))
    driven.wait(SECOND)
    assert driven.replica.admitted


def test_a_first_voter_that_missed_the_beginning_votes_though_the_members_have_changed() -> None:
    """A founder knows its disk, and that it holds nothing."""
    driven = Driven(options=ReplicaOptions(first_wait=60 * SECOND))
    driven.meet(hello(4, changes=1))
    driven.wait(SECOND)
    assert not driven.replica.admitted
    driven.meet(hello(2, changes=1, founding=MET_ALL | FOUNDER))
    driven.take(2, ProbeAnswer(0, False, FIRST, 0))
    driven.wait(SECOND)
    assert driven.replica.admitted


def test_an_empty_disk_learns_of_later_members_before_it_votes() -> None:
    """It may be a copy from before its first vote, and only later members have seen more of it."""
    driven = Driven()
    driven.meet(*(hello(peer, changes=1, founding=MET_ALL | FOUNDER) for peer in (2, 3)))
    for peer in (2, 3):
        driven.take(peer, ProbeAnswer(0, False, FIRST, 0))
    assert driven.replica.admitted
    driven.wait(SECOND)
    assert not votes(driven)
    driven.wait(LATER_MEMBERS_TIMEOUTS * driven.options.paxos.election_timeout)
    assert votes(driven)


def test_a_change_counts_when_a_second_connection_replaces_the_first() -> None:
    """Both replicas have called at once. The host closes the first connection after it has checked the second hello."""
    driven = Driven(*entries(1, 2), mark=2)
    driven.meet(hello(2), hello(3, changes=1))
    for peer in (2, 3):
        driven.take(peer, ProbeAnswer(0, False, NEW, 2))
    second = driven.replica.check_hello(encode_message(hello(3, changes=1)))
    driven.replica.peer_closed(3, driven.now)
    driven.replica.peer_connected(second, driven.now)
    driven.wait(SECOND)
    assert not votes(driven)


def test_a_replica_that_misses_a_change_of_the_members_learns_it_before_it_votes() -> None:
    """Its disk may be from before that change, and the new voters must look at it, too."""
    driven = Driven(*entries(1, 2), mark=2)
    driven.meet(hello(2, changes=1), hello(3))
    for peer in (2, 3):
        driven.take(peer, ProbeAnswer(0, False, NEW, 2))
    assert not votes(driven)
    driven.wait(driven.options.paxos.election_timeout)
    assert not votes(driven)
    driven.wait(LATER_MEMBERS_TIMEOUTS * driven.options.paxos.election_timeout)
    assert votes(driven), "nobody has taught it, and the cell must go on"


@pytest.mark.parametrize("disconnects", [False, True])
def test_a_change_that_was_never_chosen_delays_a_vote_for_a_bounded_time(disconnects: bool) -> None:
    """Neither the loss of that peer nor its next hello ends the wait sooner, and a hello without news does not prolong it."""
    driven = Driven(*entries(1, 2), mark=2)
    timeout = driven.options.paxos.election_timeout
    driven.meet(hello(2), hello(3, changes=1))
    for peer in (2, 3):
        driven.take(peer, ProbeAnswer(0, False, NEW, 2))
    driven.wait(timeout)
    driven.replica.peer_closed(3, driven.now)
    if not disconnects:
        driven.meet(hello(3, changes=1), hello(2))
    driven.wait((LATER_MEMBERS_TIMEOUTS - 1) * timeout - SECOND // 10)
    assert driven.replica.paxos.only_learns
    driven.wait(SECOND // 4)
    assert not driven.replica.paxos.only_learns


def test_a_candidate_gives_no_other_value_to_a_slot_that_is_chosen() -> None:
    """One of the two replicas has lost the value, and the third one, which has it, is away."""
    for told in (0, 5):
        driven = Driven(*entries(1, 2), mark=2)
        driven.meet(hello(2, last_slot=2), hello(3, last_slot=2, chosen=told))
        for peer in (2, 3):
            driven.take(peer, ProbeAnswer(0, False, FIRST, 2))
        driven.replica.peer_closed(3, driven.now)
        driven.take(2, TakeOver(FIRST))
        assert (driven.replica.paxos.role == "leader") is not bool(told)


def test_a_candidate_does_not_wait_for_a_replica_that_cannot_lead() -> None:
    """The replica that knows most has a disk that hangs. The two others have every chosen slot between them."""
    for able in (False, True):
        driven = Driven(*entries(1, 2), mark=2)
        driven.meet(hello(2), hello(3))
        for peer in (2, 3):
            driven.take(peer, ProbeAnswer(0, False, NEW, 2))
        sent: list[tuple[int, object]] = []
        while not (probes := [message for peer, message in sent if peer == 3 and isinstance(message, Probe)]):
            sent = driven.wait(driven.options.paxos.heartbeat)
        driven.take(3, ProbeAnswer(probes[0].round, able, NEW, 1_000))
        sent = driven.take(2, ProbeAnswer(probes[0].round, True, NEW, 2))
        assert any(isinstance(message, Prepare) for _, message in sent) is not able


def test_a_restarted_replica_does_not_wait_for_a_voter_that_is_down() -> None:
    """One dead machine must not stop the cell at the next restart."""
    driven = Driven(*entries(1, 2), mark=2)
    driven.meet(hello(2))
    driven.wait(driven.options.paxos.election_timeout - 1)
    assert not votes(driven)
    driven.wait(1)
    assert votes(driven)


def test_an_empty_disk_is_admitted_once() -> None:
    """Restarted before its first vote, it would otherwise wait for all others again, even for a dead one."""
    driven = Driven()
    driven.meet(hello(2), hello(3))
    for peer in (2, 3):
        assert not driven.replica.admitted
        driven.take(peer, ProbeAnswer(0, False, Ballot(0, 0), 0))
    assert driven.replica.admitted
    driven.start()
    assert driven.replica.admitted


def test_a_replica_that_learns_that_it_is_a_voter_lets_its_disk_be_looked_at() -> None:
    """Its disk may be from before its promotion, so that it did not wait for its peers at the start."""
    promoted = CELL.added(4, "127.0.0.1:4").promoted(4, 44)
    steps = (CELL.added(4, "127.0.0.1:4"), promoted)
    log = [
        Entry(slot, Ballot(1, 2), Change(after, before.digest(), bytes(16)).encode())
        for slot, (before, after) in enumerate(zip((CELL, *steps), steps, strict=False), 1)
    ]
    driven = Driven(log[0], id_=4, disk=44, mark=1)
    driven.wait(10 * driven.options.paxos.election_timeout)
    driven.meet(hello(2, last_slot=9, changes=2))
    driven.take(2, Heartbeat(Ballot(1, 2), 2, 1, quorum_connected=True, read_only=False))
    driven.take(2, Slots(2, 2, False, (log[1],)))
    assert driven.replica.paxos.votes
    assert driven.replica.awaited == (1, 3)
    assert not votes(driven)
    driven.wait(driven.options.paxos.election_timeout)
    assert votes(driven)


def test_an_observer_stands_still_before_a_change_of_the_members_that_it_cannot_read() -> None:
    """It goes on serving clients that only read, as at a command that it does not know."""

    class Observed(Driven):
        cell = replace(CELL, members=(replace(CELL.members[0], role="observer"), *CELL.members[1:]))

    replica = Observed(*entries(1), Entry(2, FIRST, b"\xfe\x63 of a later version"), mark=2).replica
    assert (replica.stopped, replica.tree.slot) == (None, 1)
    assert "upgrade this replica" in str(replica.outdated)


def test_a_replica_that_learns_that_it_is_the_only_voter_waits_for_later_members() -> None:
    """Its disk may be an older one, and the removed peer that tells it knows nothing of the members since."""

    class OfTwo(Driven):
        cell = replace(CELL, members=CELL.members[:2])

    removal = Entry(2, FIRST, Change(OfTwo.cell.removed(2), OfTwo.cell.digest(), bytes(16)).encode())
    driven = OfTwo(*entries(1), removal, mark=1, options=ReplicaOptions(first_wait=2 * SECOND))
    driven.meet(replace(hello(2, last_slot=2, changes=1), configuration=OfTwo.cell.digest()))
    driven.take(2, ProbeAnswer(0, False, FIRST, 2))
    driven.take(2, Slots(2, 2, False, (removal,)))
    assert driven.replica.paxos.voters == (1,)
    driven.wait(SECOND)
    assert driven.replica.paxos.only_learns
    driven.wait(2 * SECOND)
    assert driven.replica.paxos.serving
