"""Fenced locks: one holder, rising tokens, the order of arrival, no znodes left behind, and no silent loss."""

import asyncio
import contextlib
import contextvars
import gc
import weakref
from functools import partial

import pytest

from _waiting import PATIENCE_S, wait_until
from client.client_systems import ManualClock, expire, left_in, wait_for_children
from client.recipes.recipes_world import in_calm_world
from synod.base import (
    SECOND,
    LocalProtocolError,
    LockLost,
    LockNotAcquired,
    NotReadOnly,
    QuotaExceeded,
    UserError,
)
from synod.client import (
    ACL,
    PERM_ALL,
    PERM_CREATE,
    PERM_DELETE,
    PERM_READ,
    BlockingCell,
    BlockingLock,
    Create,
    Delete,
    connect,
)
from synod.client.znodes import _directory
from synod.client.znodes._directory import NUMBER_RENEW
from synod.recipes import DoubleBarrier, Election, Lock, Queue, ReadLock, RWLock, Semaphore, WriteLock

TIMEOUT_MS = 8_000
LEASE = TIMEOUT_MS * 1_000 * 15 // 16
"""The lease's share of the session timeout: a sixteenth is the margin."""

GUARDED = [ACL(PERM_ALL, "auth", ""), ACL(PERM_READ | PERM_CREATE | PERM_DELETE, "world", "anyone")]
"""ACL of a directory in which every client may acquire the lock, and that only its owner may change."""


# -- acquire ----------------------------------------------------------------------------------------------


async def test_never_two_holders_and_every_token_is_higher(hosts, client, root):
    """Four clients acquire the lock five times each."""
    inside, tokens = [], []

    async def work(number):
        cell = await client(hosts)
        for _ in range(5):
            async with cell.lock(root) as lock:
                inside.append(number)
                assert inside == [number]
                tokens.append(lock.fencing_token)
                await asyncio.sleep(0)
                assert inside == [number]
                inside.clear()

    await asyncio.gather(*map(work, range(4)))
    assert len(tokens) == 20
    assert tokens == sorted(set(tokens))


async def test_first_come_first_served(hosts, client, root):
    """The order of holding is the order of joining, even if a later client reacts faster."""
    cell = await client(hosts)
    order = []
    waiters = []

    async def wait(number):
        async with Lock(await client(hosts), root, identifier=str(number)):
            order.append(number)

    async with cell.lock(root, identifier="first"):
        for number in range(4):
            waiters.append(asyncio.create_task(wait(number)))
            await wait_for_children(cell, root, 2 + number)
        assert await cell.lock(root).contenders() == ["first", "0", "1", "2", "3"]
    await asyncio.gather(*waiters)
    assert order == [0, 1, 2, 3]
    assert await left_in(cell, root) == []


async def test_a_release_wakes_only_the_next_one(local_hosts, client, root):
    """Each contender watches only the one before it."""
    cells = [await client(local_hosts) for _ in range(3)]
    held = cells[0].lock(root)
    await held.acquire()
    waiters = [asyncio.create_task(cells[1].lock(root).acquire())]
    await wait_for_children(cells[0], root, 2)
    waiters.append(asyncio.create_task(cells[2].lock(root).acquire()))
    names = sorted(await wait_for_children(cells[0], root, 3), key=lambda name: name[-10:])
    await wait_until(lambda: len(cells[2]._session.watches) == 1, "a watch")
    assert cells[2]._session.watches._tables[0].keys() == {f"{root}/{names[1]}"}
    await held.release()
    assert await waiters[0]
    assert not waiters[1].done()
    waiters[1].cancel()


async def test_a_free_lock_costs_one_create_one_list_and_one_delete(local_hosts, client, root, monkeypatch):
    """There are no other requests, and the first two are sent in one round trip."""
    cell = await client(local_hosts)
    await cell.create(root)
    asked = []
    submit = cell._session.submit

    def noting(request, **options):
        asked.append(type(request).__name__)
        return submit(request, **options)

    monkeypatch.setattr(cell._session, "submit", noting)
    async with cell.lock(root):
        assert asked == ["Create", "GetChildren"]
    assert asked == ["Create", "GetChildren", "Delete"]


async def test_a_lock_that_times_out_leaves_no_contender(hosts, client, root):
    """This holds with a timeout, with `blocking=False`, and for `async with`."""
    holder, waiter = await client(hosts), await client(hosts)
    async with holder.lock(root):
        assert not await waiter.lock(root).acquire(timeout=0.1)
        assert not await waiter.lock(root).acquire(blocking=False)
        with pytest.raises(LockNotAcquired, match="Nothing is held"):
            async with waiter.lock(root, timeout=0.05):
                pass
        assert len(await waiter.children(root)) == 1
    assert await waiter.lock(root).acquire(blocking=False)


