"""Combine placement, availability and costs into a plan, with recommended timeouts and warnings."""

from dataclasses import dataclass
from typing import Final

from ._availability import Availability, availability
from ._costs import CORE_SHARE_MAX, Load, lock_wait_s, memory_bytes, observers_for_reads, throughput
from ._placement import (
    Placement,
    best_placement,
    mean_write_ms,
    quorum_ms,
    read_ms,
    write_ms,
)
from ._requirements import Requirements

ELECTION_MS_MIN: Final = 500
"""The default election timeout: right on one network, and held at 80 ms as well."""

SESSION_ROUND_TRIPS: Final = 16
"""Minimum session timeout, in round trips from the client's site to the leader. An answer to a ping may need two, and clients
want it within a third of the timeout. With 8 they lose their connection now and then."""

OBSERVERS_MAX: Final = 50
"""The largest number of observers with which a cell was measured."""


@dataclass(frozen=True, slots=True)
class Site:
    """One site of a plan. Latencies exclude the cell's processing time.

    Args:
        name: the user's name for the site.
        voters: the number of voting replicas.
        observers: the number of replicas that only serve clients.
        write_ms: the write latency for a client at this site.
        read_ms: the latency of a linearizable read. Local reads have no network delay.
        mean_write_ms_if_it_leads: the mean write latency of all sites while the leader is here; None without a voter.
    """

    name: str
    voters: int
    observers: int
    write_ms: float
    read_ms: float
    mean_write_ms_if_it_leads: float | None


@dataclass(frozen=True, slots=True)
class Plan:
    """The cell that `synod plan` recommends.

    Args:
        needs: the input.
        sites: the sites with their replicas.
        leader: the best site for the leader.
        availability: the availability of this cell.
        others: the availability with other numbers of voters, for comparison.
        election_timeout_ms: the value for `timing.election_timeout_ms`.
        session_timeout_ms: the shortest session timeout to use.
        memory_bytes: the memory of each replica.
        load: the utilization of the busiest replica, and the cell's maximum throughput.
        lock_wait_s: the mean wait for the contended lock; `inf` if demand exceeds its capacity, None without such a lock.
        warnings: the drawbacks of this plan, one sentence each.
    """

    needs: Requirements
    sites: tuple[Site, ...]
    leader: str
    availability: Availability
    others: tuple[Availability, ...]
    election_timeout_ms: int
    session_timeout_ms: int
    memory_bytes: int
    load: Load
    lock_wait_s: float | None
    warnings: tuple[str, ...]

    @property
    def voters(self) -> int:
        """How many replicas vote."""
        return self.availability.voters

    @property
    def mean_write_ms(self) -> float:
        """The mean write of all sites that write, without the cell's own time."""
        writing = [site.write_ms for site in self.sites if site.name in self.needs.sites]
        return sum(writing) / len(writing)


def make_plan(needs: Requirements) -> Plan:
    """Plan a cell.

    Raises:
        UserError: the needs contradict each other.
    """
    voters = 2 * needs.survive + 1
    placement = best_placement(needs, voters)
    quorum = quorum_ms(needs, placement)
    names = (*needs.sites, *needs.readers)
    observers = {name: 0 if name in placement.voters else 1 for name in names}
    for _ in range(observers_for_reads(needs, quorum_ms=quorum, replicas=voters + sum(observers.values()))):
        if sum(observers.values()) == OBSERVERS_MAX:
            break
        observers[min(names, key=lambda name: placement.voters.count(name) + observers[name])] += 1
    sites = tuple(_site(needs, placement, name, observers[name]) for name in names)
    farthest = max(needs.distance_ms(a, b) for a in placement.voters for b in placement.voters)
    election = max(ELECTION_MS_MIN, round(400 + 2 * farthest))
    to_leader = max(needs.distance_ms(name, placement.leader) for name in names)
    load = throughput(
        needs,
        quorum_ms=quorum,
        replicas=voters + sum(observers.values()),
        mean_write_ms=mean_write_ms(needs, placement),
    )
    wait = None if needs.lock is None else lock_wait_s(needs.lock, hand_over_s=_hand_over_s(needs, placement))
    return Plan(
        needs=needs,
        sites=sites,
        leader=placement.leader,
        availability=_availability(needs, voters),
        others=tuple(_availability(needs, other) for other in (1, 3, 4, 5, 7) if other != voters),
        election_timeout_ms=election,
        session_timeout_ms=max(8 * election, round(SESSION_ROUND_TRIPS * to_leader)),
        memory_bytes=memory_bytes(needs),
        load=load,
        lock_wait_s=wait,
        warnings=tuple(_warnings(needs, placement, load, wait)),
    )


def _availability(needs: Requirements, voters: int) -> Availability:
    return availability(voters, fails_every_s=needs.fails_every_s, repaired_in_s=needs.repaired_in_s)


def _site(needs: Requirements, placement: Placement, name: str, observers: int) -> Site:
    voters = placement.voters.count(name)
    return Site(
        name=name,
        voters=voters,
        observers=observers,
        write_ms=write_ms(needs, placement, name),
        read_ms=read_ms(needs, placement, name),
        mean_write_ms_if_it_leads=mean_write_ms(needs, Placement(placement.voters, name)) if voters else None,
    )


def _hand_over_s(needs: Requirements, placement: Placement) -> float:
    """Return the mean time from a holder's release until the next client knows that it holds the lock.

    The release reaches the leader and is chosen; the news reaches the next client's replica; the client looks once more.
    """
    leader, accepted = placement.leader, quorum_ms(needs, placement)
    total = 0.0
    for holder in needs.sites:
        for waiting in needs.sites:
            news = needs.distance_ms(holder, leader) / 2 + accepted + needs.distance_ms(leader, waiting) / 2
            total += news + read_ms(needs, placement, waiting)
    return (total / len(needs.sites) ** 2 + 2 * needs.own_ms) / 1_000


def _warnings(needs: Requirements, placement: Placement, load: Load, wait: float | None) -> list[str]:
    found = []
    if len(set(placement.voters)) > 1 and not placement.survives_a_site():
        found.append(
            "one site holds a majority of the voters, so the cell is unavailable if that site fails. Add a third "
            "site with one voter"
        )
    if needs.writes_per_s > load.writes_per_s_max and load.core_share <= 1:
        found.append(
            f"{needs.writes_per_s:,.0f} writes per second need more concurrent requests. Use more clients, or send "
            "writes without waiting for each response"
        )
    if load.core_share > 1:
        found.append(
            "this load is more than one cell can handle. Split the data across several cells, or send fewer requests"
        )
    elif load.core_share > CORE_SHARE_MAX:
        found.append(f"the busiest replica uses {load.core_share:.0%} of its CPU core, so bursts will increase latency")
    if wait is not None and wait == float("inf"):
        found.append("the lock is requested faster than it can be granted. Hold it for less time, or use several locks")
    return found
