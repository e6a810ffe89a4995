"""The queue: items come in order, to one consumer at a time, at least once, and exactly once if nothing fails."""

import asyncio
import contextlib
from collections import Counter
from itertools import pairwise

import pytest

from _waiting import PATIENCE_S, wait_until
from client.client_systems import expire, left_in, wait_for_children
from client.recipes.recipes_world import in_calm_world
from synod.base import (
    BadArguments,
    LocalProtocolError,
    LockLost,
    NoNode,
    NotReadOnly,
    OperationTimeout,
    QuotaExceeded,
    SessionExpired,
)
from synod.client import Unavailable, connect
from synod.client.protocol import _session
from synod.client.znodes._directory import NUMBER_RENEW
from synod.recipes import Queue


async def test_items_come_by_priority_and_then_in_order(hosts, client, root):
    """Urgent items come first, then the oldest; items that were put together stay together."""
    cell = await client(hosts)
    queue = Queue(cell, root)
    assert await queue.size() == 0
    await queue.put(b"a")
    await queue.put_all([b"b", b"c"])
    await queue.put(b"urgent", priority=1)
    assert await queue.size() == 4
    order = []
    for _ in range(4):
        async with await queue.take() as item:
            order.append(item.data)
    assert order == [b"urgent", b"a", b"b", b"c"]
    assert await queue.size() == 0
    assert await left_in(cell, f"{root}/taken") == []


async def test_each_item_is_delivered_once(hosts, client, root):
    """Three consumers take thirty items while these are put: none comes twice, and none is left out."""
    done = []
    producer = Queue(await client(hosts), root)

    async def work():
        async for item in Queue(await client(hosts), root):
            async with item:
                done.append(item.data)
                await asyncio.sleep(0)

    workers = [asyncio.create_task(work()) for _ in range(3)]
    for n in range(30):
        await producer.put(b"%d" % n)
    await wait_until(lambda: len(done) >= 30, "thirty items")

    async def empty():
        return await producer.size() == 0

    await wait_until(empty, "an empty queue")
    for worker in workers:
        worker.cancel()
    await asyncio.gather(*workers, return_exceptions=True)
    assert Counter(done) == {b"%d" % n: 1 for n in range(30)}


def test_consumers_of_short_jobs_share_them():
    """Each consumer's list is slightly out of date: it must not claim items one by one that others have consumed."""
    clients, items = 4, 60
    got, tries = Counter(), []

    async def work(hosts, _):
        async with contextlib.AsyncExitStack() as stack:
            cells = [await stack.enter_async_context(connect(hosts)) for _ in range(clients)]
            await Queue(cells[0], "/queue").put_all([b"x"] * items)

            async def consume(number):
                queue = Queue(cells[number], "/queue")
                claim = queue._claim

                async def counted(*arguments):
                    tries.append(number)
                    return await claim(*arguments)

                queue._claim = counted
                while item := await queue.take(timeout=1):
                    async with item:
                        got[number] += 1

            await asyncio.gather(*map(consume, range(clients)))

    in_calm_world(work)
    assert got.total() == items
    assert min(got.values()) >= items / clients / 3, got
    assert len(tries) < 3 * items, "most claims failed"


def test_a_consumer_that_is_always_too_late_gets_none():
    """Others get every item, which is no error of the cell."""

    async def work(hosts, _):
        async with connect(hosts, timeout=1) as cell, connect(hosts) as faster:
            queue, other = Queue(cell, "/queue"), Queue(faster, "/queue")
            await queue.put_all([b"x"] * 60)
            claim = queue._claim

            async def late(name, claims):
                async with await other.take():
                    pass
                await asyncio.sleep(0.1)
                async with await other.take() as item:
                    return await claim(item.name, claims)

            queue._claim = late
            now = asyncio.get_running_loop().time
            for timeout in (0, 1):
                began = now()
                assert await queue.take(timeout=timeout) is None
                assert now() - began < timeout + cell.timeout + 1

    in_calm_world(work)


async def test_take_waits_for_an_item(hosts, client, root):
    """It waits for the first item, and for one that is given back, up to its timeout."""
    producer, consumer = Queue(await client(hosts), root), Queue(await client(hosts), root)
    assert await consumer.take(timeout=0.05) is None
    waiting = asyncio.create_task(consumer.take())
    await asyncio.sleep(0)
    await producer.put(b"a")
    held = await waiting
    assert held.data == b"a"
    assert await producer.take(timeout=0.05) is None
    waiting = asyncio.create_task(producer.take())
    await asyncio.sleep(0)
    await held.release()
    again = await waiting
    assert again.data == b"a"
    assert again.fencing_token > held.fencing_token


