"""Releases that are completed after any error, lost claims, and the limit of watches."""

import asyncio
import contextlib
import random

import pytest

from _waiting import wait_until
from client.client_systems import wait_for_children
from client.recipes.recipes_world import in_calm_world
from synod.base import (
    LocalProtocolError,
    LockLost,
    NoAuth,
    NoNode,
    NotReadOnly,
    OperationTimeout,
    OutcomeUnknown,
    QuotaExceeded,
    SystemFailure,
)
from synod.client import CREATOR_ACL, Unavailable, connect
from synod.client.znodes._waiting import wait_changed
from synod.core.tree import _watches
from synod.recipes import Barrier, Cache, DoubleBarrier, Election, Queue, RWLock, Semaphore

# -- releases ---------------------------------------------------------------------------------------------


async def release_lock(cell, root):
    lock = cell.lock(root)
    await lock.acquire()
    return lock.release, root


async def release_semaphore(cell, root):
    lease = Semaphore(cell, root, 2)
    await lease.acquire()
    return lease.release, root


async def consume_item(cell, root):
    await Queue(cell, root).put(b"")
    return (await Queue(cell, root).take()).consume, f"{root}/taken"


async def release_item(cell, root):
    await Queue(cell, root).put(b"")
    return (await Queue(cell, root).take()).release, f"{root}/taken"


async def leave_barrier(cell, root):
    barrier = DoubleBarrier(cell, root, 1)
    await barrier.enter()
    return barrier.leave, root


ENDINGS = [release_lock, release_semaphore, consume_item, release_item, leave_barrier]


@pytest.mark.parametrize("error", [QuotaExceeded, NotReadOnly, SystemFailure, NoAuth, OutcomeUnknown, Unavailable])
@pytest.mark.parametrize("begin", ENDINGS)
async def test_a_release_is_retried_after_every_error(local_hosts, client, root, monkeypatch, begin, error):
    """It ends only when the znode is deleted or the session is over."""
    cell = await client(local_hosts)
    end, directory = await begin(cell, root)
    refused = []

    def refusing(work):
        async def refuse(*arguments, **options):
            if len(refused) < 2:
                refused.append(arguments)
                raise error("not now")
            return await work(*arguments, **options)

        return refuse

    for name in ("delete", "multi"):
        monkeypatch.setattr(cell, name, refusing(getattr(cell, name)))
    await end()
    await wait_for_children(cell, directory, 0)
    assert len(refused) == 2


async def test_an_item_that_could_not_be_consumed_in_time_is_consumed_later(local_hosts, client, root, monkeypatch):
    """The caller gets an error with an unknown outcome. Calling `consume` again waits on; `release` is refused."""
    cell = await client(local_hosts)
    queue = Queue(cell, root)
    await queue.put(b"a")
    item = await queue.take()
    multi, room = cell.multi, asyncio.Event()

    async def full(changes, **options):
        if not room.is_set():
            raise NotReadOnly("no room on the disks")
        return await multi(changes, **options)

    monkeypatch.setattr(cell, "multi", full)
    cell.timeout = 0.05
    with pytest.raises(OperationTimeout, match="no room"):
        await item.consume()
    assert not item.is_valid
    with pytest.raises(LocalProtocolError, match="consumed"):
        await item.release()
    cell.timeout = 10.0
    room.set()
    await item.consume()
    assert await queue.size() == 0
    with pytest.raises(LocalProtocolError, match="consumed"):
        await item.consume()


async def test_an_error_of_the_body_wins_over_that_of_giving_back(local_hosts, relay, client, root):
    """The bodies of an item and of a double barrier raise while the cell cannot be reached."""
    cell, direct = await client(relay.hosts), await client(local_hosts)
    await Queue(direct, f"{root}/q").put(b"")
    item, barrier = await Queue(cell, f"{root}/q").take(), DoubleBarrier(cell, f"{root}/b", 1)
    await barrier.enter()
    cell.timeout = 0.05
    relay.cut()

    async def fail_in(manager):
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_exit(manager)
            raise ZeroDivisionError

    for manager in (item, barrier):
        with pytest.raises(ZeroDivisionError):
            await fail_in(manager)


