"""An operator drains an instance that owns keys."""

import asyncio

import synod
from synod.formats.services import Instance
from synod.framework.directory import KeyRules
from synod.framework.shards import DRAINS, Ownership

RULES = KeyRules(("/items/{id}",))


async def owned(cell: synod.Cell, name: str) -> Ownership:
    """Start an instance."""
    ownership = Ownership(cell, "shop", RULES, name, count=4)
    await ownership.agree()
    await ownership.start(Instance(name, f"127.0.0.1:{len(name)}"))
    await ownership.ready()
    return ownership


async def test_a_drained_instance_gives_its_keys_to_the_others():
    """It takes none until the operator takes the wish back, and without another instance it keeps them."""
    with synod.local() as local:
        async with local.connect() as one, local.connect() as two, asyncio.timeout(60):
            first = await owned(one, "a")
            await one.create(f"{DRAINS}/shop/a", makepath=True)
            while first.directory.instances["a"].weight:
                await first.directory.changed()
            assert not first.is_drained, "there is no other instance"
            assert len(first.directory.table.shards_of("a")) == 4
            second = await owned(two, "bb")
            while len(second.directory.table.shards_of("bb")) < 4:
                await second.directory.changed()
            assert first.is_drained
            assert first.is_ready
            await one.delete(f"{DRAINS}/shop/a")
            while not first.directory.instances["a"].weight:
                await first.directory.changed()
            assert not first.is_drained
            await first.close()
            await second.close()