def test_an_item_that_always_fails_does_not_keep_others_waiting():
    """Its consumer prefers other items for longer and longer, and takes it at once if there are none."""

    async def work(hosts, world):
        async with connect(hosts) as cell:
            queue, done, failed = Queue(cell, "/jobs"), [], []
            await queue.put_all([b"poison", b"a", b"b"])

            async def consume():
                item = await queue.take(timeout=0)
                with contextlib.suppress(ValueError):
                    async with item:
                        if item.data == b"poison":
                            failed.append(asyncio.get_running_loop().time())
                            raise ValueError
                        done.append(item.data)

            for _ in range(3):
                await consume()
            assert done == [b"a", b"b"]
            await consume()  # there is no other item
            assert len(failed) == 2
            while len(failed) < 5:
                await queue.put(b"more")
                await consume()
                await asyncio.sleep(0.3)
            pauses = [after - before for before, after in pairwise(failed[1:])]
            assert pauses == sorted(pauses)
            assert pauses[-1] > 3 * pauses[0] > 3

    in_calm_world(work, patience=300)


def test_a_lone_item_that_always_fails_is_retried_with_a_backoff():
    """A consumer with a timeout still gets it before the timeout is over, and new items come at once."""

    async def work(hosts, world):
        async with connect(hosts) as cell:
            queue, now = Queue(cell, "/jobs"), asyncio.get_running_loop().time
            await queue.put(b"poison")
            times = []
            for _ in range(8):
                with contextlib.suppress(ValueError):
                    async with await queue.take():
                        times.append(now())
                        raise ValueError
            pauses = [after - before for before, after in pairwise(times)]
            assert pauses == pytest.approx([1, 2, 4, 8, 16, 30, 30], abs=0.5)

            began = now()
            item = await queue.take(timeout=3)
            assert item.data == b"poison"
            assert now() - began == pytest.approx(3, abs=0.5)
            await item.release()
            waiting = asyncio.create_task(queue.take())
            await asyncio.sleep(1)
            await queue.put(b"new")
            async with asyncio.timeout(1), await waiting as item:
                assert item.data == b"new"

    in_calm_world(work, patience=300)


async def test_a_body_that_fails_gives_its_item_back(local_hosts, client, root):
    """The work was not done, so another consumer may try."""
    queue = Queue(await client(local_hosts), root)
    await queue.put(b"a")
    item = await queue.take()
    with pytest.raises(ZeroDivisionError):
        async with item:
            raise ZeroDivisionError
    assert not item.is_valid
    async with await queue.take(timeout=5) as again:
        assert again.name == item.name
        await again.consume()
        with pytest.raises(LocalProtocolError, match="already"):
            await again.release()
        with pytest.raises(LocalProtocolError, match="already"):
            again.check()


async def test_the_item_of_a_dead_consumer_is_delivered_again(hosts, client, root):
    """The old consumer gets an error and cannot remove the item; the next one has a higher token."""
    dying, cell = await client(hosts), await client(hosts)
    await Queue(cell, root).put(b"a")
    old = await Queue(dying, root).take()
    assert old.is_valid
    waiting = asyncio.create_task(Queue(cell, root).take())
    await asyncio.sleep(0)
    await expire(dying, hosts)
    new = await waiting
    assert new.fencing_token > old.fencing_token
    assert not old.is_valid
    assert old.lost.is_set()
    with pytest.raises(LockLost):
        old.check()
    with pytest.raises(SessionExpired, match="delivered again"):
        await old.consume()
    assert await cell.exists(f"{root}/taken/{new.name}") is not None
    new.check()
    await new.consume()
    assert await Queue(cell, root).size() == 0


async def test_a_consumer_without_its_session_cannot_delete_a_new_claim(local_hosts, client, root):
    """A late release deletes only the consumer's own claim."""
    dying, cell = await client(local_hosts), await client(local_hosts)
    await Queue(cell, root).put(b"a")
    old = await Queue(dying, root).take()
    await expire(dying, local_hosts)
    new = await Queue(cell, root).take()
    await old.release()
    assert await cell.children(f"{root}/taken") == [new.name]
    await new.consume()


