"""The recipes for threads, which keep the same promises as those for asyncio."""

import asyncio
import contextlib
import contextvars
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import synod
from _waiting import PATIENCE_S
from synod.base import LocalProtocolError, LockLost, LockNotAcquired
from synod.client import BlockingLock
from synod.recipes import BlockingBarrier, BlockingCounter, BlockingDoubleBarrier, BlockingQueue, RWLock, Semaphore


@pytest.fixture
def cells(hosts):
    """Two clients for threads."""
    with synod.BlockingCell(hosts) as one, synod.BlockingCell(hosts) as other:
        yield one, other


@pytest.fixture
def pool():
    with ThreadPoolExecutor(4) as threads:
        yield threads


def test_threads_exclude_each_other(cells, root, pool):
    """Threads share one client or use another one: each lock object is a contender of its own."""
    inside, tokens = [], []

    def work(cell):
        for _ in range(5):
            with cell.lock(root) as lock:
                inside.append(lock)
                assert inside == [lock]
                tokens.append(lock.fencing_token)
                lock.check()
                inside.clear()

    for call in [pool.submit(work, cell) for cell in (*cells, cells[0])]:
        call.result(30)
    assert tokens == sorted(set(tokens))
    assert len(tokens) == 15


def test_a_thread_does_not_wait_for_itself(cells, root, pool):
    """A thread that already holds the lock gets an error; another thread waits, and a timeout holds."""
    cell, _ = cells
    places = [BlockingLock(cell, Semaphore(cell.cell, f"{root}/s", 1)) for _ in range(2)]
    with cell.lock(root), places[0]:
        for again in (cell.lock(root), cell.elect(root), places[1]):
            with pytest.raises(LocalProtocolError, match="This thread already holds"):
                again.acquire()
        with pytest.raises(LockNotAcquired), cell.lock(root, timeout=0.05):
            pass
        waiting = pool.submit(cell.lock(root).acquire)
        while len(cell.children(root)) < 3:
            pass
        assert not waiting.done()
    assert waiting.result(10)


@pytest.mark.parametrize("way", ["run", "enter"])
def test_a_coroutine_does_not_wait_for_the_thread_that_waits_for_it(cells, root, way):
    """The thread holds the lock that the coroutine asks for, and can release it only after the coroutine has ended."""
    cell, _ = cells
    again = cell.cell.lock(root)

    async def work():
        async with again:
            pytest.fail("the thread holds the lock")

    with cell.lock(root), pytest.raises(LocalProtocolError, match="This thread already holds"):
        cell.run(work() if way == "run" else again.__aenter__())


def test_a_thread_that_fails_to_enter_a_lock_object_does_not_release_it(cells, root, pool):
    """Two threads may begin `with` for the same object at the same time. One gets an error, the other one keeps the lock."""
    cell, other = cells
    lock = cell.lock(root)
    beginning = [pool.submit(getattr, lock, "__exit__").result()]  # the first step of `with`
    with lock:
        beginning.clear()
        cell.exists(root)
        assert lock.held
        assert not other.lock(root).acquire(blocking=False)


class OwnLock(BlockingLock):
    """A subclass that calls `__exit__` of its base class."""

    def __exit__(self, *error):
        return super().__exit__(*error)


def end_by_hand(lock):
    """Begin and end a block without `with`, as a class does that holds a lock for its own block."""
    lock.__enter__()
    lock.__exit__(None, None, None)


def end_by_stack(lock):
    """Leave the end to an `ExitStack`."""
    with contextlib.ExitStack() as stack:
        lock.__enter__()
        stack.push(lock.__exit__)


def end_after_acquire(lock):
    """Leave only the release to an `ExitStack`."""
    with contextlib.ExitStack() as stack:
        lock.acquire()
        stack.push(lock)


def end_in_subclass(lock):
    """Use a subclass."""
    with lock:
        pass


@pytest.mark.parametrize("end", [end_by_hand, end_by_stack, end_after_acquire, end_in_subclass])
def test_each_way_to_end_a_block_releases_the_lock(cells, root, pool, end):
    """Python looks up `__exit__` before `__enter__` only in a `with` statement."""
    cell, other = cells
    lock = OwnLock(cell, cell.cell.lock(root)) if end is end_in_subclass else cell.lock(root)
    end(lock)
    with other.lock(root, timeout=PATIENCE_S):
        pass
    lock.__enter__()
    pool.submit(lambda: lock.__exit__(None, None, None)).result()  # in another thread than the beginning
    assert other.lock(root).acquire(timeout=PATIENCE_S)


@pytest.mark.parametrize("kind", [BlockingLock, OwnLock])
def test_a_block_does_not_release_what_another_thread_has_acquired(cells, root, pool, kind):
    """The block has released its lock before its end. If it acquires the lock again, it releases that."""
    cell, other = cells
    lock = kind(cell, cell.cell.lock(root))
    with lock:
        lock.release()
        assert pool.submit(lock.acquire).result()
    assert lock.is_valid
    assert not other.lock(root).acquire(blocking=False)
    lock.release()
    with lock:
        lock.release()
        assert lock.acquire()
    assert other.lock(root).acquire(blocking=False)


