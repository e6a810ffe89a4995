"""The leader's view of its peers: how far each one lags, and for how long it has not answered."""

from paxos_cell import Cell

from synod.base import SECOND
from synod.core.paxos import PaxosOptions


def test_the_silence_of_a_peer_lasts_as_long_as_it_hangs() -> None:
    """Its connection is open, and it lags behind by no slot, as none is chosen. Only its silence shows that it hangs."""
    heartbeat = PaxosOptions().heartbeat
    cell = Cell()
    leader = cell.elect(1)
    cell.advance(SECOND)
    for peer in (2, 3):
        assert leader.silence(peer) in range(heartbeat + 1)
    cell.silence(3)
    cell.advance(8 * SECOND)
    silent = leader.silence(3)
    assert silent is not None
    assert abs(silent - 8 * SECOND) <= heartbeat
    assert leader.silence(2) in range(heartbeat + 1)
    assert leader.lag(3) == 0
    cell.wake(3)
    cell.advance(heartbeat)
    assert leader.role == "leader"
    assert leader.silence(3) in range(heartbeat + 1)


def test_silence_is_known_only_to_a_leader_and_only_of_connected_peers() -> None:
    """A follower hears only its leader, and a peer without a connection cannot answer."""
    cell = Cell()
    leader = cell.elect(1)
    cell.advance(SECOND)
    assert [cell.up[2].silence(peer) for peer in (1, 3)] == [None, None]
    cell.disconnect(1, 3)
    assert leader.silence(3) is None
    cell.connect(1, 3)
    assert leader.silence(3) == cell.options.election_timeout + 1, "it has yet to answer"
    cell.settle()
    assert leader.silence(3) == 0