async def test_a_cancelled_take_leaves_no_claim(local_hosts, relay, client, root):
    """The claim was applied, but the caller was cancelled before the reply."""
    cell, direct = await client(relay.hosts), await client(local_hosts)
    await Queue(direct, root).put(b"a")
    queue = Queue(cell, root)
    listed, submit = asyncio.Event(), cell.multi

    async def claim(*arguments, **options):
        relay.hold_answers()
        listed.set()
        return await submit(*arguments, **options)

    cell.multi = claim
    task = asyncio.create_task(queue.take())
    await listed.wait()
    await wait_for_children(direct, f"{root}/taken", 1)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    relay.let_answers_go()
    await wait_for_children(direct, f"{root}/taken", 0)


async def test_a_claim_whose_reply_was_lost_is_released(local_hosts, relay, client, root):
    """The connection breaks between the claim and its reply: the item is claimed again."""
    cell, direct = await client(relay.hosts), await client(local_hosts)
    await Queue(direct, root).put(b"a")
    submit = cell.multi

    async def claim(*arguments, **options):
        cell.multi = submit
        relay.hold_answers()
        return await submit(*arguments, **options)

    cell.multi = claim
    task = asyncio.create_task(Queue(cell, root).take())
    await wait_for_children(direct, f"{root}/taken", 1)
    relay.cut()
    relay.mend()
    item = await asyncio.wait_for(task, 10)
    assert item.is_valid
    await item.consume()
    assert await left_in(direct, f"{root}/taken") == []


@pytest.mark.parametrize("is_name_given_again", [False, True])
async def test_consume_succeeds_after_a_lost_reply(local_hosts, relay, client, root, is_name_given_again):
    """The connection breaks after the item was removed: `consume` finds that out, and returns without an error.

    The cell deletes the directory of an empty queue, and then the next item has the same name.
    """
    cell, direct = await client(relay.hosts), await client(local_hosts)
    queue = Queue(direct, root)
    await queue.put(b"a")
    item = await Queue(cell, root).take()
    relay.hold_answers()
    task = asyncio.create_task(item.consume())
    await wait_for_children(direct, f"{root}/entries", 0)
    relay.cut()
    if is_name_given_again:
        with contextlib.suppress(NoNode):  # the cell may have deleted it already
            await direct.delete(f"{root}/entries")
        assert await queue.put(b"b") == item.name
    relay.mend()
    await task
    assert await queue.size() == is_name_given_again


async def test_consuming_without_a_connection_is_completed_later(local_hosts, relay, client, root):
    """The caller gets an error within the timeout; the item is removed when the cell can be reached."""
    cell, direct = await client(relay.hosts), await client(local_hosts)
    await Queue(direct, root).put(b"a")
    item = await Queue(cell, root).take()
    cell.timeout = 0.1
    relay.cut()
    with pytest.raises(OperationTimeout, match="may or may not"):
        await item.consume()
    assert await Queue(direct, root).size() == 1
    relay.mend()
    await wait_for_children(direct, f"{root}/entries", 0)


async def test_a_priority_has_three_digits(local_hosts, client, root):
    """A fourth digit would break the order of the names."""
    with pytest.raises(BadArguments, match="priority must be 0 to 999"):
        await Queue(await client(local_hosts), root).put(b"a", priority=1_000)


async def test_take_raises_when_the_cell_cannot_be_reached(local_hosts, relay, client, root):
    """None means that there was no item; with a timeout of 0, `take` returns an item that is there."""
    cell, direct = await client(relay.hosts), await client(local_hosts)
    assert await Queue(cell, root).take(timeout=0) is None
    await Queue(direct, root).put(b"a")
    item = await Queue(cell, root).take(timeout=0)
    await item.release()
    relay.cut()
    await wait_until(lambda: cell.state == "suspended", "the loss")
    with pytest.raises(Unavailable, match="could not find out whether there is an item"):
        await Queue(cell, root).take(timeout=0.05)
    relay.mend()
    async with await Queue(cell, root).take() as again:
        assert again.data == b"a"


