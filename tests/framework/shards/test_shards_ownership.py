"""Ownership with the real client, cells with faults, and a judge that notices two runs of a key: see `ownership_world`."""

import asyncio
import contextlib

import pytest
from ownership_world import held, variant, world_of

from _background_faults import fail_once
from client.recipes.recipes_world import in_calm_world
from synod.client import Cell
from synod.client.connection._clock import clock_here
from synod.formats.services import Instance
from synod.framework.directory import KeyRules
from synod.framework.shards import Elsewhere, KeyBusy, Ownership, RunCancelled
from synod.framework.shards._shard import Shard


@pytest.mark.parametrize(
    "seed", [1, 8, *(pytest.param(seed, marks=pytest.mark.thorough) for seed in (0, 3))]
)  # each kind of world; the mutants fail in these
def test_no_key_has_two_runs_at_once_and_no_update_is_lost(seed):
    """Whatever the table says, and whatever is killed, paused or cut off."""
    outcome, seen = world_of(seed, **variant(seed))
    assert outcome.violation is None
    assert seen["elsewhere"]


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(100, 110))
def test_no_update_is_lost_in_many_worlds(seed):
    """As above, with seeds that no mutant was made for."""
    outcome, _ = world_of(seed, **variant(seed))
    assert outcome.violation is None


class Late:
    """A clock that goes on while the process does nothing."""

    def __init__(self) -> None:
        self._inner = clock_here()
        self.ahead = 0

    def monotonic(self) -> int:
        return self._inner.monotonic() + self.ahead


def test_a_process_that_was_blocked_starts_no_run_without_a_lease():
    """The client has not noticed yet that its lease has ended: the event loop has not run since."""
    leases = []

    async def instance(hosts, _world) -> None:
        clock = Late()
        async with Cell(hosts, session_timeout_ms=2_000, clock=clock) as cell:
            ownership = Ownership(cell, "shop", KeyRules(["/items/{item}"]), "a", count=1)
            await ownership.agree()
            await ownership.start(Instance("a"))
            await ownership.ready()
            for _ in range(2):
                async with held(ownership, "/items/1", wait_s=60.0) as run:
                    leases.append(run.left)
                clock.ahead += 10_000_000
            await ownership.close()

    in_calm_world(instance)
    assert len(leases) == 2
    assert min(leases) > 0


def test_a_run_is_cancelled_before_another_instance_could_own_its_key():
    """Its instance is cut off from the cell, whose session of 2 s then ends."""
    seconds = []

    async def instance(hosts, world) -> None:
        async with Cell(hosts, session_timeout_ms=2_000) as cell:
            ownership = Ownership(cell, "shop", KeyRules(["/items/{item}"]), "a", count=1)
            await ownership.agree()
            await ownership.start(Instance("a"))
            await ownership.ready()
            next(iter(world.processes.values())).cut(30.0)
            loop = asyncio.get_running_loop()
            began = loop.time()
            with pytest.raises(RunCancelled, match="lost contact with the cell"):
                async with held(ownership, "/items/1"):
                    await asyncio.sleep(20.0)
            seconds.append(loop.time() - began)
            await ownership.close()

    in_calm_world(instance)
    assert seconds[0] < 2.0  # simulated


def test_an_instance_that_comes_back_runs_nothing_beside_a_version_with_other_keys():
    """It was cut off for longer than its session. It serves keys again when the other version has ended."""
    events = []

    async def former(hosts, world) -> None:
        async with Cell(hosts, session_timeout_ms=2_000) as cell:
            ownership = Ownership(cell, "shop", KeyRules(["/items/{item}"]), "former", count=4)
            await ownership.agree()
            await ownership.start(Instance("former"))
            await ownership.ready()
            next(process for process in world.processes.values() if process.name == "process-0").cut(8.0)
            await asyncio.sleep(8.0)
            while events[-2:] != ["later has left", "former"]:
                for number in range(8):
                    with contextlib.suppress(Elsewhere, KeyBusy, RunCancelled):
                        async with held(ownership, f"/items/{number}", wait_s=0.5):
                            events.append("former")
                            break
                await asyncio.sleep(0.1)
            await ownership.close()

    async def later(hosts, _world) -> None:
        await asyncio.sleep(6.0)
        async with Cell(hosts, session_timeout_ms=2_000) as cell:
            ownership = Ownership(cell, "shop", KeyRules(["/{kind}/{item}/{part}"]), "later", count=4)
            await ownership.agree()
            await ownership.start(Instance("later"))
            await ownership.ready()
            events.append("later")
            await asyncio.sleep(20.0)
            await ownership.drain()
            events.append("later has left")
            await ownership.close()

    in_calm_world(former, later)
    assert events == ["later", "later has left", "former"]


def test_no_run_starts_between_the_loss_of_a_lock_and_the_shards_reaction():
    """The session's deadline is still ahead, as when an operator has broken the lock."""
    started = []

    async def instance(hosts, _world) -> None:
        async with Cell(hosts) as cell:
            ownership = Ownership(cell, "shop", KeyRules(["/items/{item}"]), "a", count=1)
            await ownership.agree()
            await ownership.start(Instance("a"))
            await ownership.ready()
            [shard] = ownership.shards
            started.append(shard.may_start)
            shard._lock.acquisition.lose("its znode was deleted")
            started.append(shard.may_start)
            await ownership.close()

    in_calm_world(instance)
    assert started == [True, False]


@pytest.mark.fails_in_background
@pytest.mark.parametrize("steps", [["_take"], ["_look"], ["_serve"], ["_serve", "_give_back"]])
def test_a_shard_that_has_failed_does_not_queue_behind_its_own_lock(steps, monkeypatch, background_failures):
    async def instance(hosts, _world) -> None:
        async with Cell(hosts) as cell:
            ownership = Ownership(cell, "shop", KeyRules(["/items/{item}"]), "a", count=1)
            await ownership.agree()
            await ownership.start(Instance("a"))
            await asyncio.wait_for(ownership.ready(), 20)
            async with held(ownership, "/items/1"):
                assert await cell.lock("/shards/shop/owners/000").contenders() == ["a"]
            await ownership.close()

    for step in steps:
        fail_once(monkeypatch, Shard, step)
    in_calm_world(instance)
    assert len(background_failures) == 1
