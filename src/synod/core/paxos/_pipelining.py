"""Pipelining: measures the round-trip time to a quorum, and derives how many slots the leader keeps in flight.

With one slot in flight, new requests wait until the previous slot is chosen. This produces the largest batches, and is
best when disk latency dominates. On a high-latency link it leaves the link idle for most of each round trip, so the
leader proposes further slots in the meantime.

The estimate is the shortest round trip among recent heartbeats. Their responses do not wait for a disk, and a busy CPU
does not delay all of them. A heartbeat that is queued behind a lot of data is not timed: on a low-bandwidth link it
would be slow, and more slots in flight would only make that worse.
"""

from collections.abc import Iterable
from typing import Final

from synod.base import MILLISECOND, Micros

SLOT_EVERY: Final = 5 * MILLISECOND
"""Round-trip time per slot in flight. Below twice this value, the leader has one slot in flight, as on loopback."""

AHEAD_BYTES_MAX: Final = 16 << 10
"""A heartbeat is timed only if at most this many bytes are in flight to the peer ahead of it."""

SAMPLES: Final = 10
"""Number of round trips after which the oldest are forgotten: the shortest one is that of the last 10 to 20."""


class RoundTrips:
    """The shortest recent round-trip time to one peer. Each heartbeat gets one response, in order."""

    __slots__ = ("_answered", "_before", "_now", "_samples", "_sent", "_timed", "_timed_at")

    def __init__(self) -> None:
        self._sent = self._answered = 0
        self._timed = 0  # the heartbeat that is being timed, by its number; 0 is none
        self._timed_at: Micros = 0
        self._now: Micros = 0  # the minimum of the current samples; 0 is none
        self._before: Micros = 0  # the minimum of the previous samples
        self._samples = 0

    def sent(self, now: Micros, ahead_bytes: int = 0) -> None:
        """Record a heartbeat and the bytes in flight ahead of it. Only one heartbeat is timed at a time."""
        self._sent += 1
        if self._timed == 0 and ahead_bytes <= AHEAD_BYTES_MAX:
            self._timed, self._timed_at = self._sent, now

    def answered(self, now: Micros) -> bool:
        """Record the response to a heartbeat. Return True if that heartbeat was being timed."""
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
    """Return the number of slots that a leader should keep in flight.

    Args:
        round_trips: the round-trip time to each connected voter, or 0 if it is unknown.
        peers_needed: how many of these voters form a quorum together with the leader.
        near: the number of slots on loopback.
        far: the maximum number of slots.
    """
    known = sorted(trip for trip in round_trips if trip)
    if not 0 < peers_needed <= len(known):
        return near
    return max(near, min(far, known[peers_needed - 1] // SLOT_EVERY))
