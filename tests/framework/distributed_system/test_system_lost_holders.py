"""A lost lock writes nothing more: with `get_lock`, in a thread pool, as a leader, and behind a dependency with `yield`.

Each kind of fence is followed by the correct programs that it must leave alone.
"""

import asyncio
import contextlib
import contextvars
import gc
import itertools
import multiprocessing
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.pool import ThreadPool

import pytest
from fastapi import Depends, FastAPI
from fastapi.testclient import TestClient

import synod
from _waiting import wait_for, wait_until
from framework.distributed_system.system_clients import client, simulated
from framework.distributed_system.system_twins import NODES, opened
from synod.service import KeyLock


def is_collected(reference):
    gc.collect()
    return reference() is None


@pytest.fixture
def system(local_hosts, unique):
    with synod.DistributedSystem(NODES, local_hosts, namespace=unique) as system:
        yield system


@pytest.fixture
def operator(local_hosts):
    with synod.BlockingCell(local_hosts) as cell:
        yield cell


def is_refused(write, *args):
    try:
        write(*args)
    except synod.LockLost:
        return True
    return False


def in_thread(function, *args):
    results = []
    thread = threading.Thread(target=lambda: results.append(function(*args)))
    thread.start()
    thread.join()
    return results[0]


# -- get_lock -------------------------------------------------------------------------------------------------


async def test_get_lock_refuses_every_write_until_its_release(twin, cell, local_hosts, unique):
    async with opened(twin, local_hosts, namespace=unique) as system:
        lock = await system.get_lock("stock")
        await system.write("before", 1)
        await cell.delete(lock.fence())
        for key in ("stock/tea", "stock", "status"):
            with pytest.raises(synod.LockLost, match="'stock'"):
                await system.write(key, 1)
        await system.release_lock("stock")
        await system.write("after", 1)
        assert await system.keys() == ["after", "before"]


@simulated
async def test_the_tasks_of_a_get_lock_holder_stay_fenced_after_its_release(hosts):
    async def save(key, when):
        await when.wait()
        await ours.system.write(key, 1)

    async with client(hosts) as ours:
        is_released = asyncio.Event()
        earlier = asyncio.create_task(save("earlier", is_released))
        lock = await asyncio.wait_for(ours.system.get_lock("job"), 5)
        stale = asyncio.create_task(save("stale", is_released))
        await ours.cell.delete(lock.fence())
        await wait_until(lambda: not lock.is_held)
        await lock.release()
        is_released.set()
        await asyncio.gather(earlier, stale, save("later", is_released), return_exceptions=True)
        assert await ours.system.keys() == ["earlier", "later"]


def test_a_new_lock_does_not_hide_a_loss_that_the_holder_has_not_noticed(system, operator):
    lock = system.get_lock("stock")
    operator.delete(lock.fence())
    wait_for(lambda: "held by" not in repr(lock), "the client to notice")
    with system.get_lock("audit"):
        assert is_refused(system.write, "stock/tea", 1)


def test_a_worker_that_knows_of_its_loss_continues_with_the_next_job(system, operator):
    operator.delete(system.get_lock("a").fence())
    wait_for(lambda: is_refused(system.write, "results/a", None) and "a" not in system.locks)
    assert is_refused(system.write, "results/a", 1)
    assert not in_thread(is_refused, system.write, "heartbeat", 1)
    with system.get_lock("b"):
        system.write("results/b", 1)
    system.write("total", 1)
    assert system.keys() == ["heartbeat", "results/b", "total"]


def test_a_holder_of_many_locks_continues_without_the_lost_one(system, operator):
    locks = [system.get_lock(f"device/{number}") for number in range(20)]
    operator.delete(locks[0].fence())
    wait_for(lambda: not locks[0].is_valid)
    system.write("device/1", "polled")
    system.write("status", "one device is gone")
    assert is_refused(system.write, "device/0", "polled")


