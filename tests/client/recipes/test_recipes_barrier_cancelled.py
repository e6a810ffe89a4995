"""A member of a double barrier whose call is cut short: what it leaves in the background disturbs no later round."""

import asyncio
import contextlib

import pytest

import synod
from synod.sim import Plan, run


async def until(world, moment):
    await asyncio.sleep(moment - world.now)


def holds(scenario, seed, replicas=3):
    assert run(scenario, seed=seed, plan=Plan.calm(replicas=replicas), seconds=1, patience=30).violation is None


def test_the_end_of_a_round_does_not_delete_the_next_one():
    """A body raises, and its process stands still between reading `ready` and deleting it."""
    for later, pause_ms in ((later, ms) for later in (0.004, 0.006) for ms in range(8, 17)):

        def scenario(world, later=later, pause_ms=pause_ms):
            async def member(name):
                async with synod.connect(world.hosts) as cell:
                    barrier = synod.DoubleBarrier(cell, "/round", 2, identifier=name)
                    with contextlib.suppress(ValueError):
                        async with barrier:
                            await until(world, 5 if name == "A" else 5 + later)
                            if name == "A":
                                raise ValueError
                    async with barrier:
                        pass

            async def pause():
                await until(world, 5 + pause_ms / 1000)
                first.pause(0.05)

            first = world.process(member, "A", name="A")
            world.process(member, "B", name="B")
            world.process(pause)

        holds(scenario, 2)


def test_a_member_that_enters_again_counts_once():
    """Its first `enter` was cancelled before it knew its znode. Two members must not begin a round of three."""
    entered = []

    def scenario(world):
        async def twice():
            async with synod.connect(world.hosts) as cell:
                await cell.ensure_path("/round")
                barrier = synod.DoubleBarrier(cell, "/round", 3)
                await until(world, 5)
                with pytest.raises(TimeoutError):
                    async with asyncio.timeout(0.001):
                        await barrier.enter()
                asyncio.get_running_loop().call_later(0.0005, process.pause, 0.05)
                entered.append(await barrier.enter(timeout=2))

        async def once():
            async with synod.connect(world.hosts) as cell:
                await until(world, 5.01)
                entered.append(await synod.DoubleBarrier(cell, "/round", 3).enter(timeout=2))

        process = world.process(twice)
        world.process(once)

    holds(scenario, 0)
    assert entered == [False, False]


def test_members_that_are_cancelled_at_any_moment_leave_nothing():
    """Also if the round has just begun with them."""
    left = []
    for ms in range(8, 26):

        def scenario(world, ms=ms):
            async def member():
                async with synod.connect(world.hosts) as cell:
                    await until(world, 5)
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(ms / 1000), synod.DoubleBarrier(cell, "/round", 2):
                            pass
                    await asyncio.sleep(1)
                    with contextlib.suppress(synod.NoNode):
                        left.extend(await cell.children("/round"))

            world.process(member)
            world.process(member)

        holds(scenario, 1, replicas=1)
    assert not left