async def test_a_contender_leaves_once_the_cell_writes_again(local_hosts, client, root, monkeypatch):
    """A cell with full disks refuses writes for some time.

    The session lives on, so others would wait for the contender.
    """
    holder, waiter = await client(local_hosts), await client(local_hosts)
    delete, refused = waiter.delete, []

    async def refuse(path, **options):
        if len(refused) < 2:
            refused.append(path)
            raise NotReadOnly("it can only read at the moment")
        await delete(path, **options)

    monkeypatch.setattr(waiter, "delete", refuse)
    async with holder.lock(root):
        assert not await waiter.lock(root).acquire(timeout=0.1)
        await wait_for_children(holder, root, 1)
    assert len(refused) == 2


async def test_a_cancelled_waiter_leaves_nothing_behind(hosts, client, root):
    """The next contender moves up."""
    first, second, third = [await client(hosts) for _ in range(3)]
    async with first.lock(root):
        cancelled = asyncio.create_task(second.lock(root).acquire())
        await wait_for_children(first, root, 2)
        waiting = asyncio.create_task(third.lock(root).acquire())
        await wait_for_children(first, root, 3)
        cancelled.cancel()
        with pytest.raises(asyncio.CancelledError):
            await cancelled
        await wait_for_children(first, root, 2)
        assert not waiting.done()
    assert await waiting


async def test_a_waiter_cancelled_before_the_reply_leaves_nothing_behind(local_hosts, relay, client, root):
    """The create was applied, but the caller was cancelled before the reply."""
    cell, direct = await client(relay.hosts), await client(local_hosts)
    await direct.create(root)
    relay.hold_answers()
    task = asyncio.create_task(cell.lock(root).acquire())
    await wait_for_children(direct, root, 1)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    relay.let_answers_go()
    await wait_for_children(direct, root, 0)


async def test_a_contender_whose_reply_was_lost_is_found_again(local_hosts, relay, client, root):
    """The connection breaks between the create and its reply: a second contender would wait for the first one."""
    cell, direct = await client(relay.hosts), await client(local_hosts)
    await direct.create(root)
    relay.hold_answers()
    lock = cell.lock(root)
    task = asyncio.create_task(lock.acquire())
    (name,) = await wait_for_children(direct, root, 1)
    relay.cut()
    relay.mend()

    async def holds_or_contends_twice():
        return task.done() or len(await direct.children(root)) > 1

    await wait_until(holds_or_contends_twice, "the lock")
    assert await direct.children(root) == [name]
    assert await task
    stat = await direct.exists(f"{root}/{name}")
    assert lock.fencing_token == stat.czxid
    await lock.release()
    assert await left_in(direct, root) == []


async def test_a_waiter_whose_session_ends_waits_on(local_hosts, client, root):
    """It loses its place in the queue, and goes on waiting."""
    holder, waiter = await client(local_hosts), await client(local_hosts)
    async with holder.lock(root):
        lock = waiter.lock(root)
        task = asyncio.create_task(lock.acquire())
        await wait_for_children(holder, root, 2)
        await expire(waiter, local_hosts)
        await wait_for_children(holder, root, 2)
        assert not task.done()
    assert await task
    assert lock.is_valid


async def test_a_lease_that_ended_before_the_reply_was_read_gives_no_lock(local_hosts, relay, client, root):
    """A process that was paused between its request and the reply must ask again."""
    clock = ManualClock()
    cell = await client(relay.hosts, session_timeout_ms=TIMEOUT_MS, clock=clock)
    direct = await client(local_hosts)
    await direct.create(root)
    relay.hold_answers()
    lock = cell.lock(root)
    task = asyncio.create_task(lock.acquire())
    (first,) = await wait_for_children(direct, root, 1)
    clock.advance(LEASE + 1)
    relay.let_answers_go()
    assert await task
    assert lock.is_valid
    (second,) = await direct.children(root)
    assert second != first


async def test_one_object_is_one_contender(local_hosts, client, root):
    """A lock is not re-entrant, has no token unless it is held, and may be released twice."""
    cell = await client(local_hosts)
    lock = cell.lock(root)
    with pytest.raises(LocalProtocolError, match="not held"):
        _ = lock.fencing_token
    with pytest.raises(LocalProtocolError, match="not held"):
        lock.check()
    async with lock:
        lock.check()
        with pytest.raises(LocalProtocolError, match="not reentrant"):
            await lock.acquire()
        await lock.release()
    await lock.release()
    assert not lock.held
    async with lock:
        assert lock.held


async def test_a_lost_lock_is_not_acquired_again_before_its_block_has_ended(local_hosts, client, root):
    """Otherwise the block would see the new holder's token, and release that holder's lock at its end."""
    cell, operator = await client(local_hosts), await client(local_hosts)
    lock = cell.lock(root)
    may_end, has_lost = asyncio.Event(), asyncio.Event()

    async def body():
        async with lock:
            (name,) = await operator.children(root)
            await operator.delete(f"{root}/{name}")
            try:
                await asyncio.Event().wait()
            finally:
                has_lost.set()
                await may_end.wait()

    task = asyncio.create_task(body())
    await has_lost.wait()
    with pytest.raises(LocalProtocolError, match="has not ended"):
        await lock.acquire()
    may_end.set()
    with pytest.raises(LockLost):
        await task
    async with lock:
        assert lock.is_valid


