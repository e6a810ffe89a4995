"""`Cell.watch` reports a gap when a znode was created and deleted between two reads, and only then."""

import asyncio

import pytest

import synod
from client.recipes.recipes_world import in_calm_world
from synod.client import Create, Delete


@pytest.mark.parametrize("children", [False, True])
@pytest.mark.parametrize("watches_parent", [False, True])
def test_a_watch_reports_a_znode_that_came_and_went(children, watches_parent):
    """With a watch on the parent, one transaction causes two events, and only the last one has the zxid."""
    steps = [("c", False), ("d", False), ("cdc", True), ("dcd", True), ("cd", True), ("c", False), ("dc", True)]
    seen = []

    async def main(hosts, _world) -> None:
        async with synod.connect(hosts) as cell, synod.connect(hosts) as writer:
            await writer.create("/parent")
            changes = cell.watch("/parent/a", children=children)
            await anext(changes)
            for writes, _ in steps:
                if watches_parent:
                    await cell.children("/parent", watch=lambda _event: None)
                for write in writes:
                    await writer.multi([(Create if write == "c" else Delete)("/parent/a")])
                await writer.set("/", b"an unrelated write")
                change = await asyncio.wait_for(anext(changes), 5.0)
                assert (change.stat is not None) == writes.endswith("c")
                seen.append((writes, change.gap))

    in_calm_world(main)
    assert seen == steps
