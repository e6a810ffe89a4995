"""When a leader calls its cell read-only: a quorum answers, and for a while no quorum has had room to accept."""

from paxos_cell import Cell

from synod.base import MILLISECOND, SECOND
from synod.core.paxos import Heartbeat, HeartbeatAck, PaxosOptions, Slots


def test_a_cell_is_read_only_while_a_majority_has_no_room() -> None:
    """All replicas learn it from the leader. One more replica with room is a majority."""
    cell = Cell()
    cell.elect(1)
    for i in (2, 3):
        cell.up[i].abstain(True, cell.now)
    cell.advance(cell.options.election_timeout // 2)
    assert not any(paxos.read_only for paxos in cell.up.values())
    cell.advance(cell.options.election_timeout)
    assert all(paxos.read_only for paxos in cell.up.values())
    cell.up[2].abstain(False, cell.now)
    cell.advance(2 * cell.options.heartbeat)
    assert not any(paxos.read_only for paxos in cell.up.values())


def test_a_leader_does_not_report_read_only_after_a_pause() -> None:
    """After a pause the known replies are old. Those that wait in the connections say that there is room."""
    cell = Cell()
    leader = cell.elect(1)
    cell.advance(SECOND)
    cell.now += cell.options.heartbeat
    leader.tick(cell.now)
    cell.drain(1)
    while cell.deliver(where=lambda a, b, message: isinstance(message, Heartbeat)):
        pass
    for i in (2, 3):
        cell.drain(i)
    cell.now += cell.options.election_timeout + MILLISECOND
    cell.forget()
    answers = 0
    while cell.deliver(where=lambda a, b, message: isinstance(message, HeartbeatAck)):
        answers += 1
        assert not leader.read_only
    assert answers == 2
    leader.tick(cell.now)
    cell.drain(1)
    told = cell.messages(Heartbeat, 1)
    assert [message.read_only for message in told if isinstance(message, Heartbeat)] == [False, False]


def test_a_leader_whose_write_waits_for_room_hands_over_with_an_open_slot() -> None:
    """One full disk does not stop the cell, although the open slot needs a follower that catches up from that disk."""
    cell = Cell(options=PaxosOptions(ahead_bytes_max=100))
    leader = cell.elect(1)
    cell.lose = lambda a, b, message: (a, b) == (1, 3)
    cell.propose(1, b"missed")
    # The leader's log is not read in time, and later the reads wait behind the write without room.
    cell.lose = lambda a, b, message: a == 1 and isinstance(message, Slots)
    cell.propose(1, bytes(200))
    cell.held.add(1)
    cell.propose(1, b"open slot")
    leader.abstain(True, cell.now)
    assert not leader.is_idle, "replica 3 accepts no more until it has caught up"
    cell.advance(3 * cell.options.election_timeout)
    assert cell.up[2].serving
    for i in (2, 3):
        assert b"open slot" in cell.values(i)