async def test_a_block_does_not_release_the_lock_of_another_one(local_hosts, client, root):
    """The first one has released its lock before its end, and another task has acquired it with the same object."""
    cell, other = await client(local_hosts), await client(local_hosts)
    lock = cell.lock(root)
    second, may_end = asyncio.Event(), asyncio.Event()

    async def take_over():
        async with lock:
            second.set()
            await may_end.wait()
            assert lock.is_valid

    async with lock:
        await lock.release()
        task = asyncio.create_task(take_over(), context=contextvars.Context())
        await second.wait()
    assert lock.is_valid
    assert not await other.lock(root).acquire(blocking=False)
    may_end.set()
    await task
    assert await other.lock(root).acquire(blocking=False)


async def test_a_block_does_not_release_what_another_task_has_acquired(local_hosts, client, root):
    """The other task has called `acquire` after the block had released the lock, and calls `release` itself."""
    cell, other = await client(local_hosts), await client(local_hosts)
    lock = cell.lock(root)
    has_acquired, may_end = asyncio.Event(), asyncio.Event()

    async def hold():
        async with asyncio.timeout(PATIENCE_S):
            await lock.acquire()
            has_acquired.set()
            await may_end.wait()
            await lock.release()

    async with lock:
        await lock.release()
        task = asyncio.create_task(hold())
        await has_acquired.wait()
    assert lock.is_valid
    assert not await other.lock(root).acquire(blocking=False)
    may_end.set()
    await task
    assert await other.lock(root).acquire(blocking=False)


async def test_a_block_releases_what_it_has_acquired_again(local_hosts, client, root):
    """It has released the lock for a while, and waits for it in a task of its own, as `wait_for` does in Python 3.11."""
    cell, other = await client(local_hosts), await client(local_hosts)
    for by_task in (False, True):
        async with cell.lock(root) as lock:
            await lock.release()
            assert await (asyncio.create_task(lock.acquire()) if by_task else lock.acquire())
        rival = other.lock(root)
        assert await rival.acquire(blocking=False)
        await rival.release()


@pytest.mark.parametrize("is_started_inside", [False, True])
async def test_a_block_releases_what_a_helper_has_acquired_for_it(local_hosts, client, root, is_started_inside):
    """The helper is a task that lives on. It has released the lock for a while."""
    cell, other = await client(local_hosts), await client(local_hosts)
    lock, is_held, is_paused, may_end = cell.lock(root), asyncio.Event(), asyncio.Event(), asyncio.Event()

    async def help_out():
        await is_held.wait()
        await lock.release()
        await lock.acquire()
        is_paused.set()
        await may_end.wait()

    helper = None if is_started_inside else asyncio.create_task(help_out())
    async with lock:
        helper = helper or asyncio.create_task(help_out())
        is_held.set()
        await is_paused.wait()
        assert lock.is_valid
    assert await other.lock(root).acquire(blocking=False)
    may_end.set()
    await helper


@pytest.mark.parametrize("is_started_inside", [False, True])
async def test_a_block_leaves_that_of_another_task_alone_after_a_helper_has_released_it(
    local_hosts, client, root, is_started_inside
):
    """The other task uses the same object, with a block of its own."""
    cell = await client(local_hosts)
    lock, is_held, has_taken, may_end = cell.lock(root), asyncio.Event(), asyncio.Event(), asyncio.Event()

    async def take_over():
        await is_held.wait()
        await lock.release()
        async with lock:
            has_taken.set()
            await may_end.wait()
            assert lock.is_valid

    task = None if is_started_inside else asyncio.create_task(take_over())
    async with lock:
        task = task or asyncio.create_task(take_over())
        is_held.set()
        await has_taken.wait()
    assert lock.is_valid
    may_end.set()
    await task


@pytest.mark.parametrize("times", [1, 2])
async def test_the_loss_of_a_lock_that_was_acquired_again_cancels_the_body(local_hosts, client, root, times):
    """Otherwise a leader that has stepped down for a moment would go on beside the next one."""
    cell = await client(local_hosts)
    lock, task = cell.elect(root), asyncio.current_task()

    async def lead():
        async with lock:
            for turn in range(times):
                await lock.release()
                await lock.acquire()
                lock._lease.lose("a test")
                with contextlib.suppress(*[asyncio.CancelledError] * (turn < times - 1)):
                    await asyncio.Event().wait()

    with pytest.raises(LockLost):
        async with asyncio.timeout(PATIENCE_S):
            await lead()
    assert not task.cancelling()


# -- hold, lose and release -------------------------------------------------------------------------------


async def test_jeopardy_ends_when_the_client_reconnects(local_hosts, relay, client, root):
    """The lock is still held, with the same token."""
    cell = await client(relay.hosts)
    async with cell.lock(root) as lock:
        token = lock.fencing_token
        relay.cut()
        await lock.jeopardy.wait()
        assert lock.held
        assert lock.is_valid
        relay.mend()
        await wait_until(lambda: not lock.jeopardy.is_set(), "the end of jeopardy")
        assert lock.fencing_token == token
        assert not lock.lost.is_set()


