"""The availability of a cell whose machines fail independently of each other.

A machine with a mean time between failures F and a repair time R is up for the fraction a = F / (F + R) of the time. A cell of n
voters is available while a quorum of q voters is up. An outage starts when exactly q voters are up and one of them fails.
"""

import math
from dataclasses import dataclass
from typing import Final

from synod.core.paxos import quorum_size

YEAR_S: Final = 365.25 * 86_400


@dataclass(frozen=True, slots=True)
class Availability:
    """The expected availability of a cell.

    Args:
        voters: the number of voters.
        share: the fraction of time in which a quorum is up.
        down_s_per_year: the expected downtime, in seconds per year.
        outage_every_s: the mean time between the starts of two outages; `inf` if machines never fail.
        outage_s: the mean duration of an outage.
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
