"""The placement of voters, and the resulting latency of reads and writes at each site.

L is the leader, i the client's replica, d(x, y) the round-trip time between two sites, and q the quorum of n voters. Q is the
round-trip time from the leader to its (q - 1)th nearest other voter, which completes a quorum.

- A write takes d(i, L) + Q.
- A linearizable read also takes d(i, L) + Q, because a quorum confirms that L is still the leader. In a cell of three, the leader
  and the requesting voter already form a quorum, so the read takes d(i, L).

All times exclude the cell's processing time, which is the same at each site.

In simulated cells with one, three and five sites, latencies match these formulas within 3 ms. With eight clients at
each site, reads take up to an eighth longer (`test_plan_simulated.py`).
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import combinations_with_replacement

from synod.core.paxos import quorum_size

from ._requirements import Requirements


@dataclass(frozen=True, slots=True)
class Placement:
    """One way to place the voters, with the leader at one of their sites.

    Args:
        voters: the site of each, in order; a site may have several.
        leader: the site of the leader.
    """

    voters: tuple[str, ...]
    leader: str

    @property
    def others(self) -> list[str]:
        """The sites of the voters that do not lead."""
        rest = list(self.voters)
        rest.remove(self.leader)
        return rest

    def survives_a_site(self) -> bool:
        """Whether a quorum is left when all machines of any one site are gone."""
        return max(Counter(self.voters).values()) <= len(self.voters) - quorum_size(len(self.voters))


def quorum_ms(needs: Requirements, placement: Placement) -> float:
    """Return Q: how long the leader waits until a quorum has accepted."""
    return _nearest(needs, placement.leader, placement.others, quorum_size(len(placement.voters)) - 1)


def write_ms(needs: Requirements, placement: Placement, site: str) -> float:
    """Return the time of a write by a client whose replica is at this site."""
    return needs.distance_ms(site, placement.leader) + quorum_ms(needs, placement)


def read_ms(needs: Requirements, placement: Placement, site: str) -> float:
    """Return the time of a linearizable read at this site's replica; a local read takes none."""
    asks = site in placement.others
    confirmed = asks and quorum_size(len(placement.voters)) <= 2
    return needs.distance_ms(site, placement.leader) + (0.0 if confirmed else quorum_ms(needs, placement))


def mean_write_ms(needs: Requirements, placement: Placement) -> float:
    """Return the mean over the sites that write."""
    return sum(write_ms(needs, placement, site) for site in needs.sites) / len(needs.sites)


def best_placement(needs: Requirements, voters: int) -> Placement:
    """Return the best way to place so many voters: it survives the loss of a site if possible, and writes take least time."""

    def rank(placement: Placement) -> tuple[bool, float, float, tuple[str, ...]]:
        slowest = max(write_ms(needs, placement, site) for site in needs.sites)
        return not placement.survives_a_site(), mean_write_ms(needs, placement), slowest, placement.voters

    return min(_placements(needs.sites, voters), key=rank)


def _placements(sites: Sequence[str], voters: int) -> Iterator[Placement]:
    """Yield all placements that spread the voters as evenly as the number of sites allows."""
    each = -(-voters // len(sites))
    for places in combinations_with_replacement(sites, voters):
        if max(Counter(places).values()) <= each:
            for leader in dict.fromkeys(places):
                yield Placement(places, leader)


def _nearest(needs: Requirements, leader: str, others: Sequence[str], count: int) -> float:
    """Return the round trip within which so many of the other voters have answered the leader."""
    if count <= 0:
        return 0.0
    return sorted(needs.distance_ms(leader, other) for other in others)[count - 1]
