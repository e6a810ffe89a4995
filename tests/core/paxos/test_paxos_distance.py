"""How many slots a leader keeps in flight: one on a local network, more the farther its quorum is."""

import pytest

from synod.base import MILLISECOND
from synod.core.paxos import slots_for
from synod.core.paxos._pipelining import SAMPLES, RoundTrips


def timed(trips: RoundTrips, *took: int, start: int = 0) -> int:
    """Send and answer a heartbeat for each time; returns when the last one was answered."""
    now = start
    for each in took:
        trips.sent(now)
        now += each
        trips.answered(now)
    return now


def test_the_shortest_recent_round_trip_counts() -> None:
    """A busy processor delays some answers, never all; and a route that has become longer is noticed in the end."""
    trips = RoundTrips()
    assert trips.shortest == 0
    now = timed(trips, 900, 200, 5_000)
    assert trips.shortest == 200
    timed(trips, *[700] * (2 * SAMPLES), start=now)
    assert trips.shortest == 700


def test_answers_belong_to_their_heartbeats() -> None:
    """Over distance several heartbeats are on their way: the answer to an earlier one is not taken for a later one's."""
    trips = RoundTrips()
    trips.sent(0)
    trips.sent(100)
    assert trips.answered(250)
    assert trips.shortest == 250
    trips.sent(300)  # timed: the one of 100 is not answered yet
    assert not trips.answered(350)
    assert trips.answered(560)
    assert trips.shortest == 250


def test_a_heartbeat_behind_large_writes_is_not_timed() -> None:
    """It tells how narrow the link is. More slots in flight would carry no more writes, and let each wait longer."""
    trips = RoundTrips()
    timed(trips, 200)
    for now in range(1_000, 1_000 + 3 * SAMPLES):
        trips.sent(now, 1 << 20)
        assert not trips.answered(now + 500_000)
    assert trips.shortest == 200
    timed(trips, 100, start=1_000_000)
    assert trips.shortest == 100


@pytest.mark.parametrize(
    ("trips_ms", "needed", "slots"),
    [
        ((0.2, 0.3), 1, 1),
        ((9, 80), 1, 1),  # the near one is enough for a quorum
        ((40, 80), 1, 8),
        ((10, 20, 30, 40), 2, 4),
        ((0, 40), 1, 8),  # one was not timed yet
        ((0, 0), 1, 1),
        ((), 0, 1),  # a cell of one
        ((40,), 2, 1),  # too few are connected
    ],
)
def test_a_far_quorum_gets_more_slots(trips_ms: tuple[float, ...], needed: int, slots: int) -> None:
    """One for each 5 ms that the nearest quorum is away, and at most eight."""
    trips = [round(trip * MILLISECOND) for trip in trips_ms]
    assert slots_for(trips, needed, near=1, far=8) == slots
