"""Runs that share a timer are each cancelled at their own time."""

import asyncio
from functools import partial

import pytest

from client.recipes.recipes_world import in_calm_world
from synod.framework.shards._deadlines import Deadlines


def test_each_run_is_late_at_its_own_time():
    """Also if the run that has started the timer has ended, and after a time without any run."""

    async def main(_hosts, _world):
        loop = asyncio.get_running_loop()
        deadlines, began, late = Deadlines(10.0), loop.time(), {}
        runs = {name: partial(lambda name: late.update({name: loop.time() - began}), name) for name in "abcde"}
        for name in "abcd":
            deadlines.add(runs[name])
            await asyncio.sleep(1)
        deadlines.discard(runs["a"], None)
        deadlines.discard(runs["c"], None)
        await asyncio.sleep(26)
        deadlines.add(runs["e"])
        await asyncio.sleep(20)
        assert late == pytest.approx({"b": 11, "d": 13, "e": 40}, abs=0.01)

    in_calm_world(main)