# -- claims -----------------------------------------------------------------------------------------------


async def test_a_claim_that_an_operator_deletes_is_lost(local_hosts, client, root):
    """Another client gets the item, and the former consumer cannot remove it."""
    one, two = await client(local_hosts), await client(local_hosts)
    await Queue(one, root).put(b"a")
    first = await Queue(one, root).take()
    await two.delete(f"{root}/taken/{first.name}")
    second = await Queue(two, root).take()
    await asyncio.wait_for(first.lost.wait(), 10)
    assert not first.is_valid
    with pytest.raises(LockLost, match="deleted"):
        first.check()
    with pytest.raises(NoNode):
        await first.consume()
    assert second.is_valid
    assert await Queue(two, root).size() == 1
    await second.consume()


# -- watches ----------------------------------------------------------------------------------------------


async def use_lock(cell, path, chance):
    async with cell.lock(path):
        await asyncio.sleep(chance.random() * 0.01)


async def use_election(cell, path, chance):
    async with Election(cell, path):
        await asyncio.sleep(chance.random() * 0.01)


async def use_rwlock(cell, path, chance):
    lock = RWLock(cell, path)
    async with lock.read() if chance.random() < 0.5 else lock.write():
        await asyncio.sleep(chance.random() * 0.01)


async def use_semaphore(cell, path, chance):
    async with Semaphore(cell, path, 1):
        await asyncio.sleep(chance.random() * 0.01)


async def use_barrier(cell, path, chance):
    barrier = Barrier(cell, f"{path}-{chance.randrange(1_000_000)}")
    await barrier.create()
    waiting = asyncio.create_task(barrier.wait())
    await asyncio.sleep(chance.random() * 0.005)
    await barrier.remove()
    await waiting


async def use_double_barrier(cell, path, chance):
    async with DoubleBarrier(cell, path, 2, identifier="x"):
        pass


async def use_queue(cell, path, chance):
    queue = Queue(cell, path)
    await queue.put(b"")
    async with await queue.take():
        await asyncio.sleep(chance.random() * 0.005)


async def use_cache(cell, path, chance):
    name = str(chance.randrange(1_000_000))
    async with Cache(cell, path, depth=2) as cache:
        await cell.create(f"{path}/{name}/below", makepath=True)
        await cache.wait_until(lambda view: f"{name}/below" in view)
        await cell.delete(f"{path}/{name}", recursive=True)
        await cache.wait_until(lambda view: name not in view)


@pytest.mark.parametrize(
    "use", [use_cache, use_lock, use_election, use_rwlock, use_semaphore, use_barrier, use_double_barrier, use_queue]
)
def test_a_recipe_that_is_used_for_long_leaves_no_watches(monkeypatch, use):
    """A replica limits the watches of one connection, in this test to ten."""
    monkeypatch.setattr(_watches, "WATCHES_PER_CONNECTION_MAX", 10)

    async def work(hosts, world):
        chance = random.Random(str(world.now))
        async with connect(hosts) as cell:
            for _ in range(25):
                await use(cell, "/used/for/long", chance)

    in_calm_world(work, work)


def test_waiting_for_a_znode_that_is_gone_leaves_no_watch():
    """No event would ever remove it from the replica."""

    async def work(hosts, _world):
        async with connect(hosts) as cell:
            assert await wait_changed(cell, "/gone")
            assert cell._session.watches.abandoned == 0

    in_calm_world(work)


async def test_a_contender_that_an_acl_hides_is_waited_for(local_hosts, client, root):
    """Another client's contender has an ACL of its own; the waiting client still notices when it leaves."""
    other, cell = await client(local_hosts), await client(local_hosts)
    await other.add_auth("digest", "other:secret")
    hidden = CREATOR_ACL
    await other.ensure_path(root)
    held = await other.create(f"{root}/x__lock__", ephemeral=True, sequential=True, acl=hidden)
    waiting = asyncio.create_task(cell.lock(root).acquire())
    await wait_for_children(cell, root, 2)
    await wait_until(lambda: len(cell._session.watches) == 1, "the watch")
    assert not waiting.done()
    await other.delete(held)
    assert await asyncio.wait_for(waiting, 10)
