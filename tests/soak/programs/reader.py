"""The reader of the soak test. For each line of its input, it reads new keys with `max_age`, and prints a line.

One system's cache is limited by its entries, and the other's by its bytes. Both are full after every round, so that filling them
never looks like growth. A wrong result ends the process.
"""

import asyncio
import contextlib
import sys
import uuid

import synod

MAX_AGE_S = 0.2
BATCH = 100


class Reader:
    """A system whose cache has room for fewer than `overflow` keys of `key_length`.

    A cache takes in only 1 MiB of a burst. `burst` keys must fit into that, or it would fill over many rounds.
    """

    def __init__(self, system, cell, *, key_length, overflow, burst):
        self.system, self._key_length, self._overflow, self._burst = system, key_length, overflow, burst
        self._is_full = False
        cell.add_listener(self._on_state)

    def _on_state(self, _state):
        self._is_full = False  # a new connection starts with an empty cache

    async def expect(self, values):
        found = await asyncio.gather(*(self.system.read(key, max_age=MAX_AGE_S) for key in values))
        assert found == [*values.values()], (found, values)

    async def evict(self):
        """Replace a tenth of the cache by absent keys, or all of it if it was not full."""
        count, self._is_full = self._overflow // 10 if self._is_full else self._overflow, True
        for _ in range(count // self._burst):
            keys = [f"absent/{uuid.uuid4().hex}".ljust(self._key_length, "x") for _ in range(self._burst)]
            await self.expect(dict.fromkeys(keys))


async def change_cached_keys(reader, other):
    """Replace the keys of the last round. A system sees its own writes at once, and the other's after the age."""
    old = dict.fromkeys(await reader.system.keys("sku/"))
    new = {f"sku/{uuid.uuid4().hex}": uuid.uuid4().hex * 30 for _ in range(BATCH)}
    await reader.expect(dict.fromkeys(new))
    await reader.system.write_many(old | new)
    await reader.expect(old | new)
    changed = {key: value.upper() for key, value in new.items()}
    await other.write_many(changed)
    await asyncio.sleep(MAX_AGE_S)
    await reader.expect(changed)
    assert await reader.system.items("sku/") == sorted(changed.items())


async def outlive_keys(reader):
    values = {f"offer/{uuid.uuid4().hex}": number for number in range(10)}
    await reader.system.write_many(values, ttl_s=1)
    async with asyncio.timeout(60):
        for key, value in values.items():
            while (found := await reader.system.read(key, max_age=MAX_AGE_S)) is not None:
                assert found == value, (key, found)
                await asyncio.sleep(MAX_AGE_S)


async def watch_briefly(system):
    """Each key is a prefix that nobody has watched before."""
    for key, value in await system.items("sku/"):
        async with contextlib.aclosing(system.watch(prefix=key)) as changes:
            assert await anext(changes) == (key, value)


async def retry(step, *arguments):
    """A busy machine may cause an election."""
    for _ in range(5):
        with contextlib.suppress(synod.SynodError):  # the last attempt raises it
            return await step(*arguments)
        await asyncio.sleep(1)
    return await step(*arguments)


async def main(hosts):
    async with contextlib.AsyncExitStack() as stack:

        async def open_reader(**sizes):
            cell = await stack.enter_async_context(synod.connect(hosts))
            system = synod.AsyncDistributedSystem(["a", "b", "c"], cell, namespace="reader")
            return Reader(await stack.enter_async_context(system), cell, **sizes)

        reader = await open_reader(key_length=0, overflow=12_000, burst=100)
        other = await open_reader(key_length=4_000, overflow=2_000, burst=25)
        await reader.system.write("lasting/key", 1)
        lasting = reader.system.watch(prefix="lasting/")  # keeps the connection of the brief watches open
        await anext(lasting)
        while await asyncio.to_thread(sys.stdin.readline):
            await retry(change_cached_keys, reader, other.system)
            await retry(outlive_keys, reader)
            await retry(watch_briefly, reader.system)
            await retry(reader.evict)
            await retry(other.evict)
            print("done", flush=True)


asyncio.run(main(sys.argv[1]))
