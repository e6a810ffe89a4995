"""Locks that several clients may hold: readers-writer locks and semaphores."""

import asyncio

import pytest

from _waiting import PATIENCE_S
from client.client_systems import expire, wait_for_children
from synod.recipes import RWLock, Semaphore


async def test_readers_share_and_a_writer_excludes(hosts, client, root):
    """Two readers hold the lock together; a writer holds it alone."""
    one, two, three = [RWLock(await client(hosts), root) for _ in range(3)]
    first, second, writer = one.read(), two.read(), three.write()
    assert await first.acquire(blocking=False)
    assert await second.acquire(blocking=False)
    assert not await writer.acquire(blocking=False)
    await first.release()
    assert not await writer.acquire(blocking=False)
    await second.release()
    assert await writer.acquire(blocking=False)
    assert not await first.acquire(blocking=False)
    assert not await one.write().acquire(blocking=False)
    await writer.release()
    assert await first.acquire(blocking=False)


async def test_a_waiting_writer_is_not_starved_by_readers(hosts, client, root):
    """The lock is granted in the order of arrival, so a reader behind a waiting writer waits for it."""
    cell, other, third = [await client(hosts) for _ in range(3)]
    order = []

    async def hold(lock, name):
        async with lock:
            order.append(name)

    async with RWLock(cell, root).read():
        writing = asyncio.create_task(hold(RWLock(other, root).write(), "writer"))
        await wait_for_children(cell, root, 2)
        reading = asyncio.create_task(hold(RWLock(third, root).read(), "reader"))
        await wait_for_children(cell, root, 3)
        assert order == []
    await asyncio.gather(writing, reading)
    assert order == ["writer", "reader"]


async def test_a_writer_never_holds_with_others(local_hosts, client, root):
    """Readers and writers of four clients take turns."""
    readers, writers = set(), set()

    async def work(number):
        lock = RWLock(await client(local_hosts), root)
        for turn in range(6):
            if (turn + number) % 3:
                async with lock.read():
                    readers.add(number)
                    assert not writers
                    await asyncio.sleep(0.002)
                    assert not writers
                    readers.discard(number)
            else:
                async with lock.write():
                    assert not readers
                    assert not writers
                    writers.add(number)
                    await asyncio.sleep(0.002)
                    assert writers == {number}
                    assert not readers
                    writers.clear()

    await asyncio.gather(*map(work, range(4)))
    both = asyncio.Barrier(2)

    async def read():
        async with RWLock(await client(local_hosts), root).read():
            await both.wait()

    await asyncio.wait_for(asyncio.gather(read(), read()), PATIENCE_S)


async def test_a_semaphore_has_at_most_limit_holders(hosts, client, root):
    """Two of three hold it, and the third gets in when one leaves; a client that gives up leaves no contender."""
    cells = [await client(hosts) for _ in range(3)]
    leases = [Semaphore(cell, root, 2, identifier=str(n)) for n, cell in enumerate(cells)]
    assert await leases[0].acquire(blocking=False)
    assert await leases[1].acquire(blocking=False)
    assert not await leases[2].acquire(blocking=False)
    assert not await leases[2].acquire(timeout=0.05)
    assert await leases[0].contenders() == ["0", "1"]
    waiting = asyncio.create_task(leases[2].acquire())
    await wait_for_children(cells[0], root, 3)
    assert not waiting.done()
    await leases[0].release()
    assert await waiting
    assert await leases[2].contenders() == ["1", "2"]


async def test_a_semaphore_never_exceeds_its_limit(local_hosts, client, root):
    """Five clients share two places; the end of a session frees its place."""
    inside, most = set(), 0

    async def work(number):
        nonlocal most
        cell = await client(local_hosts)
        for _ in range(4):
            async with Semaphore(cell, root, 2):
                inside.add(number)
                most = max(most, len(inside))
                await asyncio.sleep(0.001)
                inside.discard(number)

    await asyncio.gather(*map(work, range(5)))
    assert most <= 2
    dying, heir = await client(local_hosts), await client(local_hosts)
    held = [Semaphore(dying, root, 2) for _ in range(2)]
    for lease in held:
        assert await lease.acquire(timeout=PATIENCE_S)
    assert all(lease.held for lease in held)
    waiting = asyncio.create_task(Semaphore(heir, root, 2).acquire())
    await wait_for_children(heir, root, 3)
    for _ in range(3):  # answers come in order: it has now seen the contenders before it
        await heir.exists(root)
    assert not waiting.done()
    await expire(dying, local_hosts)
    assert await waiting
    assert not any(lease.held for lease in held)


def test_a_semaphore_needs_a_limit_of_at_least_one():
    """With a limit of 0, every client would wait without end."""
    with pytest.raises(ValueError, match="at least one"):
        Semaphore(None, "/leases", 0)
