"""After a start, a voter briefly lets its peers check its disk: docs/internals/decisions/membership.md."""

from dataclasses import replace

from replica_driven import CELL, FIRST, Driven, entries, hello

from synod.base import SECOND, Ballot, Entry
from synod.core.paxos import (
    Accept,
    Accepted,
    Heartbeat,
    HeartbeatAck,
    Prepare,
    Probe,
    ProbeAnswer,
    Promise,
    TakeOver,
)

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
        driven.replica.disk_accepted(peer, driven.now)
    driven.meet(hello(2))
    assert votes(driven)


def test_time_in_which_the_process_stood_still_does_not_count() -> None:
    """On a slow machine the wait would end before any peer could refuse the disk."""
    driven = Driven(*entries(1, 2), mark=2)
    driven.now += 60 * SECOND
    driven.replica.tick(driven.now, 0)
    assert driven.replica.paxos.only_learns
    driven.wait(driven.options.paxos.election_timeout)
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


def test_an_observer_stands_still_before_a_change_of_the_members_that_it_cannot_read() -> None:
    """It goes on serving clients that only read, as at a command that it does not know."""

    class Observed(Driven):
        cell = replace(CELL, members=(replace(CELL.members[0], role="observer"), *CELL.members[1:]))

    replica = Observed(*entries(1), Entry(2, FIRST, b"\xfe\x63 of a later version"), mark=2).replica
    assert (replica.stopped, replica.tree.slot) == (None, 1)
    assert "upgrade this replica" in str(replica.outdated)
