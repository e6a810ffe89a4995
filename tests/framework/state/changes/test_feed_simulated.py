"""A feed's copy has every acknowledged write after a barrier, and ends equal to the state, whatever events are lost.

The writes are a fixed list. Each one also increments a znode's version, so the state after any number of writes is known.
"""

import asyncio
import contextlib
import random
from collections import Counter
from functools import partial

import pytest

import synod
from framework.service.keys.saving.simulated_world import SEQUENTIAL_CELL, _use_one_bucket
from synod.formats.state import CELL, Layout, Location, StateValue
from synod.framework.state.cell import CellStore
from synod.framework.state.changes import Feed, _feed_marks, _key_tree
from synod.framework.state.location import StateOptions
from synod.framework.state.models import encode
from synod.sim import Simulation, run
from synod.wire import Create, Delete, SetData

LAYOUT = Layout("game")
KEYS = [*(f"/players/{number}" for number in range(12)), "/teams/red"]
WRITES = 120


class Game:
    """A writer, a consumer whose copy survives its crashes, and a saboteur who cuts the consumer off."""

    def __init__(self, world: Simulation, seed: int) -> None:
        self.world = world
        self.random = random.Random(seed)
        self.states: list[dict[str, dict]] = [{}]
        self.changes = [self._draw(number) for number in range(WRITES)]
        self.acknowledged = self.sent = 0
        self.copy: dict[str, tuple[dict, str]] = {}
        world.process(self._write)
        self.consumer = world.process(self._consume)
        world.process(self._sabotage)

    def _draw(self, number: int):
        key, state = self.random.choice(KEYS), self.random.choice([None, {}, {"n": number}, {"n": number}])
        before, path = self.states[-1], LAYOUT.key_path(key)
        if state is None and key in before:
            self.states.append({other: kept for other, kept in before.items() if other != key})
            return Delete(path)
        self.states.append(before | {key: state or {}})
        return (SetData if key in before else Create)(path, StateValue(b"0", None, encode(key, state or {})).encoded())

    async def _write(self) -> None:
        async with synod.connect(self.world.hosts) as cell:
            await CellStore(cell, "game").prepare()
            for path, data in (f"{LAYOUT.root}/location", Location(CELL).encode()), ("/writes", b""):
                with contextlib.suppress(synod.NodeExists):
                    await cell.create(path, data)
            while self.acknowledged < WRITES:
                await self._write_next(cell)
                await asyncio.sleep(self.random.choice([0, 0.05, 1.5]))

    async def _write_next(self, cell: synod.Cell) -> None:
        with contextlib.suppress(synod.SynodError):
            if (stat := await cell.exists("/writes")) is not None and (number := stat.version) < WRITES:
                self.sent = max(self.sent, number + 1)
                await cell.multi([SetData("/writes", b"", number), self.changes[number]])
                self.acknowledged = max(self.acknowledged, number + 1)
            elif stat is not None:
                self.acknowledged = WRITES

    async def _sabotage(self) -> None:
        while self.acknowledged < WRITES:
            await asyncio.sleep(self.random.uniform(2, 6))
            self.consumer.cut(length_s := self.random.choice([0.3, 1.0, 2.0, 9.0]))  # the last outlasts the session
            await asyncio.sleep(length_s)

    def stale_keys(self, writes: int) -> list[str]:
        """Return the keys whose copy is not a state that they had after this many writes, or later."""
        possible = self.states[writes : self.sent + 1]
        return [
            key
            for key in KEYS
            if self.copy.get(key, ({}, ""))[0]
            not in [state.get(key, {}) if key.startswith("/players/") else {} for state in possible]
        ]

    async def _consume(self) -> None:
        connect = partial(synod.connect, self.world.hosts, session_timeout_ms=6_000)
        async with connect() as cell, connect() as other:
            known = {key: etag for key, (_, etag) in self.copy.items()}
            feed = Feed(cell, connect, StateOptions(None, None), "game", "/players/", known)
            async with asyncio.TaskGroup() as tasks:
                following = tasks.create_task(self._follow(feed))
                while (writes := self.acknowledged) < WRITES - 20:  # the last writes must arrive without a barrier
                    await feed.barrier()
                    assert not self.stale_keys(writes), f"stale after a barrier: {self.stale_keys(writes)}"
                    await asyncio.sleep(self.random.choice([0.1, 1.0]))
                    if self.random.random() < 0.5:  # its event may still be on its way, from another replica
                        await self._write_next(other)
                while self.acknowledged < WRITES or self.stale_keys(WRITES):  # noqa: ASYNC110 -- simulated time
                    await asyncio.sleep(0.5)
                following.cancel()

    async def _follow(self, feed: Feed) -> None:
        async with contextlib.aclosing(feed.batches(rest_s=0.5)) as batches:
            async for batch in batches:
                await asyncio.sleep(self.random.choice([0, 0, 0.2]))
                for key, state, etag in batch:
                    assert etag != self.copy.get(key, ({}, ""))[1], f"{key} was reported without a change"
                    self.copy[key] = (state, etag)
                    if not state:
                        del self.copy[key]


@pytest.fixture
def seen(monkeypatch) -> Counter:
    """Count the ways in which feeds have recovered."""
    _use_one_bucket(monkeypatch)
    monkeypatch.setattr(_feed_marks, "BUCKETS", ("00",))
    monkeypatch.setattr(_key_tree, "WATCHES_PER_SESSION", 5)
    counts = Counter()

    def count(owner, name):
        original = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *given, **more: counts.update([name]) or original(*given, **more))

    count(_key_tree, "missed_events")
    count(Feed, "_scan")
    return counts


def check(seed: int, plan) -> None:
    assert run(lambda world: Game(world, seed), seed=seed, plan=plan, patience=200).violation is None, seed


@pytest.mark.slow
def test_a_copy_is_current_after_cuts_and_expired_sessions(seen):
    for seed in (seeds := range(4)):
        check(seed, SEQUENTIAL_CELL)
    assert seen["missed_events"] > len(seeds)
    assert seen["_scan"] > len(seeds), "no session has expired"


@pytest.mark.thorough
@pytest.mark.usefixtures("seen")
@pytest.mark.parametrize("seed", range(4))
def test_a_copy_is_current_under_all_faults(seed):
    check(seed, None)
