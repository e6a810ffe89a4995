"""Chooses the *agreed time* from the wall clocks of the voters. Writes are stamped with it, and clients schedule by it.

    the clocks that respond                      the agreed time
    -------------------------------------------  ------------------------------------------------------------------
    a majority of all voters is near the median  the median. So clocks that are corrected together are followed
    they are a majority, but disagree            the earliest one that is not known to be behind. A clock that is
                                                 ahead would fire all timers, and not only those set meanwhile
    they are no majority                         stays as it was

A cell with one voter has no agreed time: against a client's clock, that voter's clock could be the wrong one.

This is not the *cell time* of sessions and lifetimes, which only measures durations. No lock or write depends on the agreed
time for its safety. This module does no I/O; `_agreed_time` asks the voters. All times are milliseconds since 1970.
"""

from collections.abc import Sequence
from statistics import median_low

from synod.base._internal import CLOCKS_APART_MS
from synod.core.replica import NOT_SET_MS


def agree(clocks: Sequence[int], *, voters: int, known_ms: int | None, written_ms: int) -> int | None:
    """Return the agreed time, or None if there is none.

    Args:
        clocks: what the clocks of the responding voters show now.
        voters: the number of all voters.
        known_ms: the last agreed time, here or at a peer, plus the time that has passed since.
        written_ms: the time of the last write before this replica started.
    """
    majority = voters // 2 + 1
    if voters == 1:
        return None
    if len(clocks) < majority:
        return known_ms
    median = median_low(clocks)
    near = [clock for clock in clocks if abs(clock - median) <= CLOCKS_APART_MS]
    if len(near) >= majority and median >= NOT_SET_MS:  # after a power failure, most machines may be in 1970
        return median
    passed_ms = written_ms if known_ms is None else known_ms
    earliest = max(passed_ms, NOT_SET_MS) - CLOCKS_APART_MS
    return min((clock for clock in clocks if clock >= earliest), default=known_ms)
