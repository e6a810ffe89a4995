"""Clients of one semaphore that pass different limits: no holder has more company than it allows."""

import asyncio
import contextlib

from kazoo.client import KazooClient

import synod
from _waiting import PATIENCE_S
from client.client_systems import wait_for_children
from synod.client import BlockingLock
from synod.recipes import Semaphore


async def test_the_smallest_limit_applies_until_its_client_leaves(hosts, client, root):
    """A deploy raises the limit from 1 to 3."""
    cell = await client(hosts)
    old, new = Semaphore(cell, root, 1), [Semaphore(cell, root, 3) for _ in range(4)]
    assert await old.acquire(blocking=False)
    assert not await new[0].acquire(blocking=False)
    assert not await new[0].acquire(timeout=0.05)
    waiting = [asyncio.create_task(one.acquire()) for one in new[:3]]
    await wait_for_children(cell, root, 4)
    await old.release()
    assert all(await asyncio.wait_for(asyncio.gather(*waiting), PATIENCE_S))
    assert not await new[3].acquire(blocking=False)


async def test_a_waiter_with_a_smaller_limit_is_not_overtaken(local_hosts, client, root):
    """A deploy lowers the limit from 3 to 1. Otherwise the later client would still hold when the waiter gets its turn."""
    cell = await client(local_hosts)
    holder, strict, later = (Semaphore(cell, root, limit) for limit in (3, 1, 3))
    assert await holder.acquire()
    waiting = asyncio.create_task(strict.acquire())
    await wait_for_children(cell, root, 2)
    assert not await later.acquire(blocking=False)
    await holder.release()
    assert await waiting


async def test_a_contender_that_states_no_limit_takes_one_slot(local_hosts, client, root):
    """Its name must not let the others exceed their limit."""
    cell = await client(local_hosts)
    await cell.create(f"{root}/app.host.1.1-0123456789abcdef__lease__", ephemeral=True, sequential=True, makepath=True)
    first, second = Semaphore(cell, root, 2), Semaphore(cell, root, 2)
    assert await first.acquire(blocking=False)
    assert not await second.acquire(blocking=False)


def test_holders_of_kazoo_count_with_their_limit(local_hosts, root):
    """kazoo counts every child of the directory, and so it counts synod's holders too."""
    kazoo = KazooClient(local_hosts)
    with contextlib.closing(kazoo), contextlib.ExitStack() as stack, synod.BlockingCell(local_hosts) as cell:
        kazoo.start()
        stack.callback(kazoo.stop)
        theirs = kazoo.Semaphore(root, max_leases=2)
        first, second = (BlockingLock(cell, Semaphore(cell.cell, root, 3)) for _ in range(2))
        assert theirs.acquire(blocking=False)
        assert first.acquire(blocking=False)
        assert not second.acquire(blocking=False)
        assert not kazoo.Semaphore(root, max_leases=2).acquire(blocking=False)
        theirs.release()
        assert second.acquire(blocking=False)
