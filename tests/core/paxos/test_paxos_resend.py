"""A slot that a peer did not accept is sent to it again, even if the peer has accepted later ones."""

from paxos_cell import Cell

from synod.base import SECOND
from synod.core.paxos import Accept, PaxosOptions


def test_an_acceptance_says_nothing_of_the_slots_before_it() -> None:
    """A peer that abstained refuses silently: the slot that it refused is sent again though it took the next.

    If the leader treated an acceptance as cumulative, it would never resend the earlier slot, and the cell would stop.
    """
    cell = Cell(options=PaxosOptions(in_flight_slots_max=2))
    leader = cell.elect(1)
    cell.up[2].abstain(True, cell.now)
    cell.up[3].abstain(True, cell.now)
    leader.propose(b"first", cell.now)
    cell.settle()
    cell.up[2].abstain(False, cell.now)
    cell.up[3].abstain(False, cell.now)
    assert leader.can_propose
    leader.propose(b"second", cell.now)
    cell.settle()
    assert cell.values(1) == [], "the first slot is still open"
    cell.advance(SECOND)
    assert cell.values(1) == cell.values(2) == cell.values(3) == [b"first", b"second"]


def test_a_slot_is_sent_again_to_a_peer_that_has_learned_it_from_another_one() -> None:
    """Only acceptances choose a slot for a leader. Behind a change of the members it proposes nothing that is sent later."""
    cell = Cell(3, learners=1)
    change = cell.change(1, cell.elect(1).configuration.promoted(4, 0))
    cell.settle(drop=lambda a, b, message: a == 1 and not isinstance(message, Accept))
    assert (cell.values(1), cell.values(2), cell.values(3)) == ([change], [], [])
    cell.only((1, 3), (2, 3))
    cell.lose = lambda a, b, message: isinstance(message, Accept)
    leader = cell.elect(2)
    assert leader.role == "leader"
    cell.up[3].note_chosen(cell.up[1].chosen_mark)
    cell.up[3].fetch_from(1)
    cell.settle()
    assert (cell.values(2), cell.values(3)) == ([], [change])
    cell.crash(1)
    cell.connect(2, 4)
    cell.connect(3, 4)
    cell.lose = lambda a, b, message: False
    cell.until(cell.leads(2, 3, 4), SECOND)
    assert cell.values(2) == [change]
