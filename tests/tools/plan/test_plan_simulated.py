"""Plans against simulated cells: reads and writes take as long at each site as the formulas say, in virtual time."""

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from itertools import combinations, product
from statistics import median

import pytest

import synod
from synod.base import MILLISECOND, SECOND
from synod.sim import Plan as Faults
from synod.sim import Simulation
from synod.tools.plan import Plan, Requirements, make_plan
from synod.tools.sim import World

WITHIN_MS = 3.0
"""How far a simulated time may be from the formula. Messages take 0.25 to 1 ms on the simulated local network."""

OPERATIONS = 15
"""Writes, and as many reads, of each client."""

THREE_SITES = {("A", "B"): 10.0, ("A", "C"): 40.0, ("B", "C"): 36.0}
FIVE_TRIPS = (8.0, 20.0, 70.0, 90.0, 14.0, 66.0, 84.0, 50.0, 74.0, 30.0)
FIVE_SITES = dict(zip(combinations("ABCDE", 2), FIVE_TRIPS, strict=True))


@dataclass
class Times:
    """Median times at each site, in milliseconds."""

    writes: dict[str, float]
    reads: dict[str, float]


def simulate(plan: Plan, clients: int = 1) -> Times:
    """Run a cell with the replicas, the leader and the distances of a plan, and clients beside one replica of each site."""
    places = [site.name for site in plan.sites for _ in range(site.voters)]
    world = World(1, Faults.calm(replicas=len(places), clients=0))
    for a, here in enumerate(places, 1):
        for b, there in enumerate(places, 1):
            if a != b:
                world.set_distance(a, b, round(plan.needs.distance_ms(here, there) * MILLISECOND))
    writes: dict[str, list[float]] = {name: [] for name in places}
    reads: dict[str, list[float]] = {name: [] for name in places}
    leader = 1 + places.index(plan.leader)

    async def client(simulation: Simulation, site: str, replica: int, number: int) -> None:
        while not world.machines[leader].leads:
            for machine in world.machines.values():
                if machine.leads and machine.replica is not None:
                    machine.replica.hand_over(machine.now(), leader)
                    machine.drain()
            await asyncio.sleep(0.2)  # simulated time
        async with synod.connect(f"replica-{replica}:2181") as cell:
            path = f"/{site}-{number}"
            await cell.create(path, b"")
            for _ in range(OPERATIONS):
                writes[site].append(await timed(simulation, cell.set(path, b"x")))
                reads[site].append(await timed(simulation, cell.get(path)))

    def scenario() -> None:
        simulation = Simulation(world)
        for site, number in product(reads, range(clients)):
            replica = leader if site == plan.leader else 1 + places.index(site)
            simulation.process(client, simulation, site, replica, number)

    world.scenario = scenario
    world.begin()
    while any(len(took) < clients * OPERATIONS for took in reads.values()):
        assert world.now < 60 * SECOND
        world.run(world.now + SECOND)
    for process in world.processes.values():
        process.bury()
    return Times(
        {site: median(took) for site, took in writes.items()}, {site: median(took) for site, took in reads.items()}
    )


async def timed(simulation: Simulation, operation: object) -> float:
    """Wait for an operation; return its simulated time in milliseconds."""
    began = simulation.now
    await operation  # type: ignore[misc]
    return 1_000 * (simulation.now - began)


def planned(sites: str, trips: Mapping[tuple[str, str], float], survive: int) -> Plan:
    return make_plan(Requirements(sites=tuple(sites), round_trips_ms=trips, survive=survive))


@cache
def without_distance(survive: int) -> Times:
    """Run a cell in one room."""
    return simulate(planned("A", {}, survive))


@pytest.mark.parametrize(
    ("sites", "trips", "survive"), [("A", {}, 1), ("ABC", THREE_SITES, 1), ("ABCDE", FIVE_SITES, 2)]
)
def test_a_simulated_cell_is_as_fast_as_its_plan(sites, trips, survive):
    """One room, three sites and five sites: each site's reads and writes take the time of the formula."""
    plan = planned(sites, trips, survive)
    times = simulate(plan)
    own = without_distance(survive)
    for site in plan.sites:
        assert times.writes[site.name] - own.writes["A"] == pytest.approx(site.write_ms, abs=WITHIN_MS), site.name
        assert times.reads[site.name] - own.reads["A"] == pytest.approx(site.read_ms, abs=WITHIN_MS), site.name


def test_many_clients_read_as_fast_as_one():
    """A read waits for its own question, and not for the one of another client that is on its way."""
    plan = planned("ABCDE", FIVE_SITES, 2)
    lone, many = simulate(plan), simulate(plan, clients=8)
    for site in plan.sites:
        assert many.reads[site.name] <= lone.reads[site.name] + site.read_ms / 8 + 2 * WITHIN_MS, site.name