@pytest.mark.parametrize("jobs", [1, 2], ids=["one job", "two jobs"])
def test_a_block_releases_what_a_helper_has_acquired_for_it(cells, root, jobs):
    """A helper has released the lock for a while, or a web framework runs parts of the body in a pool."""
    cell, other = cells

    def pause():
        lock.release()
        return lock.acquire()

    with ThreadPoolExecutor(1) as one, ThreadPoolExecutor(1) as two:
        for enter in (lambda work: work(), lambda work: one.submit(work).result()):
            lock = cell.lock(root)
            enter(lock.__enter__)
            if jobs == 1:
                assert one.submit(pause).result()
            else:
                one.submit(lock.release).result()
                assert two.submit(lock.acquire).result()
            enter(lambda: lock.__exit__(None, None, None))  # noqa: B023 -- called at once
            rival = other.lock(root)
            assert rival.acquire(blocking=False)
            rival.release()


def test_threads_that_share_a_lock_object_do_not_release_each_others_lock(cells, root, pool):
    """After a loss the object is free when the first block has ended, and after a release in the block at once."""
    cell, other = cells
    lock = cell.lock(root)

    def lose():
        with lock:
            other.delete(f"{root}/{other.children(root)[0]}")
            while lock.held:
                pass
            with pytest.raises(LocalProtocolError, match="has not ended"):
                pool.submit(lock.acquire).result(PATIENCE_S)
            with pytest.raises(LockLost):
                lock.check()

    with pytest.raises(LockLost):
        lose()
    for release in (lambda: lock.release(), lambda: pool.submit(lock.release).result(PATIENCE_S)):
        with lock:
            release()
            pool.submit(lock.__enter__).result(PATIENCE_S)
        assert lock.is_valid
        assert not other.lock(root).acquire(blocking=False)
        lock.__exit__(None, None, None)


def test_tasks_that_share_a_thread_do_not_block_each_other(local_hosts, root):
    """A task that waits without limit for another one's lock would stop the event loop, and the other task with it."""

    async def hold(cell, is_held, may_end):
        with cell.lock(root):
            is_held.set()
            await may_end.wait()

    async def main(cell):
        is_held, may_end = asyncio.Event(), asyncio.Event()
        holding = asyncio.create_task(hold(cell, is_held, may_end))
        await is_held.wait()
        with pytest.raises(LocalProtocolError, match="This thread already holds"):
            cell.lock(root).acquire()
        may_end.set()
        await holding

    with synod.BlockingCell(local_hosts) as cell:
        contextvars.Context().run(asyncio.run, main(cell))  # no caller is known here, as in a server


def test_a_pool_thread_may_wait_for_a_lock_of_another_request(cells, root):
    """A web framework runs parts of many requests in one thread: the second request waits, without an error."""
    cell, _ = cells
    with ThreadPoolExecutor(1) as thread:
        held = thread.submit(cell.lock(root).__enter__).result()
        for run in (lambda work: work(), lambda work: contextvars.copy_context().run(work)):
            waiting = thread.submit(run, cell.lock(root).__enter__)
            while len(cell.children(root)) < 2:
                pass
            held.release()
            held = waiting.result(10)
            assert held.is_valid


def test_other_kinds_of_locks(cells, root):
    """`BlockingLock` also works with a semaphore and a read lock."""
    one, other = (BlockingLock(cell, Semaphore(cell.cell, f"{root}/s", 1)) for cell in cells)
    with one:
        assert one.held
        assert not other.acquire(blocking=False)
    assert other.acquire(timeout=60)
    readers = [BlockingLock(cell, RWLock(cell.cell, f"{root}/rw").read()) for cell in cells]
    assert all(reader.acquire(timeout=60) for reader in readers)


def test_barriers(cells, root, pool):
    """Both kinds of barriers work from threads."""
    one, other = (BlockingBarrier(cell, f"{root}/barrier") for cell in cells)
    assert one.create()
    assert not other.wait(timeout=0.05)
    waiting = pool.submit(other.wait)
    assert one.remove()
    assert waiting.result(10)
    met = threading.Barrier(2)

    def work(cell):
        with BlockingDoubleBarrier(cell, f"{root}/double", 2) as barrier:
            assert barrier.inside
            met.wait(10)
        return barrier.inside

    assert [call.result(20) for call in [pool.submit(work, cell) for cell in cells]] == [False, False]


def test_a_queue(cells, root, pool):
    """Threads can put, wait, consume and give back."""
    producer, consumer = (BlockingQueue(cell, f"{root}/queue") for cell in cells)
    assert consumer.take(timeout=0.05) is None
    waiting = pool.submit(consumer.take)
    producer.put(b"a")
    item = waiting.result(10)
    assert item.data == b"a"
    assert item.is_valid
    item.release()
    producer.put_all([b"b"])
    done = []
    for item in consumer:
        with item:
            done.append(item.data)
        if len(done) == 2:
            break
    assert done == [b"a", b"b"]
    assert producer.size() == 0


def test_a_counter(cells, root, pool):
    """Threads of two clients add to the same counter."""

    def work(cell):
        counter = BlockingCounter(cell, f"{root}/counter")
        for _ in range(10):
            counter.add()

    for call in [pool.submit(work, cell) for cell in (*cells, cells[0])]:
        call.result(30)
    assert BlockingCounter(cells[0], f"{root}/counter").value() == 30
