"""How far away a quorum is, and how many slots a leader keeps in flight over that distance.

With one slot in flight, the next requests wait until the last ones are chosen. That makes the largest batches, and is best
where a slot takes as long as the disk. Over distance it leaves the link idle for most of a round trip, so a leader proposes
further slots meanwhile.

The distance is the shortest round trip of recent heartbeats: their answers wait for no disk, and a busy processor does not
delay all of them. A heartbeat behind much data is not timed. On a narrow link it would take long, and further slots in
flight would only make it wait longer.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from synod.base import MILLISECOND, Micros

SLOT_EVERY: Final = 5 * MILLISECOND
"""The part of a round trip for which one more slot is in flight. Below twice this, a leader has one slot as on loopback."""

AHEAD_BYTES_MAX: Final = 16 << 10
"""Maximum size of what is on its way to a peer before a heartbeat that is timed."""

SAMPLES: Final = 10
"""Number of round trips after which the oldest are forgotten: the shortest one is that of the last 10 to 20."""


class RoundTrips:
    """The shortest recent round trip to one peer. Heartbeats are answered in order, each with one message."""

    __slots__ = ("_answered", "_before", "_now", "_samples", "_sent", "_timed", "_timed_at")

    def __init__(self) -> None:
        self._sent = self._answered = 0
        self._timed = 0  # the heartbeat that is being timed, by its number; 0 is none
        self._timed_at: Micros = 0
        self._now: Micros = 0  # the shortest of the present samples; 0 is none
        self._before: Micros = 0  # and of those before
        self._samples = 0

    def sent(self, now: Micros, ahead_bytes: int = 0) -> None:
        """Note a heartbeat, and how much is on its way before it. One at a time is timed."""
        self._sent += 1
        if self._timed == 0 and ahead_bytes <= AHEAD_BYTES_MAX:
            self._timed, self._timed_at = self._sent, now

    def answered(self, now: Micros) -> bool:
        """Note an answer to a heartbeat. True when it was the one that is timed."""
        self._answered += 1
        if self._answered != self._timed:
            return False
        self._timed = 0
        took = max(1, now - self._timed_at)
        if self._samples == SAMPLES:
            self._before, self._now, self._samples = self._now, 0, 0
        self._now = min(self._now, took) if self._now else took
        self._samples += 1
        return True

    @property
    def shortest(self) -> Micros:
        """The shortest recent round trip; 0 if none was timed yet."""
        return min(self._now, self._before) if self._before else self._now


def slots_for(round_trips: Iterable[Micros], peers_needed: int, *, near: int, far: int) -> int:
    """The number of slots in flight for a leader that needs the answers of some of its peers.

    Args:
        round_trips: to the voters that are connected, 0 where it is not known.
        peers_needed: how many of them make a quorum together with the leader.
        near: the number on loopback.
        far: the maximum number.
    """
    known = sorted(trip for trip in round_trips if trip)
    if not 0 < peers_needed <= len(known):
        return near
    return max(near, min(far, known[peers_needed - 1] // SLOT_EVERY))