def test_the_next_job_of_a_thread_does_not_inherit_a_lost_lock(system, operator):
    with ThreadPoolExecutor(1) as pool:
        lock = pool.submit(system.get_lock, "job").result()
        operator.delete(lock.fence())
        wait_for(lambda: not lock.is_valid)
        lock.release()
        pool.submit(system.write, "next", 1).result()


# -- thread pools ---------------------------------------------------------------------------------------------


def in_executor(job):
    with ThreadPoolExecutor(2) as pool:
        return list(pool.map(job, "ab"))


def in_nested_executors(job):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(in_executor, job).result()


def in_thread_pool(job):
    with ThreadPool(2) as pool:
        return pool.map(job, "ab")


HOLDERS = {
    "lock": lambda system: system.lock("job"),
    "get_lock": lambda system: system.get_lock("job"),
    "cell.lock": lambda system: system.cell.lock("/pools/job"),
    "elect": lambda system: system.cell.elect("/pools/job"),
}


def break_lock(operator, lock):
    if isinstance(lock, KeyLock):
        operator.delete(lock.fence())
    else:
        operator.delete(f"/pools/job/{operator.children('/pools/job')[0]}")


@pytest.mark.parametrize("run", [in_executor, in_nested_executors, in_thread_pool])
@pytest.mark.parametrize("holder", HOLDERS)
def test_the_jobs_of_a_pool_are_fenced(system, operator, holder, run):
    def save(key):
        return is_refused(system.write, key, next(values))

    values = itertools.count()
    with contextlib.suppress(synod.LockLost), HOLDERS[holder](system) as lock:
        before = run(save)
        break_lock(operator, lock)
        during = run(save)
    assert (before, during, run(save)) == ([False, False], [True, True], [False, False])


def test_a_job_may_outlive_a_valid_lock_and_write_its_key(system):
    with ThreadPoolExecutor(1) as pool:
        with system.lock("job"):
            job = pool.submit(system.update, "job", lambda steps: [*steps, "job"])
            wait_for(lambda: system.locks["job"].waiting)
            system.write("job", ["block"])
        assert job.result() == ["block", "job"]


def test_a_job_with_a_node_function_may_outlive_a_valid_lock(local_hosts, unique):
    """The lock is released after the job's commit was built, and before the cell gets it."""

    def node(request):
        synod.state()["value"] = request.value
        return request.value

    async def run():
        async with client(local_hosts, [node], state=True, namespace=unique) as ours:

            async def after_release(send):
                await lock.release()
                return await send()

            lock = await ours.system.get_lock("job")
            ours.intercepts = [after_release]
            assert await ours.write("result", 1)
            assert not ours.intercepts

    asyncio.run(run())


# -- the locks and elections of system.cell -------------------------------------------------------------------


@pytest.mark.parametrize("kind", ["lock", "elect"])
def test_the_blocks_of_the_systems_client_fence_its_writes(kind):
    async def run(hosts):
        async with client(hosts) as ours, client(hosts) as other:
            with pytest.raises(synod.LockLost):  # noqa: PT012 -- the block raises at its end
                async with getattr(ours.system.cell, kind)("/planner") as lock:
                    try:
                        await ours.system.write("before", 1)
                        await other.cell.delete(lock.holder_path)
                        await asyncio.Event().wait()
                    finally:
                        await ours.system.write("stale", 1)
            await ours.system.write("after", 1)
            assert await ours.system.keys() == ["after", "before"]

    simulated(run)()


def test_a_block_of_the_system_fences_the_writes_of_its_client(system, operator, unique):
    with contextlib.suppress(synod.LockLost), system.lock("job") as lock:
        operator.delete(lock.fence())
        system.cell.create(f"/{unique}")
    assert operator.exists(f"/{unique}") is None


@pytest.mark.parametrize("holder", ["get_lock", "elect"])
def test_a_handler_is_fenced_by_the_lock_of_its_waiting_caller(local_hosts, unique, operator, holder):
    def handler(request, system):
        break_lock(operator, lock)
        return is_refused(system.write, "result", 1)

    with (
        synod.DistributedSystem(["node1"], local_hosts, namespace=unique, handler=handler) as system,
        contextlib.suppress(synod.LockLost),
        HOLDERS[holder](system) as lock,
    ):
        outcome = system.process_request(synod.Request("write", "order"))
    assert outcome.value is True


