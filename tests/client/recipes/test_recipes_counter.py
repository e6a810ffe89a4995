"""The counter: every change is applied exactly once, also when others change it at the same time."""

import asyncio

import pytest

from _waiting import wait_until
from synod.base import BadArguments, OutcomeUnknown
from synod.recipes import Counter


async def test_no_increment_is_lost(hosts, client, root):
    """Four clients add ten times each: the sum is right, and each call returned another number."""

    async def work():
        counter = Counter(await client(hosts), f"{root}/deep/counter")
        return [await counter.add() for _ in range(10)]

    seen = await asyncio.gather(*(work() for _ in range(4)))
    assert sorted(number for numbers in seen for number in numbers) == list(range(1, 41))
    counter = Counter(await client(hosts), f"{root}/deep/counter")
    assert await counter.value() == 40
    assert await counter.add(-50) == -10
    assert await counter.value() == -10


async def test_a_missing_counter_is_zero(local_hosts, client, root):
    """Reading creates no znode, an empty one is zero as well, and a value that is no number is refused and kept."""
    cell = await client(local_hosts)
    counter = Counter(cell, root)
    assert await counter.value() == 0
    assert await cell.exists(root) is None
    await cell.create(root)
    assert await counter.add(3) == 3
    await cell.set(root, b"three")
    with pytest.raises(BadArguments, match="not an integer"):
        await counter.add()
    assert (await cell.get(root))[0] == b"three"


@pytest.mark.parametrize("there", [False, True])
async def test_a_change_whose_reply_was_lost_is_never_counted_twice(local_hosts, relay, client, root, there):
    """It was applied, and others may have changed the number since: the error says that the outcome is unknown."""
    cell, direct = await client(relay.hosts), await client(local_hosts)
    if there:
        await Counter(direct, root).add(1)
    before = await Counter(direct, root).value()
    read = cell.get

    async def get(path, **options):
        try:
            return await read(path, **options)
        finally:
            relay.hold_answers()

    cell.get = get
    task = asyncio.create_task(Counter(cell, root).add(10))

    async def happened():
        return await Counter(direct, root).value() == before + 10

    await wait_until(happened, "the change")
    cell.get = read
    relay.cut()
    relay.mend()
    with pytest.raises(OutcomeUnknown, match="may or may not have been added"):
        await task
    assert await Counter(direct, root).value() == before + 10


async def test_a_change_that_was_not_sent_is_retried(local_hosts, relay, client, root):
    """The connection breaks before the request is sent, and the number is still the same."""
    cell, direct = await client(relay.hosts), await client(local_hosts)
    await Counter(direct, root).add(1)
    submit = cell.set

    async def lost(*arguments, **options):
        cell.set = submit
        cell._driver._protocol.transport.pause_reading()
        cell._driver._protocol.transport.write = lambda _data: None  # the request is not sent
        task = asyncio.ensure_future(submit(*arguments, **options))
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        relay.cut()
        cell._driver._protocol.transport.abort()
        relay.mend()
        return await task

    cell.set = lost
    assert await asyncio.wait_for(Counter(cell, root).add(10), 10) == 11
    assert await Counter(direct, root).value() == 11