async def test_the_lock_is_lost_before_another_client_could_get_it(local_hosts, relay, client, root):
    """The body is cancelled at the end of the lease, while the cell still has the contender."""
    clock = ManualClock()
    cell = await client(relay.hosts, session_timeout_ms=TIMEOUT_MS, clock=clock)
    direct = await client(local_hosts)
    lock = cell.lock(root)
    held = asyncio.Event()

    async def body():
        async with lock:
            held.set()
            await asyncio.Event().wait()

    task = asyncio.create_task(body())
    await held.wait()
    relay.cut()
    await lock.jeopardy.wait()
    clock.advance(LEASE - SECOND // 100)
    assert lock.is_valid
    assert not lock.lost.is_set()
    clock.advance(SECOND // 100)
    with pytest.raises(LockLost, match="may be incomplete"):  # although the program has not asked
        await asyncio.wait_for(task, 60)
    assert not lock.is_valid
    assert not lock.held
    assert len(await direct.children(root)) == 1
    assert not await direct.lock(root).acquire(blocking=False)


async def test_a_body_that_blocks_the_loop_gets_the_loss_at_its_end(local_hosts, client, root):
    """It could not be cancelled; `check` raises during the body, and `async with` at its end."""
    clock = ManualClock()
    cell = await client(local_hosts, session_timeout_ms=TIMEOUT_MS, clock=clock)
    with pytest.raises(LockLost, match="did not respond in time"):
        async with cell.lock(root):
            clock.advance(LEASE)
    lock = cell.lock(root)
    await lock.acquire()
    clock.advance(LEASE)
    with pytest.raises(LockLost):
        lock.check()


async def test_no_lock_outlives_its_session(hosts, client, root):
    """The old holder gets LockLost, and the next one has a higher token."""
    old, new = await client(hosts), await client(hosts)
    lock = old.lock(root)
    await lock.acquire()
    token = lock.fencing_token
    waiting = new.lock(root)
    task = asyncio.create_task(waiting.acquire())
    await wait_for_children(new, root, 2)
    await expire(old, hosts)
    assert lock.lost.is_set()
    assert not lock.held
    assert not lock.is_valid
    with pytest.raises(LockLost):
        lock.check()
    assert await task
    assert waiting.fencing_token > token
    await lock.release()
    assert waiting.held
    assert len(await new.children(root)) == 1


async def test_a_lock_that_an_operator_breaks_is_lost(local_hosts, client, root):
    """The operator deletes the contender: the holder gets an error, and the next contender holds the lock."""
    holder, operator = await client(local_hosts), await client(local_hosts)
    broken = asyncio.Event()

    async def body():
        async with holder.lock(root):
            broken.set()
            await asyncio.Event().wait()

    task = asyncio.create_task(body())
    await broken.wait()
    (name,) = await operator.children(root)
    await operator.delete(f"{root}/{name}")
    with pytest.raises(LockLost, match="deleted"):
        await task
    assert await operator.lock(root).acquire(blocking=False)


async def test_lost_can_be_awaited_before_the_lock_is_acquired(local_hosts, client, root):
    """A task that watches the lock may start before `acquire`; every `acquire` has a new event."""
    cell = await client(local_hosts)
    lock = cell.lock(root)
    early = asyncio.create_task(lock.lost.wait())
    await asyncio.sleep(0)
    await lock.acquire()
    for name in await cell.children(root):
        await cell.delete(f"{root}/{name}")
    assert await asyncio.wait_for(early, 30)
    await lock.release()
    assert not lock.lost.is_set()


async def test_another_event_loop_is_refused_and_the_lock_stays_held(local_hosts, client, root):
    """If `release` returned, the caller would think that the lock is free."""
    cell = await client(local_hosts)
    barrier = DoubleBarrier(cell, f"{root}/b", 1)
    await barrier.enter()
    lock = cell.lock(root)
    await lock.acquire()
    for end in (lock.release, barrier.leave):
        with pytest.raises(UserError, match="called from another loop"):
            await asyncio.to_thread(lambda end=end: asyncio.run(end()))
    assert lock.held
    assert barrier.inside
    await lock.release()
    await barrier.leave()
    assert await (await client(local_hosts)).lock(root).acquire(blocking=False)


async def test_an_exception_of_the_body_is_raised_unchanged(local_hosts, client, root):
    """This holds for errors and for cancellations by others; the lock is free afterwards."""
    cell = await client(local_hosts)
    with pytest.raises(ZeroDivisionError):
        async with cell.lock(root):
            raise ZeroDivisionError
    held = asyncio.Event()

    async def body():
        async with cell.lock(root):
            held.set()
            await asyncio.Event().wait()

    task = asyncio.create_task(body())
    await held.wait()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert await left_in(cell, root) == []


async def test_a_task_may_go_on_after_lock_lost(local_hosts, client, root):
    """LockLost is an error like any other: the task does not count as cancelled."""
    cell = await client(local_hosts)

    async def body():
        with contextlib.suppress(LockLost):
            async with cell.lock(root):
                asyncio.get_running_loop().call_soon(lambda: asyncio.ensure_future(expire(cell, local_hosts)))
                await asyncio.Event().wait()
        await asyncio.sleep(0)
        return asyncio.current_task().cancelling()

    assert await asyncio.create_task(body()) == 0


async def fail_in_a_group():
    """Let a TaskGroup fail, which before Python 3.13 may leave a request to cancel its task."""

    async def fail():
        await asyncio.sleep(0)
        raise ConnectionError

    with contextlib.suppress(ExceptionGroup):
        async with asyncio.TaskGroup() as group:
            group.create_task(fail())


@pytest.mark.parametrize("cancelled", ["never", "before the loss", "with the loss", "after the loss"])
@pytest.mark.parametrize("failed_before", [False, True])
async def test_a_lost_lock_and_a_cancelled_task_are_told_apart(local_hosts, client, root, failed_before, cancelled):
    """The loss raises LockLost, and a task that others cancel ends as cancelled."""
    cell, operator = await client(local_hosts), await client(local_hosts)
    held, cleaning = asyncio.Event(), asyncio.Event()

    async def lead():
        async with cell.elect(root) as leadership:
            if failed_before:
                await fail_in_a_group()
            leadership._lease.on_lost(lambda: task.cancel() if cancelled == "with the loss" else None)
            held.set()
            try:
                await asyncio.Event().wait()
            finally:
                cleaning.set()
                if cancelled in ("before the loss", "after the loss"):
                    await asyncio.Event().wait()

    task = asyncio.create_task(lead())
    await held.wait()
    if cancelled == "before the loss":
        task.cancel()
        await cleaning.wait()
    (name,) = await operator.children(root)
    await operator.delete(f"{root}/{name}")
    if cancelled == "after the loss":
        await cleaning.wait()
        task.cancel()
    with pytest.raises(LockLost if cancelled == "never" else asyncio.CancelledError):
        await task


async def test_a_cancellation_at_the_end_of_a_lost_lock_is_not_swallowed(local_hosts, client, root):
    """The body ended before the lock's own cancellation arrived, and another one comes at the same time."""
    cell = await client(local_hosts)

    async def lead():
        async with cell.lock(root) as lock:
            lock._lease.lose("a test")
            asyncio.get_running_loop().call_soon(task.cancel)

    task = asyncio.create_task(lead())
    with pytest.raises(asyncio.CancelledError):
        await task


async def test_releasing_without_a_connection_is_completed_later(local_hosts, relay, client, root):
    """`release` returns within a limited time; the contender is deleted when the cell can be reached."""
    cell, direct = await client(relay.hosts), await client(local_hosts)
    lock = cell.lock(root)
    await lock.acquire()
    cell.timeout = 0.1
    relay.cut()
    await asyncio.wait_for(lock.release(), 60)
    assert len(await direct.children(root)) == 1
    relay.mend()
    await wait_for_children(direct, root, 0)


# -- the owner of a lock ----------------------------------------------------------------------------------


async def test_only_a_contender_of_this_session_is_found_again(local_hosts, client, root, monkeypatch):
    """A copy of the process draws the same names: a cancelled wait there must not delete this client's contender."""
    holder, copy = await client(local_hosts), await client(local_hosts)
    for cell in (holder, copy):
        monkeypatch.setattr(cell, "draw_name", lambda: "0" * 32)
    lock = holder.lock(root)
    await lock.acquire()
    waiting = asyncio.create_task(copy.lock(root).acquire())
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    waiting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await waiting
    await wait_until(lambda: not copy._background, "the end of the cancelled wait")
    (name,) = await holder.children(root)
    assert (await holder.exists(f"{root}/{name}")).czxid == lock.fencing_token


async def test_a_task_does_not_wait_for_a_lock_that_only_it_can_release(local_hosts, client, root):
    """It gets an error at once, or False with a timeout; in another task this is a usual wait."""
    cell = await client(local_hosts)
    shared = RWLock(cell, f"{root}/rw")
    async with cell.lock(root), shared.read(), Semaphore(cell, f"{root}/s", 2):
        for again in (cell.lock(root), cell.elect(root), shared.write()):
            with pytest.raises(LocalProtocolError, match="reentrant"):
                await again.acquire()
            assert not await again.acquire(timeout=1_000)
        with pytest.raises(LockNotAcquired, match="This task already holds"):
            await cell.lock(root, timeout=1_000).__aenter__()
        async with shared.read(), Semaphore(cell, f"{root}/s", 2):
            pass
        waiting = asyncio.create_task(cell.lock(root).acquire())
        await wait_until(lambda: len(cell._session.watches) > 0, "the watch")
        assert not waiting.done()
    assert await waiting


@pytest.mark.parametrize("is_thread", [False, True], ids=["task", "thread"])
async def test_a_reader_does_not_wait_for_itself_through_a_writer(local_hosts, client, root, is_thread):
    """A writer between two read locks of one task or thread would wait for the first, and the second for the writer."""
    cell, other = await client(local_hosts), await client(local_hosts)

    def read_in_thread():
        with BlockingCell(local_hosts) as mine:
            first, second = (BlockingLock(mine, RWLock(mine.cell, root).read()) for _ in range(2))
            with first:
                asyncio.run_coroutine_threadsafe(writer_comes(), loop).result(PATIENCE_S)
                second.acquire()

    async def read_in_task():
        async with asyncio.timeout(PATIENCE_S), RWLock(cell, root).read():
            await writer_comes()
            assert not await RWLock(cell, root).read().acquire(timeout=0.01)
            await RWLock(cell, root).read().acquire()

    async def writer_comes():
        tasks.append(asyncio.create_task(RWLock(other, root).write().acquire()))
        await wait_for_children(other, root, 2)

    tasks: list[asyncio.Task] = []
    loop = asyncio.get_running_loop()
    with pytest.raises(LocalProtocolError, match="this call would wait for the writer"):
        await (asyncio.to_thread(read_in_thread) if is_thread else read_in_task())
    assert await tasks[0]


async def test_a_task_that_has_acquired_a_lock_does_not_wait_for_itself(local_hosts, client, root):
    """Without a timeout it would wait without end; with one, another task may release the lock in time."""
    cell = await client(local_hosts)
    lock, shared = cell.lock(root), RWLock(cell, f"{root}/rw")
    await lock.acquire()
    await shared.read().acquire()
    for again in (cell.lock(root), cell.elect(root), shared.write()):
        with pytest.raises(LocalProtocolError, match="This task already holds"):
            await again.acquire()
    waiting = asyncio.create_task(cell.lock(root).acquire())  # another task may release it
    await wait_for_children(cell, root, 3)
    releasing = asyncio.create_task(lock.release())
    late = cell.lock(root)
    assert await waiting
    await releasing
    assert not await late.acquire(timeout=0.05)
    seats = [Semaphore(cell, f"{root}/s", 1) for _ in range(2)]
    await seats[0].acquire()
    taking = asyncio.create_task(seats[0].release())  # by the worker for which it was acquired
    assert await seats[1].acquire()
    await taking


async def test_a_lost_lock_does_not_keep_its_task_from_waiting(local_hosts, client, root):
    """The task acquires it again with a new object, while the old contender may still exist."""
    cell = await client(local_hosts)
    lost = cell.lock(root)
    await lost.acquire()
    operator = await client(local_hosts)
    lost._lease.lose("a test")
    waiting = cell.lock(root)
    asyncio.get_running_loop().call_later(0, lambda: asyncio.ensure_future(operator.delete(lost._contender.path)))
    assert await waiting.acquire()


async def test_one_of_several_simultaneous_tries_gets_the_lock(local_hosts, relay, client, root):
    """When the lock is released, each client sees the contender of another one that only tries as well."""
    holder, one, two = await client(local_hosts), await client(relay.hosts), await client(local_hosts)
    held = holder.lock(root)
    await held.acquire()
    relay.hold_answers()
    first = asyncio.create_task(one.lock(root).acquire(blocking=False))
    await wait_for_children(holder, root, 2)
    await held.release()
    assert not await two.lock(root).acquire(blocking=False)
    relay.let_answers_go()
    assert await first


# -- its directory ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", [Lock, Election, ReadLock, WriteLock, partial(Semaphore, limit=1)])
async def test_every_kind_of_lock_works_at_the_root(local_hosts, client, kind):
    """A client whose root is only a part of the tree may need this."""
    cell, other = await client(local_hosts), await client(local_hosts)
    async with kind(cell, "/", identifier="me") as lock:
        assert await lock.contenders() == ["me"]
        waiting = asyncio.create_task(kind(other, "/").acquire())
        await asyncio.sleep(0)
    assert await asyncio.wait_for(waiting, 10)


def test_directories_of_recipes_are_deleted_when_they_are_empty():
    """Directories that others have created stay, and so does the first level."""
    left = []

    async def work(hosts, _world):
        async with connect(hosts) as cell:
            await cell.create("/locks/kept", makepath=True)
            for path in ("/locks/kept", "/locks/orders/1", "/locks/orders/2", "/other/a"):
                for lock in (Lock(cell, path), Election(cell, path), Semaphore(cell, path, 1), ReadLock(cell, path)):
                    async with lock:
                        pass
            async with DoubleBarrier(cell, "/other/barrier", 1):
                pass
            await Queue(cell, "/other/queue").put(b"")
            async with await Queue(cell, "/other/queue").take():
                pass
            for minute in range(5):
                await asyncio.sleep(61)
                await cell.create(f"/tick-{minute}")  # the clock of the cell advances with writes
            left.extend(await cell.children("/locks") + await cell.children("/other"))
            async with cell.lock("/locks/orders/1"):
                pass

    in_calm_world(work, patience=1_000)
    assert left == ["kept"]


def test_a_client_deletes_its_directories_of_many_keys(monkeypatch):
    """The cell deletes a limited number a minute, and none while it is idle. Directories of others stay."""
    monkeypatch.setattr(_directory, "_AT_ONCE", 10)
    left = []

    async def work(hosts, _world):
        async with connect(hosts) as cell:
            for key in range(40):
                async with cell.lock(f"/locks/orders/{key}"):
                    pass
            for path in ("/locks/orders/2", "/locks/orders/3"):
                await cell.delete(path)
            await cell.create("/locks/orders/2", b"another's")
            held = cell.lock("/locks/orders/4")
            await held.acquire()
            await asyncio.sleep(62)
            left.extend(await cell.children("/locks/orders"))

    in_calm_world(work, patience=1_000)
    assert left == ["2", "4"]


def test_a_value_that_was_written_to_a_lock_stays():
    """A program may store its progress in the znode that it has locked."""
    found = []

    async def work(hosts, world):
        async with connect(hosts) as cell:
            await cell.ensure_path("/jobs")
            await asyncio.sleep(1)  # now all replicas have it
            for machine in world.machines.values():
                machine.replica.tree.supported_level = machine.replica.tree.feature_level = 2
            async with (
                connect(hosts) as other,
                other.lock("/jobs/1"),
            ):  # closed at the end: the cell cleans up
                await other.set("/jobs/1", b"half done")
            async with cell.lock("/jobs/2"):
                await cell.set("/jobs/2", b"half done")
            for minute in range(3):
                await asyncio.sleep(61)
                await cell.create(f"/tick-{minute}")  # the clock of the cell advances with writes
            found.extend([(await cell.get(f"/jobs/{job}"))[0] for job in (1, 2)])

    in_calm_world(work, patience=1_000)
    assert found == [b"half done", b"half done"]


def test_the_acl_of_a_lock_stays():
    """Otherwise the next client would create the directory again, open to all."""
    found = []

    async def work(hosts, world):
        async with connect(hosts) as cell, connect(hosts, auth=[("digest", "admin:secret")]) as admin:
            await cell.ensure_path("/jobs")
            await asyncio.sleep(1)  # now all replicas have it
            for machine in world.machines.values():
                machine.replica.tree.supported_level = machine.replica.tree.feature_level = 2
            async with (
                connect(hosts) as other,
                other.lock("/jobs/1"),
            ):  # closed at the end: the cell cleans up
                await admin.set_acl("/jobs/1", GUARDED)
            async with cell.lock("/jobs/2"):
                await admin.set_acl("/jobs/2", GUARDED)
            before = [(await admin.get_acl(f"/jobs/{job}"))[0] for job in (1, 2)]
            for minute in range(3):
                await asyncio.sleep(61)
                await cell.create(f"/tick-{minute}")  # the clock of the cell advances with writes
            found.extend([(await admin.get_acl(f"/jobs/{job}"))[0] for job in (1, 2)])
            assert found == before

    in_calm_world(work, patience=1_000)
    assert len(found) == 2


def test_a_lock_whose_numbers_are_renewed_keeps_its_owner():
    """Other clients see its ACL with masked hashes: a copy of that would lock the owner out."""
    numbers = []

    async def work(hosts, world):
        async with connect(hosts) as cell, connect(hosts, auth=[("digest", "admin:secret")]) as admin:
            await admin.create("/locks/a", b"mine", acl=GUARDED, makepath=True)
            acl, _ = await admin.get_acl("/locks/a")
            await asyncio.sleep(1)  # now all replicas have it
            for machine in world.machines.values():
                machine.replica.tree.nodes[b"/locks/a"].creates = NUMBER_RENEW
            for user in (cell, cell, admin, cell):
                async with user.lock("/locks/a"):
                    numbers.append(int((await cell.children("/locks/a"))[0][-10:]))
                assert (await admin.get_acl("/locks/a"))[0] == acl
            await admin.set("/locks/a", b"still mine")

    in_calm_world(work)
    assert numbers == [NUMBER_RENEW, NUMBER_RENEW + 1, NUMBER_RENEW + 2, 0]


async def test_a_lock_is_acquired_while_its_directory_is_deleted(local_hosts, client, root, monkeypatch):
    """The cell deletes the empty directory each time just before the contender is created."""
    cell = await client(local_hosts)
    await cell.ensure_path(root)
    submit, deletions = cell.submit, []

    def late(request, path, *arguments, **options):
        if isinstance(request, Create) and path.startswith(f"{root}/") and len(deletions) < 3:
            deletions.append(submit(Delete(root), root, None))
        return submit(request, path, *arguments, **options)

    monkeypatch.setattr(cell, "submit", late)
    async with cell.lock(root) as lock:
        assert lock.is_valid
    assert await asyncio.gather(*deletions) == [None] * 3


@pytest.mark.parametrize("kind", ["lock", "lock in a new directory", "double barrier", "limit"])
async def test_no_recipe_waits_for_a_quota(local_hosts, client, root, kind):
    """Its caller would not know what it waits for. A lock's directory that is empty may have to be renewed, but only once."""
    cell = await client(local_hosts)
    await cell.ensure_path(f"{root}/there")
    room = 3 if kind == "double barrier" else 2  # for its member, and not for the znode that begins the round
    await cell.create(f"/zookeeper/quota{root}/zookeeper_limits", b"countHardLimit=%d" % room, makepath=True)
    begin = {
        "lock": cell.lock(f"{root}/there").acquire,
        "lock in a new directory": cell.lock(f"{root}/new").acquire,
        "double barrier": DoubleBarrier(cell, f"{root}/there", 1).enter,
        "limit": cell.limit(f"{root}/new", rate=1).take,
    }
    async with asyncio.timeout(PATIENCE_S):
        before = (await cell.exists(f"{root}/there")).czxid
        with pytest.raises(QuotaExceeded):
            await begin[kind]()
        assert (await cell.exists(f"{root}/there")).czxid == before, (
            "a new directory would stay for ever, and use up the quota"
        )


@pytest.mark.parametrize("name", ["a", "a/b"])
async def test_a_lock_that_a_quota_refuses_leaves_room_for_others(local_hosts, client, root, name):
    """There was room for a directory, and not for another one, or for the contender."""
    cell = await client(local_hosts)
    await cell.ensure_path(root)
    await cell.create(f"/zookeeper/quota{root}/zookeeper_limits", b"countHardLimit=2", makepath=True)
    with pytest.raises(QuotaExceeded):
        await cell.lock(f"{root}/{name}").acquire()
    await wait_for_children(cell, root, 0)


async def test_a_program_that_ends_when_a_quota_refuses_its_lock_leaves_room(local_hosts, client, root):
    """It closes its client at once, as a script does that ends with the error."""
    other = await client(local_hosts)
    await other.ensure_path(root)
    await other.create(f"/zookeeper/quota{root}/zookeeper_limits", b"countHardLimit=2", makepath=True)
    with pytest.raises(QuotaExceeded):
        async with connect(local_hosts) as cell, cell.lock(f"{root}/a"):
            pass
    assert await left_in(other, root) == []


async def test_a_quota_is_named_below_a_directory_that_may_not_be_changed(local_hosts, client, root):
    """The cell refuses to create a directory that exists for its parent's access list: that is not why the lock is refused."""
    cell = await client(local_hosts)
    await cell.ensure_path(f"{root}/a")
    await cell.create(f"/zookeeper/quota{root}/a/zookeeper_limits", b"countHardLimit=2", makepath=True)
    await cell.set_acl(root, [ACL(PERM_ALL & ~PERM_CREATE, "world", "anyone")])
    with pytest.raises(QuotaExceeded):
        await cell.lock(f"{root}/a/b/c").acquire()
    assert await left_in(cell, f"{root}/a") == []


def test_a_cancelled_call_leaves_no_directory_behind():
    """The cell deletes no directory that never had a contender, and programs lock new keys all the time."""

    async def work(hosts, world):
        async with connect(hosts) as cell:
            for at in range(30):
                acquiring = asyncio.create_task(cell.lock(f"/locks/some/{at}").acquire())
                await asyncio.sleep(at / 5_000)
                acquiring.cancel()
                await asyncio.wait({acquiring})
                if not acquiring.cancelled():
                    break
            else:
                pytest.fail("no call came to its end")
        async with connect(hosts) as other:
            await asyncio.sleep(200)
            assert await other.children("/locks") == []

    in_calm_world(work, patience=1_000)


def test_a_lock_outlives_its_last_number():
    """Contenders that have died used up all numbers: the empty directory is replaced."""
    names = []

    async def work(hosts, world):
        async with connect(hosts) as cell:
            await cell.create("/locks/a", b"mine", makepath=True)
            async with cell.lock("/locks/a"):
                pass
            await asyncio.sleep(1)  # now all replicas have it
            for machine in world.machines.values():
                machine.replica.tree.nodes[b"/locks/a"].creates = 2**31
            async with cell.lock("/locks/a"):
                names.extend(await cell.children("/locks/a"))
            names.append((await cell.get("/locks/a"))[0])

    in_calm_world(work)
    assert names[0].endswith("__lock__0000000000")
    assert names[1] == b"mine"


def test_a_generator_that_is_left_early_keeps_no_lock_object():
    """Its block ends in the context of the finalizer, and not in that of the task that goes on."""
    locks = weakref.WeakSet()

    async def lines(cell):
        async with cell.lock("/lock") as lock:
            locks.add(lock)
            yield

    async def main(hosts, _world):
        async with connect(hosts) as cell:
            for _ in range(10):
                generator = lines(cell)
                await anext(generator)
                await asyncio.create_task(generator.aclose())
            await asyncio.sleep(100)  # until all timers have ended, which refer to contexts
            gc.collect()
            assert len(locks) <= 2

    in_calm_world(main)


async def test_iterators_are_read_once(local_hosts, client, root):
    """Where a call reads its argument again, as after it has made a directory, nothing is dropped."""
    cell = await client(local_hosts)
    assert len(await Queue(cell, f"{root}/queue").put_all(iter([b"a", b"b"]))) == 2
    assert await cell.multi(iter([Create(f"{root}/made", b"")])) == [f"{root}/made"]
    await cell.create(f"{root}/a/b", acl=iter([ACL(PERM_ALL, "world", "anyone")]), makepath=True)
    await cell.ensure_path(f"{root}/c/d", acl=iter([ACL(PERM_ALL, "world", "anyone")]))
    with BlockingCell(local_hosts) as blocking:
        assert await asyncio.to_thread(blocking.multi, iter([Create(f"{root}/too", b"")])) == [f"{root}/too"]