# -- generators -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("holder", HOLDERS)
def test_a_route_is_fenced_by_the_lock_of_its_sync_dependency(system, operator, holder):
    def locked():
        with contextlib.suppress(synod.LockLost), HOLDERS[holder](system) as lock:
            yield lock

    api = FastAPI()

    @api.post("/{key}")
    def report(key: str, lock=Depends(locked)):  # noqa: B008 -- FastAPI's way
        if key == "stale":
            break_lock(operator, lock)
        return is_refused(system.write, key, 1)

    with TestClient(api) as http:
        assert [http.post(f"/{key}").json() for key in ("first", "stale", "later")] == [False, True, False]
    system.write("other", 1)
    assert system.keys() == ["first", "later", "other"]


def test_a_generator_is_fenced_in_each_context_that_runs_it(system, operator):
    def stream():
        with contextlib.suppress(synod.LockLost), system.lock("job") as lock:
            yield operator.delete(lock.fence())
            yield is_refused(system.write, "stale", 1)

    steps = stream()
    assert [contextvars.copy_context().run(next, steps, "end") for _ in range(3)] == [None, True, "end"]
    system.write("after", 1)


def test_a_context_manager_of_the_program_fences_only_its_own_thread(system, operator):
    @contextlib.contextmanager
    def locked():
        with system.lock("job") as lock:
            yield lock

    with contextlib.suppress(synod.LockLost), locked() as lock:
        operator.delete(lock.fence())
        refused = is_refused(system.write, "stale", 1), in_thread(is_refused, system.write, "heartbeat", 1)
    assert refused == (True, False)


# -- code that would run without its lock ---------------------------------------------------------------------


def test_one_acquisition_serves_one_block(system):
    lock = system.get_lock("job")
    with lock:
        with pytest.raises(synod.LockNotAcquired, match="for each block"), lock:
            pytest.fail("the inner block would release the lock of the outer one")
        assert lock.is_valid
    with pytest.raises(synod.LockNotAcquired, match="for each block"), lock:
        pytest.fail("the block has no lock")


@simulated
async def test_a_block_does_not_begin_with_a_lost_or_released_lock(hosts):
    async with client(hosts) as ours:
        lock = await ours.system.get_lock("job")
        await ours.cell.delete(lock.fence())
        await wait_until(lambda: not lock.is_held)
        for error in (synod.LockLost, synod.LockNotAcquired):
            with pytest.raises(error, match="did not run"):
                async with lock:
                    pytest.fail("the block has no lock")
        await ours.system.write("after", 1)


def test_a_system_without_a_variable_keeps_its_lock(system, local_hosts, unique):
    forgotten = synod.DistributedSystem(NODES, local_hosts, namespace=unique)
    assert forgotten.get_lock("job")
    forgotten = weakref.ref(forgotten)
    gc.collect()
    assert not system.get_lock("job", timeout=0)
    assert forgotten().release_lock("job")
    wait_for(lambda: is_collected(forgotten), "the collection of a system without locks")


@pytest.mark.parametrize(
    "call",
    [
        lambda system: system.get_lock("job", timeout=0),
        lambda system: system.process_request(synod.Request("write", "job", 1)),
        lambda system: system.read("job"),
        lambda system: system.keys(),
        lambda system: system.items(),
    ],
)
async def test_a_call_without_await_is_not_true(local_hosts, unique, call):
    async with synod.AsyncDistributedSystem(NODES, local_hosts, namespace=unique) as system:
        with pytest.raises(synod.UserError, match="without being awaited"):
            bool(call(system))


# -- a lock inside a lost lock, callbacks and jobs ------------------------------------------------------------


def test_the_block_of_a_lock_stays_fenced_whatever_it_locks_inside(system, operator):
    """The lock comes from another thread, as from a dependency that returns it."""
    with in_thread(system.get_lock, "job") as lock:
        operator.delete(lock.fence())
        wait_for(lambda: not lock.is_valid)
        with system.get_lock("audit"):
            assert is_refused(system.write, "audit", 1)
        assert is_refused(system.write, "result", 1)


