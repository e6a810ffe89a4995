"""Which peer a replica asks for missing slots, and when: docs/reference/failure-modes.md, "Catching up". Each run is scripted."""

from paxos_cell import Cell

from synod.core.paxos import Fetch, PaxosOptions, Slots

BEHIND = 1
OPTIONS = PaxosOptions(candidate_lag_slots_max=2)
"""The replica that is behind lags too much to be a candidate, so it does not fetch for a phase 1."""

SMALL = [b"%d" % number for number in range(8)]
LARGE = [value * OPTIONS.fetch_bytes_max for value in SMALL]
"""Each of these values fills an answer to a Fetch."""


def missed(size: int, values: list[bytes]) -> Cell:
    """A cell whose last replica leads, and has chosen these values while the first one was down."""
    cell = Cell(size, options=OPTIONS)
    cell.elect(size)
    cell.crash(BEHIND)
    cell.propose(size, *values)
    cell.advance(OPTIONS.heartbeat)
    cell.forget()
    return cell


def test_a_peer_that_owes_an_answer_is_not_asked_again_though_it_answers_probes_first():
    """The disk of replica 2 hangs, so it cannot read the missing slots. Only the replica that is behind hears a quorum."""
    cell = missed(5, SMALL)
    cell.crash(5)
    cell.held.add(2)
    cell.lose = lambda sender, _, message: sender == 2 and isinstance(message, Slots)
    cell.start(BEHIND, connect=False)
    cell.only((BEHIND, 2), (BEHIND, 3), (BEHIND, 4))
    cell.until(cell.leads(BEHIND), within=5 * OPTIONS.election_timeout)
    assert [peer for sender, peer, message in cell.sent if sender == BEHIND and isinstance(message, Fetch)] == [2, 3]
    assert cell.values(BEHIND) == SMALL


def test_without_a_leader_a_replica_fetches_on_and_does_not_wait_for_its_next_probe():
    """Two of five replicas are up, so none can lead. Messages and syncs take no time here, and so does catching up."""
    cell = missed(5, LARGE)
    for i in (3, 4, 5):
        cell.crash(i)
    cell.start(BEHIND)
    cell.until(lambda: bool(cell.messages(Fetch, BEHIND)), within=2 * OPTIONS.election_timeout)
    assert cell.up[BEHIND].chosen_mark == cell.up[2].chosen_mark
    assert len(cell.messages(Slots, 2, BEHIND)) >= len(LARGE)


def test_after_a_late_answer_a_replica_waits_longer_before_it_asks_again():
    """Each answer takes one and a half election timeouts. Only the first slots are asked for twice."""
    cell = missed(3, LARGE)
    cell.lose = lambda sender, peer, message: isinstance(message, Slots)  # delivered by hand below
    replica = cell.start(BEHIND)
    cell.settle()
    times_asked = []
    for _ in range(3):
        fetch, answer = cell.messages(Fetch, BEHIND)[-1], cell.messages(Slots, 3, BEHIND)[-1]
        cell.advance(3 * OPTIONS.election_timeout // 2)
        times_asked.append(cell.messages(Fetch, BEHIND).count(fetch))
        replica.step(3, answer, cell.now)
        cell.settle()
    assert times_asked == [2, 1, 1]
