"""A list includes every acknowledged write through crashes, partitions and resets, and fails without a majority."""

import asyncio
import contextlib
from collections import Counter
from dataclasses import dataclass
from types import SimpleNamespace

import pytest

import synod
from framework.service.keys.saving.simulated_world import _use_one_bucket
from framework.service.shop_world import FAULTY_CELL, until
from framework.state.simulated_service import repeatable_writes
from synod.framework.state.changes import _feed_marks
from synod.sim import Plan, run


@dataclass
class Item:
    number: int = 0


class Lists:
    """One instance writes, and a client lists. Key n % 5 gets the number n, and every third write deletes its key."""

    def __init__(self, world, script):
        self.world, self.seen = world, Counter()
        self.possible = {f"/items/{key}": [None] for key in range(5)}  # each key's values since its last known write
        self.known = dict.fromkeys(self.possible, 0)
        self.number = 0
        world.process(self._writer, forever=True)
        world.process(self._lister, script)

    def _service(self):
        app = synod.Service("shop", cell=self.world.hosts, host="127.0.0.1", state=True, atomic=False, fenced=True)

        @app.writes(key="/items/{key}")
        async def put(key: int, number: int | None):
            synod.state().clear()
            if number is not None:
                synod.state()["number"] = number

        return app, put

    async def _writer(self):
        app, put = self._service()
        while True:
            with contextlib.suppress(synod.SynodError):
                await app.start()
                self.number += 1
                key, value = self.number % 5, self.number if self.number % 3 else None
                (values := self.possible[f"/items/{key}"]).append(value)
                await put(key, value)
                self.known[f"/items/{key}"] = len(values) - 1
                self.seen["writes"] += 1
            await asyncio.sleep(0.1)

    async def _lister(self, script):
        app, _ = self._service()
        self.view = app.view("/items/{key}", Item, index=["number"])
        await until(lambda: self.seen["writes"])
        while True:
            with contextlib.suppress(synod.NotApplied, synod.OutcomeUnknown):
                async with app.connect():
                    return await script(self)

    async def check(self):
        known = dict(self.known)
        listed = {key: item.number for key, item in (await self.view.find(order_by="number")).items}
        for key, values in self.possible.items():
            if listed.get(key) not in values[known[key] :]:
                self.world.violated(f"{key} is listed with {listed.get(key)}, but has {values[known[key] :]}")
        self.seen["lists"] += 1


def simulate(script, seed, plan, seconds):
    worlds, made = [], []

    def start(world):
        worlds.append(SimpleNamespace(world=world))
        made.append(Lists(world, script))

    with repeatable_writes(seed, worlds) as patch:
        _use_one_bucket(patch)
        patch.setattr(_feed_marks, "BUCKETS", ("00",))
        outcome = run(start, seed=seed, plan=plan, seconds=seconds, patience=120)
    assert outcome.violation is None
    return made[0].seen


async def list_constantly(lists):
    while lists.world.now < 20 or lists.seen["lists"] < 30:
        with contextlib.suppress(synod.Unavailable):
            await lists.check()
        await asyncio.sleep(lists.world.rng.random() / 4)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.thorough) for seed in range(1, 8))])
def test_lists_are_current_through_faults(seed):
    assert simulate(list_constantly, seed, FAULTY_CELL, 20)["writes"] > 10


async def lose_replicas(lists):
    machines = list(lists.world._world.machines.values())
    await lists.check()
    for machine in machines:  # one of them has the connection of the copy
        machine.kill(power_cut=False)
        writes = lists.seen["writes"]
        await until(lambda writes=writes: lists.seen["writes"] > writes + 1)
        await lists.check()
        machine.start()
        await asyncio.sleep(2)
    for machine in machines[1:]:
        machine.kill(power_cut=False)
    try:
        await lists.check()
    except synod.Unavailable:
        lists.seen["refused"] += 1
    for machine in machines[1:]:
        machine.start()
    writes = lists.seen["writes"]
    await until(lambda: lists.seen["writes"] > writes + 1)
    await lists.check()


@pytest.mark.slow
def test_a_list_survives_a_replica_and_fails_without_a_majority():
    seen = simulate(lose_replicas, 0, Plan.calm(), 1)
    assert (seen["lists"], seen["refused"]) == (5, 1)
