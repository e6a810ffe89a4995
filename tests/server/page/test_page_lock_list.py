"""The dashboard and `synod locks` list every lock of the user's, and none of synod's own."""

import asyncio

from page_world import replica

import synod
from _cells import synod as typed
from synod.server.page._routes import LOCKS_MAX

INTERNAL = ("/shards/shop/owners/0a3", "/shards/shop/planner", "/jobs/shop/feed/leader", "/test/shards/shop/owners/000")


async def contend(cell: synod.Cell, *paths: str) -> None:
    for path in paths:
        await cell.create(f"{path}/x__lock__", b"worker", ephemeral=True, sequential=True, makepath=True)


async def test_internal_locks_are_neither_listed_nor_counted(tmp_path):
    """Not even while an instance waits for a shard. A search for their path still finds them."""
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        await contend(cell, *INTERNAL, *INTERNAL[:2], "/shards/mine", "/locks/busy", "/locks/busy")
        found, now = await running.page("locks"), await running.page("now")
        assert [[one["path"] for one in found[key]] for key in ("locks", "idle_locks")] == [
            ["/locks/busy"],
            ["/shards/mine"],
        ]
        assert (found["total"], found["idle"], now["held"], now["waiting"]) == (2, 1, 2, 1)
        assert (await running.page("locks?find=worker"))["total"] == 2
        assert (await running.page("locks?find=/shards/shop/owners"))["total"] == 2
        said = (await asyncio.to_thread(typed, "locks", cell=running.hosts)).stdout
        assert [line.split()[0] for line in said.splitlines()] == ["lock", "/locks/busy", "/shards/mine"]


async def test_the_pages_have_each_lock_once_and_the_command_counts_the_rest(tmp_path):
    """Locks with waiters come first. A lock below a directory that the viewer may not list is on no page."""
    paths = [f"/locks/{number}" for number in range(2 * LOCKS_MAX + 7)]
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        await contend(cell, "/hidden/lock", *paths, *paths[-3:])
        await cell.set_acl("/hidden", [synod.client.ACL(synod.client.PERM_ALL, "digest", "anna:" + "x" * 28)])
        pages = [await running.page(f"locks?offset={offset}") for offset in range(0, len(paths), LOCKS_MAX)]
        listed = [one["path"] for page in pages for one in (*page["locks"], *page["idle_locks"])]
        assert listed == [*paths[-3:], *paths[:-3]]
        assert len(pages[0]["idle_locks"]) == LOCKS_MAX - 3, "a gap would reveal the hidden lock"
        assert {page["total"] for page in pages} == {len(paths)}
        said = (await asyncio.to_thread(typed, "locks", cell=running.hosts)).stdout
        assert f"\n{LOCKS_MAX + 7} more locks are held" in said
