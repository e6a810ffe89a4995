"""An operator's request at a leader that may have been deposed, in a simulated cell."""

import asyncio
from collections.abc import Callable
from types import SimpleNamespace

import pytest

from synod.base import MILLISECOND, SECOND, Change
from synod.server.http._operator import Operator
from synod.sim import Plan
from synod.tools.sim import World


@pytest.mark.parametrize("is_deposed", [True, False])
def test_only_a_confirmed_leader_says_that_a_member_is_at_an_address(is_deposed: bool, monkeypatch) -> None:
    """A leader that had been paused reported a move back as done, while the member stayed at its new address."""
    world = World(5, Plan.calm(replicas=3, clients=2))
    world.begin()
    world.run(world.now + 3 * SECOND)
    asked = next(m for m in world.machines.values() if m.leads)
    replica, before = asked.replica, world.members
    if is_deposed:
        for other in set(world.machines) - {asked.id}:
            world.network.cut[other, asked.id] = world.network.cut[asked.id, other] = None
        asked.suspend(4 * SECOND)
        world.run(world.now + 2 * SECOND)
        leader = next(m for m in world.machines.values() if m is not asked and m.leads)
        move = Change(before.moved(2, "127.0.0.1:7999"), before.digest(), bytes(16), moves=True)
        leader.replica.change_members(move, leader.now())
        leader.drain()
        world.run(world.now + 2 * SECOND + MILLISECOND)
        assert leader.replica.change_status(move) == "applied"
    assert replica.paxos.serving

    def ask_quorum() -> int:
        ask = replica.ask_quorum(asked.now())
        asked.drain()
        return ask

    async def wait(condition: Callable[[], bool], what: str) -> None:
        world.network.heal()
        until = world.now + 2 * SECOND
        while not condition():
            assert world.now < until, what
            world.run(world.now + MILLISECOND)

    config, no_sites = SimpleNamespace(insecure=True, election_timeout_ms=500), SimpleNamespace(statuses=list)
    operator = Operator(SimpleNamespace(replica=replica, ask_quorum=ask_quorum, config=config, site_ages=no_sites))
    monkeypatch.setattr(operator, "wait", wait)
    monkeypatch.setattr("synod.server.http._operator.joining_config", lambda *_, **__: "")
    answer = asyncio.run(operator.member_move({"id": 2, "address": before.member(2).address}))
    if is_deposed:
        assert answer == {"from": asked.id, "leader": leader.id}
    else:
        assert answer["generation"] == before.generation
