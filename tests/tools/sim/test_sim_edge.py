"""A site that goes on reading when its link is cut: nothing is older than the age that its clients are told.

The world knows when each write was acknowledged. Hours are virtual.
"""

import asyncio
from dataclasses import replace
from typing import cast

import pytest

import synod
from synod.base import SECOND, Micros
from synod.core.replica._erasure import ErasureSchedule
from synod.sim import Plan, Simulation
from synod.tools.sim import World
from synod.tools.sim._world import run_world
from synod.wire import (
    CREATE_EPHEMERAL,
    ConnectRequest,
    Create,
    Exists,
    encode_connect_request,
    encode_request,
    framed,
)
from tools.sim.site_world import PLAN, SITE, SNAPSHOTS, cut, mend, site, with_site

pytestmark = pytest.mark.slow

SEEDS = [0, pytest.param(1, marks=pytest.mark.thorough)]


class Ledger:
    """When each value of the counter was acknowledged."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.acknowledged: list[tuple[Micros, int]] = []
        self.reads = self.refused = 0
        self.latest_age = 0.0

    def demand(self, value: bytes, before: Micros, what: str) -> None:
        """A value that was read has everything that was acknowledged before a moment."""
        number = int(value or b"0")
        least = max((known for at, known in self.acknowledged if at <= before), default=0)
        if number < least:
            self.world.report(f"{what}: {number} was read, and {least} was acknowledged before that")
        self.reads += 1


async def write(hosts: str, ledger: Ledger) -> None:
    async with synod.connect(hosts) as cell:
        await cell.ensure_path("/count")
        while True:
            number = int((await cell.get("/count"))[0] or b"0") + 1
            await cell.set("/count", b"%d" % number)
            ledger.acknowledged.append((ledger.world.now, number))
            await asyncio.sleep(0.2)


async def read(hosts: str, ledger: Ledger) -> None:
    """Read what the site has, all the time, and compare it with the age that the client knows."""
    world = ledger.world
    async with synod.connect(hosts, read_only=True, timeout=1.0) as cell:
        while True:
            await asyncio.sleep(0.05)
            began, age = world.now, cell.age
            try:
                value, _ = await cell.get("/count")
                if age is not None:
                    ledger.latest_age = age
                    ledger.demand(value, began - round(age * SECOND), f"a state of {age:.2f} s")
                began = world.now
                value, _ = await cell.get("/count", max_age=3)
                ledger.demand(value, began - 3 * SECOND, "a read with max_age=3")
            except synod.TooOld as refusal:
                ledger.refused += 1
                if refusal.age is not None and refusal.age < 3:
                    world.report(f"a state of {refusal.age} s is refused")
            except synod.NoNode, synod.Unavailable:
                continue


def begun(seed: int, plan: Plan = PLAN) -> tuple[World, Ledger]:
    """A cell with an observer, one client that writes at the voters, and one that reads at the site."""
    world = with_site(seed, plan)
    ledger = Ledger(world)
    simulation = Simulation(world)
    simulation.process(write, "replica-1:2181,replica-2:2181,replica-3:2181", ledger, forever=True)
    simulation.process(read, f"replica-{SITE}:2181", ledger, forever=True)
    world.run(world.now + 5 * SECOND)
    assert ledger.reads > 20
    return world, ledger


def reads_in(world: World, ledger: Ledger, seconds: float) -> int:
    before = ledger.reads
    world.run(world.now + round(seconds * SECOND))
    return ledger.reads - before


@pytest.mark.parametrize("told", [True, False])
@pytest.mark.parametrize("seed", SEEDS)
def test_reads_go_on_through_a_cut_and_are_never_older_than_told(seed: int, told: bool) -> None:
    """There is no gap, the age grows, and reads that demand a younger state are refused."""
    world, ledger = begun(seed)
    assert ledger.latest_age < 3
    cut(world, told=told)
    for _ in range(20):
        assert reads_in(world, ledger, 1) > 2, "the site does not stop reading"
    assert 19 < ledger.latest_age < 23
    assert ledger.refused > 30
    mend(world)
    world.run(world.now + 5 * SECOND)
    refused = ledger.refused
    assert reads_in(world, ledger, 5) > 20
    assert ledger.latest_age < 3
    assert ledger.refused == refused


@pytest.mark.parametrize("seed", [0, pytest.param(3, marks=pytest.mark.thorough)])
def test_a_restart_during_a_cut_keeps_the_state_and_its_age(seed: int) -> None:
    """The client goes on, and never reads an older state than before."""
    world, ledger = begun(seed)
    cut(world, told=True)
    world.run(world.now + 10 * SECOND)
    site(world).kill(power_cut=seed % 2 == 1)
    world.run(world.now + SECOND)
    site(world).start()
    world.run(world.now + 10 * SECOND)
    assert reads_in(world, ledger, 5) > 20
    assert ledger.latest_age > 20
    world.heal()
    mend(world)
    world.run(world.now + 10 * SECOND)
    assert ledger.latest_age < 3


def test_a_restart_with_a_clock_that_is_behind_makes_no_state_young() -> None:
    """The clock passes the last known moment during the cut. Reads that demand a young state are still refused."""
    world, ledger = begun(0)
    cut(world, told=True)
    world.run(world.now + 4 * SECOND)
    site(world).kill(power_cut=False)
    site(world).wall_offset_ms -= 15_000
    site(world).start()
    world.run(world.now + 4 * SECOND)
    refused = ledger.refused
    assert reads_in(world, ledger, 6) == 0, "no read has a known age"
    assert ledger.refused > refused + 30


@pytest.mark.parametrize("seed", SEEDS)
def test_a_site_that_was_away_for_hours_catches_up_while_it_is_read(seed: int) -> None:
    """What it misses is only in a snapshot. Its clients read the old state until that is loaded."""
    world, ledger = begun(seed, SNAPSHOTS)
    cut(world, told=False)
    world.run(world.now + 40 * SECOND)
    mark = site(world).replica.paxos.chosen_mark  # type: ignore[union-attr]  # it runs
    assert all(m.store is not None and m.store.log_start > mark for m in world.machines.values() if m.id != SITE)
    mend(world)
    for _ in range(10):
        assert reads_in(world, ledger, 1) > 2
    assert ledger.latest_age < 3


FAULTS = replace(
    PLAN,
    **dict.fromkeys(
        ("crashes", "pauses", "suspends", "partitions", "long_cuts", "one_way", "resets", "hand_overs", "snapshots"),
        True,
    ),
)
"""Not the wall clock: after a restart the age rests on it."""


@pytest.mark.parametrize("seeds", [range(2), pytest.param(range(2, 10), marks=pytest.mark.thorough)])
def test_no_fault_makes_a_state_older_than_told(seeds: range) -> None:
    """Clients of each replica read while replicas die, sleep, fall behind and are cut off, in one direction or both."""
    for seed in seeds:
        world = World(seed, FAULTS)
        ledger = Ledger(world)

        def begin(world: World = world, ledger: Ledger = ledger) -> None:
            simulation = Simulation(world)
            simulation.process(write, simulation.hosts, ledger, forever=True)
            for id_ in world.machines:
                simulation.process(read, f"replica-{id_}:2181", ledger, forever=True)

        world.scenario = begin
        outcome = run_world(world, 30 * SECOND)
        assert outcome.violation is None, f"seed {seed}: {outcome.violation}"
        assert ledger.reads > 300


class SimpleClient(asyncio.Protocol):
    """A client that feels connected as long as its connection stands, and takes any answer for a sign of its session."""

    def __init__(self) -> None:
        self.transport: asyncio.Transport | None = None
        self.is_connected = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self.is_connected = True
        self.send(framed(encode_connect_request(ConnectRequest(0, 1_500, 0, bytes(16)))))

    def send(self, data: bytes) -> None:
        if self.transport is not None:
            self.transport.write(data)

    def data_received(self, data: bytes) -> None:
        """Any answer will do."""

    def connection_lost(self, _exc: Exception | None) -> None:
        self.is_connected = False


class Taken:
    """Who has the lock, as its contenders believe."""

    def __init__(self) -> None:
        self.holder = SimpleClient()
        self.was_held = self.passed = False


async def hold(host: str, taken: Taken) -> None:
    """Take the lock, and read all the time."""
    holder = taken.holder
    await asyncio.get_running_loop().create_connection(lambda: holder, host, 2181)
    holder.send(encode_request(1, Create("/lock", flags=CREATE_EPHEMERAL)))
    while True:
        await asyncio.sleep(0.02)
        holder.send(encode_request(2, Exists("/lock", watch=False)))


async def see_it_pass(hosts: str, taken: Taken, world: World) -> None:
    async with synod.connect(hosts) as cell:
        while True:
            await asyncio.sleep(0.01)
            if await cell.exists("/lock") is not None:
                taken.was_held = True
            elif taken.was_held:
                taken.passed = True
                if taken.holder.is_connected:
                    world.report("the lock has passed, and its former holder still feels connected")
                return


@pytest.mark.parametrize("one_way", [False, True])
@pytest.mark.parametrize("seed", SEEDS)
def test_no_client_feels_connected_when_its_lock_has_passed_on(seed: int, one_way: bool) -> None:
    """Its replica is cut off, or hears the cell and is not heard, and answers reads by itself."""
    plan = replace(PLAN, sequential=True, delay=1_000)
    world = World(seed, plan)
    world.begin()
    world.run(world.now + 2 * SECOND)
    leader = next(m.id for m in world.machines.values() if m.running and m.replica and m.replica.paxos.serving)
    lonely, other = (m for m in world.machines if m != leader)
    taken = Taken()
    simulation = Simulation(world)
    simulation.process(hold, f"replica-{lonely}", taken, forever=True)
    simulation.process(see_it_pass, f"replica-{leader}:2181,replica-{other}:2181", taken, world, forever=True)
    world.run(world.now + 3 * SECOND)
    assert taken.was_held
    for peer in (leader, other):
        world.network.cut[lonely, peer] = None
        if not one_way:
            world.network.cut[peer, lonely] = None
    world.run(world.now + 10 * SECOND)
    assert taken.passed


def test_a_site_that_hears_its_leader_and_is_not_heard_reads_on() -> None:
    """A read that demands a young state is refused, and does not hold up the reads behind it."""
    world, ledger = begun(0)
    replica = site(world).replica
    assert replica is not None
    for _ in range(10):
        for other in (1, 2, 3):
            world.network.cut[SITE, other] = None
        world.run(world.now + SECOND)
        if replica.can_read:
            break
        mend(world)  # a message was in flight, so the cut has closed the connection to the leader
        world.run(world.now + 3 * SECOND)
    world.run(world.now + 6 * SECOND)
    refused = ledger.refused
    assert reads_in(world, ledger, 3) > 6
    assert replica.can_read, "the site still hears its leader"
    assert ledger.refused > refused


def test_the_log_of_a_site_is_trimmed_in_an_idle_cell(monkeypatch: pytest.MonkeyPatch) -> None:
    """The observer records the age of its state each minute. Only a snapshot of a new slot lets it delete these records."""
    options = Plan.options
    monkeypatch.setattr(Plan, "options", lambda *given: replace(options(*given), log_block_bytes=4096))
    # Timed snapshots ask for slots too, but only until the deleted data is erased.
    monkeypatch.setattr(ErasureSchedule, "wants_slot", lambda *_, **__: False)
    world = with_site(0, replace(PLAN, snapshots=True))
    replica = site(world).replica
    assert replica is not None
    for _ in range(2):
        before = replica.snapshots.slot
        world.run(world.now + 130 * SECOND)
        assert replica.snapshots.slot > before