def test_a_queue_that_was_never_used_leaves_no_directory_behind():
    """A consumer creates the directories to wait there, and the cell deletes only those that had an item."""

    async def work(hosts, world):
        async with connect(hosts) as cell:
            assert await Queue(cell, "/replies/1").take(timeout=0) is None
            assert await cell.exists("/replies") is None, "a look creates nothing"
            assert await Queue(cell, "/replies/1").take(timeout=0.1) is None
            assert await cell.children("/replies/1") == ["entries", "taken"]
            await asyncio.sleep(200)
            assert await cell.children("/replies") == []
            async with connect(hosts) as short:
                assert await Queue(short, "/replies/2").take(timeout=0.1) is None
            await asyncio.sleep(200)
            assert await cell.children("/replies") == [], "the client was closed soon after"

    in_calm_world(work, patience=1_000)


def test_a_queue_takes_items_beyond_its_last_number():
    """An empty directory with high numbers is replaced, by a consumer or by a producer."""
    names = []

    async def work(hosts, world):
        async with connect(hosts) as cell:
            queue = Queue(cell, "/jobs")
            for last in (None, NUMBER_RENEW, 2**31 - 1, 2**31):
                await asyncio.sleep(1)  # now all replicas have the same state
                for machine in world.machines.values() if last else ():
                    machine.replica.tree.nodes[b"/jobs/entries"].creates = last
                for _ in range(2):
                    names.append(await queue.put(b""))
                    await (await queue.take()).consume()
                    await cell.sync("/")

    in_calm_world(work)
    assert [int(name[-10:]) for name in names] == [0, 1, NUMBER_RENEW, 0, 2**31 - 1, 0, 0, 1]


async def test_a_timeout_holds_though_every_claim_is_refused(local_hosts, client, root, monkeypatch):
    """This is so as long as the cell has no room on its disks, or the queue's quota none for a claim."""
    cell = await client(local_hosts)
    queue = Queue(cell, root)
    await queue.put(b"a")

    async def refuse(*_arguments, **_options):
        raise NotReadOnly("no room on the disks")

    monkeypatch.setattr(cell, "multi", refuse)
    async with asyncio.timeout(PATIENCE_S / 3):
        with pytest.raises(Unavailable):
            await queue.take(timeout=0.1)


async def test_more_items_than_a_transaction_takes_are_refused(local_hosts, client, root):
    """This holds for an empty queue as well, whose directory must not be replaced again and again."""
    queue = Queue(await client(local_hosts), root)
    with pytest.raises(QuotaExceeded):
        await queue.put_all([b""] * 8_193)
    assert await queue.size() == 0
    assert len(await queue.put_all([b""] * 100)) == 100


async def test_a_queue_that_is_too_long_to_be_listed_says_so(local_hosts, client, root, monkeypatch):
    """A retry would not make the answer shorter."""
    queue = Queue(await client(local_hosts), root)
    await queue.put_all([b""] * 1_000)
    monkeypatch.setattr(_session, "REPLY_BYTES_MAX", 10_000)
    with pytest.raises(QuotaExceeded, match="Request less"):
        await Queue(await client(local_hosts), root).take()


async def test_an_item_that_another_client_has_deleted_leaves_no_claim(local_hosts, client, root):
    """A later item may get the same name, and would be hidden by it."""
    cell = await client(local_hosts)
    queue = Queue(cell, root)
    await queue.put(b"withdrawn")
    item = await queue.take()
    await cell.delete(queue.entry_path(item.name))
    await item.consume()
    assert await left_in(cell, f"{root}/taken") == []


def test_consume_spares_a_later_item_of_the_same_name():
    """Another client has deleted the item during the work, and the numbers have begun again."""

    async def main(hosts, _world):
        async with connect(hosts) as cell:
            queue = Queue(cell, "/jobs")
            await queue.put(b"withdrawn")
            item = await queue.take()
            await cell.delete(queue.entry_path(item.name))
            await asyncio.sleep(100)
            assert await queue.put(b"later") == item.name
            await item.consume()
            async with await queue.take(timeout=0) as later:
                assert later.data == b"later"

    in_calm_world(main)


def test_a_later_item_does_not_inherit_the_failures_of_one_with_its_name():
    """The cell has deleted the empty directory between them."""

    async def main(hosts, _world):
        async with connect(hosts) as cell:
            queue = Queue(cell, "/jobs")
            await queue.put(b"fails")
            for _ in range(9):
                await (await queue.take()).release()
            await (await queue.take()).consume()
            await asyncio.sleep(25)
            await queue.put_all([b"1", b"2"])
            assert (await queue.take()).data == b"1"

    in_calm_world(main, patience=400)
