"""An edge site at a round trip of 200 ms: its idle link is quiet, and it catches up while the cell keeps writing."""

import asyncio
from collections import Counter
from dataclasses import replace

import pytest

import synod
from synod.base import MILLISECOND, SECOND, Change
from synod.core.paxos import Heartbeat, ReadAsk, decode
from synod.core.replica import KIND_FIRST, Replica
from synod.sim import Plan, Simulation
from synod.tools.sim import World

pytestmark = pytest.mark.slow

SITE = 4
VOTERS = (1, 2, 3)
PLAN = replace(Plan.calm(replicas=3, clients=0), delay=1_000, heartbeat=100_000)


def with_site(plan: Plan = PLAN) -> tuple[World, Replica]:
    world = World(0, plan)
    for voter in VOTERS:
        world.network.distances[voter, SITE] = world.network.distances[SITE, voter] = 110 * MILLISECOND
    world.begin()
    world.run(world.now + 2 * SECOND)
    leader = next(m for m in world.machines.values() if m.replica.paxos.serving)
    before = leader.replica.configuration
    after = before.added(SITE, "store.edge.invalid:7004", "observer")
    leader.replica.change_members(Change(after, before.digest(), world.rng.randbytes(16)), leader.now())
    leader.drain()
    world.run(world.now + 5 * SECOND)
    return world, world.machines[SITE].replica


def test_an_idle_site_exchanges_few_messages_and_keeps_its_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    """One heartbeat and one question for its age in each second."""
    world, site = with_site()
    kinds: Counter[type] = Counter()
    step = Replica.step

    def counted(replica: Replica, peer: int, data: bytes, now: int) -> None:
        if SITE in (replica.id, peer) and data[0] < KIND_FIRST:
            kinds[type(decode(data))] += 1
        step(replica, peer, data, now)

    monkeypatch.setattr(Replica, "step", counted)
    for _ in range(100):
        world.run(world.now + SECOND // 10)
        assert site.can_read
        assert site.state_age < 2 * SECOND
    assert 8 <= kinds[Heartbeat] <= 11
    assert 8 <= kinds[ReadAsk] <= 11


@pytest.mark.parametrize("is_told", [False, True])
def test_a_site_that_missed_the_whole_log_catches_up_while_writes_continue(is_told: bool) -> None:
    """No write waits for as long as a round trip to the site, and the voters trim their logs without the site."""
    world, site = with_site(replace(PLAN, snapshots=True))
    took: list[int] = []

    async def write() -> None:
        async with synod.connect("replica-1:2181") as cell:
            await cell.ensure_path("/count")
            while True:
                began = world.now
                await cell.set("/count", bytes(100))
                took.append(world.now - began)
                await asyncio.sleep(0.1)

    Simulation(world).process(write, forever=True)
    for voter in VOTERS:
        world.network.cut[SITE, voter] = world.network.cut[voter, SITE] = None
        if is_told:
            world.network.disconnect(SITE, voter)
    world.run(world.now + 20 * SECOND)
    assert all(world.machines[voter].store.log_start > site.tree.slot for voter in VOTERS)
    assert site.state_age > 19 * SECOND
    world.network.heal()
    for voter in VOTERS:
        world.after(1_000, "connect", SITE, voter)
    world.run(world.now + 15 * SECOND)
    assert site.state_age < 2 * SECOND
    assert len(took) > 250
    assert max(took) < 200 * MILLISECOND
