"""Recipes with many concurrent callers: the number of requests for each caller does not grow with the crowd."""

import asyncio

import pytest

import synod
from _waiting import PATIENCE_S, wait_until
from client.client_systems import wait_for_children
from client.recipes.recipes_world import in_calm_world
from synod.client import ACL, PERM_DELETE, Unavailable
from synod.client.protocol._session import Session
from synod.recipes import Counter, DoubleBarrier, Semaphore

CALLERS = 60


@pytest.fixture
def requests(monkeypatch):
    """The requests that all clients send."""
    sent, send = [], Session._send

    def count(session, pending):
        sent.append(pending)
        send(session, pending)

    monkeypatch.setattr(Session, "_send", count)
    return sent


async def test_the_additions_of_one_client_do_not_conflict(local_hosts, client, root, requests):
    """Each takes one read and one write, also with a `Counter` for each call."""
    cell = await client(local_hosts)
    await cell.create(root)
    requests.clear()
    numbers = await asyncio.gather(*(Counter(cell, root).add() for _ in range(CALLERS)))
    assert sorted(numbers) == list(range(1, CALLERS + 1))
    assert len(requests) <= 3 * CALLERS


async def test_a_canceled_addition_passes_its_turn_on(local_hosts, client, root):
    counter = Counter(await client(local_hosts, timeout=10 * PATIENCE_S), root)
    running, waiting, last = (asyncio.create_task(counter.add(amount)) for amount in (100, 10, 1))
    await asyncio.sleep(0)
    running.cancel()
    waiting.cancel()
    assert await asyncio.wait_for(last, PATIENCE_S) == 1


def test_each_addition_fails_within_the_timeout_in_an_outage():
    """The calls begin before the client notices the outage, so they wait for their turns."""
    durations = []

    async def add(cell, after_s):
        await asyncio.sleep(after_s)
        clock = asyncio.get_running_loop().time
        began = clock()
        with pytest.raises(Unavailable):
            await Counter(cell, "/visits").add()
        durations.append(clock() - began)

    async def main(hosts, world):
        async with synod.connect(hosts, timeout=4) as cell:
            next(iter(world.processes.values())).cut(30)
            await asyncio.gather(*(add(cell, number / 10) for number in range(10)))

    in_calm_world(main)
    assert durations == pytest.approx([4] * 10, abs=0.1)


async def test_a_release_of_a_semaphore_does_not_wake_all_waiters(local_hosts, client, root, requests):
    cell = await client(local_hosts)
    slots = [Semaphore(cell, root, 2) for _ in range(CALLERS)]
    acquiring = []
    for slot in slots:
        acquiring.append(asyncio.create_task(slot.acquire()))
        await wait_for_children(cell, root, len(acquiring))
    requests.clear()
    for slot, acquired in zip(slots, acquiring, strict=True):
        assert await acquired
        await slot.release()
    assert len(requests) <= 12 * CALLERS


async def test_a_waiter_of_a_large_semaphore_sends_few_requests(local_hosts, client, root, requests):
    """With a request for each slot, a crowd of waiters would fill the client's queue."""
    cell = await client(local_hosts)
    await cell.create(root)
    earlier = await asyncio.gather(
        *(cell.create(f"{root}/other__lease__", ephemeral=True, sequential=True) for _ in range(2 * CALLERS))
    )
    requests.clear()
    acquiring = asyncio.create_task(Semaphore(cell, root, CALLERS).acquire())
    await wait_until(lambda: len(cell._session.watches), "the watches")
    assert len(requests) <= 5
    await asyncio.gather(*map(cell.delete, earlier[: CALLERS + 1]))
    assert await asyncio.wait_for(acquiring, PATIENCE_S)


@pytest.mark.parametrize("is_hidden", [False, True])
@pytest.mark.parametrize("staying", range(6))
async def test_a_late_waiter_gets_a_slot_whichever_contender_stays(local_hosts, client, root, staying, is_hidden):
    """It watches only the contenders just before it, or the directory if an ACL hides those."""
    cell = await client(local_hosts)
    await cell.create(root)
    acl = {"acl": [ACL(PERM_DELETE, "world", "anyone")]} if is_hidden else {}
    earlier = [await cell.create(f"{root}/other__lease__", ephemeral=True, sequential=True, **acl) for _ in range(6)]
    acquiring = asyncio.create_task(Semaphore(cell, root, 2).acquire())
    await wait_until(lambda: len(cell._session.watches), "the watches")
    for path in earlier[:staying] + earlier[staying + 1 :]:
        assert not acquiring.done()
        await cell.delete(path)
    assert await asyncio.wait_for(acquiring, PATIENCE_S)


@pytest.mark.parametrize("identifier", ["", "worker-{}"])
async def test_only_the_last_member_of_a_barrier_reads_all_members(local_hosts, client, root, requests, identifier):
    """The members arrive together, as they do after a round that they have left together."""
    cell = await client(local_hosts)
    await cell.create(root)
    members = [DoubleBarrier(cell, root, CALLERS, identifier=identifier.format(number)) for number in range(CALLERS)]
    requests.clear()
    assert all(await asyncio.gather(*(member.enter() for member in members)))
    assert len(requests) <= 12 * CALLERS


async def test_members_that_share_an_identifier_enter_together(local_hosts, client, root):
    """The last member counts the earlier ones only after they have confirmed their znodes."""
    cell = await client(local_hosts)
    entering = [DoubleBarrier(cell, root, 4, identifier=name).enter(timeout=PATIENCE_S) for name in "abab"]
    assert all(await asyncio.gather(*entering))


async def test_a_member_confirms_its_znode_for_a_later_one_without_a_checksum(local_hosts, client, root):
    """That member may have the same identifier, and would then wait for the confirmation forever."""
    cell = await client(local_hosts)
    entering = asyncio.create_task(DoubleBarrier(cell, root, 2, identifier="worker").enter())
    await wait_for_children(cell, root, 1)
    await cell.create(f"{root}/0123456789abcdef__member__", b"worker", ephemeral=True, sequential=True)
    assert await asyncio.wait_for(entering, PATIENCE_S)
