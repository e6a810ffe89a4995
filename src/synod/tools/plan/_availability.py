"""What failures of single machines cost a cell, if the machines fail independently of each other.

A machine fails every F and is repaired in R, so it is up for the share a = F / (F + R) of the time. A cell of n voters serves
while a quorum of q is up. An outage begins when exactly q are up and one of them fails.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from synod.core.paxos import quorum_size

YEAR_S: Final = 365.25 * 86_400


@dataclass(frozen=True, slots=True)
class Availability:
    """What to expect of a cell.

    Args:
        voters: how many.
        share: of the time in which a quorum is up.
        down_s_per_year: the rest, in seconds a year.
        outage_every_s: mean time between the beginnings of two outages; `inf` if machines never fail.
        outage_s: mean length of one.
    """

    voters: int
    share: float
    down_s_per_year: float
    outage_every_s: float
    outage_s: float


def availability(voters: int, *, fails_every_s: float, repaired_in_s: float) -> Availability:
    """Compute the availability of a cell with this number of voters."""
    up = fails_every_s / (fails_every_s + repaired_in_s) if math.isfinite(fails_every_s) else 1.0
    down = repaired_in_s / (
        fails_every_s + repaired_in_s
    )  # not 1 - up, which has no digits left if machines hardly fail
    needed = quorum_size(voters)

    def exactly(k: int) -> float:
        return math.comb(voters, k) * up**k * down ** (voters - k)

    unavailable = math.fsum(exactly(k) for k in range(needed))
    begins_per_s = exactly(needed) * needed / fails_every_s
    return Availability(
        voters=voters,
        share=1 - unavailable,
        down_s_per_year=unavailable * YEAR_S,
        outage_every_s=1 / begins_per_s if begins_per_s else math.inf,
        outage_s=unavailable / begins_per_s if begins_per_s else 0.0,
    )
