"""A task that keeps failing runs once for each backoff, although its sender and the owner of its shard both deliver it."""

import asyncio
from collections import Counter

import pytest

from framework.tables.turns_world import simulate

pytestmark = pytest.mark.slow

NAMES = "abcdefgh"


@pytest.mark.parametrize("seconds", [0.0, 0.05])
def test_a_failing_task_is_not_taken_for_a_crash(seconds):
    async def send(instance):
        for name in NAMES:
            instance.fail.send(name, seconds)

    async def script(bank):
        await bank.once("send", send)
        await asyncio.sleep(50)  # virtual time; the attempts begin after 0, 1, 3, 7, 15, 31 and 63 s

    bank = simulate(script)
    runs = Counter(name for instance in bank.instances.values() for name in instance.failures)
    assert runs == dict.fromkeys(NAMES, 6)