@pytest.mark.parametrize("key", ["job", "result"])
def test_locking_the_written_key_does_not_hide_a_loss(system, operator, key):
    lock = system.get_lock("job")
    operator.delete(lock.fence())
    wait_for(lambda: "held by" not in repr(lock), "the client to notice")
    assert system.get_lock(key, reentrant=True)
    assert is_refused(system.write, "result", 1)


def test_the_callback_of_a_job_is_fenced(system, operator):
    refused, may_end = [], threading.Event()
    with contextlib.suppress(synod.LockLost), system.lock("job") as lock, ThreadPoolExecutor(1) as pool:
        pool.submit(may_end.wait).add_done_callback(lambda _: refused.append(is_refused(system.write, "result", 1)))
        operator.delete(lock.fence())
        may_end.set()
    assert refused == [True]


def test_a_lost_lock_of_a_generator_that_is_never_released_stops_its_system_only_for_a_while(
    system, operator, monkeypatch
):
    def locked():
        yield system.get_lock("job")

    lock = in_thread(next, locked())
    operator.delete(lock.fence())
    wait_for(lambda: not lock.is_valid)
    assert is_refused(system.write, "result", 1)
    monkeypatch.setattr("synod.client.fences._fences._UNRELEASED_S_MAX", 0)
    system.write("later", 1)


def test_a_process_pool_runs_under_a_lock_and_its_callbacks_are_fenced(system, operator):
    refused = []
    with (
        contextlib.suppress(synod.LockLost),
        multiprocessing.get_context("spawn").Pool(1) as pool,
        system.lock("job") as lock,
    ):
        operator.delete(lock.fence())
        pool.apply_async(abs, (-1,), callback=lambda one: refused.append(is_refused(system.write, "result", one))).get(
            60
        )
    assert refused == [True]


async def test_the_handlers_of_a_leaders_tasks_are_fenced_and_those_of_get_lock_outlive_it(cell, local_hosts, unique):
    async def handler(request, system):
        await may_write.wait()
        try:
            await system.write(request.key, 1)
        except synod.LockLost:
            refused.append(request.key)

    def send(key):
        return asyncio.create_task(system.process_request(synod.Request("write", key)))

    async def is_running(key):
        while key not in await system.locks:
            pass

    refused, may_write = [], asyncio.Event()
    async with synod.AsyncDistributedSystem(["node1"], local_hosts, namespace=unique, handler=handler) as system:
        async with await system.get_lock("dispatch"):
            sent = [send("kept")]
            await is_running("kept")
        with contextlib.suppress(synod.LockLost):
            async with system.cell.elect(f"/{unique}") as leadership:
                sent.append(send("stale"))
                await is_running("stale")
                await cell.delete(leadership.holder_path)
                await asyncio.Event().wait()
        may_write.set()
        await asyncio.gather(*sent, return_exceptions=True)
        assert (refused, await system.keys()) == (["stale"], ["kept"])


@pytest.mark.parametrize("schedule", [synod.leader(name="work"), synod.every(1, name="work")], ids=["leader", "every"])
def test_a_job_that_has_lost_its_run_writes_nothing(system, operator, unique, schedule):
    refused = []

    def work(run):
        if not refused:
            system.write("before", 1)
            [session] = {stat.ephemeral_owner for stat in ephemerals(f"/jobs/{unique}/work").values()}
            assert session != system.cell.session_id
            for path in ephemerals(f"/jobs/{unique}/work"):
                operator.delete(path)
            refused.append(is_refused(system.write, "stale", 1))

    def ephemerals(path):
        found = {path: stat} if (stat := operator.exists(path)).ephemeral_owner else {}
        for name in operator.children(path):
            found |= ephemerals(f"{path}/{name}")
        return found

    with synod.Jobs(unique, schedule(work), cell=system.cell):
        wait_for(lambda: refused, "the job's first run")
    assert (refused, system.keys()) == ([True], ["before"])
