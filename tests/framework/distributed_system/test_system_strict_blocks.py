"""Programs that go on after `LockLost`: by default a block changes nothing more, and with `strict=False` it can record its failure."""

import asyncio
import contextlib
import contextvars
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

import synod
from _waiting import wait_until
from framework.distributed_system.system_clients import client, simulated
from framework.distributed_system.system_twins import NODES, opened

ITEMS = ["item/1", "item/2", "item/3", "item/4"]
RESULTS = [f"result/{item}" for item in ITEMS]


class Job:
    """The lock "job", and a second system that can take it over."""

    def __init__(self, successor):
        self._successor = successor
        self._after_takeover = None

    async def lose(self, lock, values):
        """End the lock, as a long pause does. The next holder then writes these values."""
        await self._successor.cell.delete(lock.fence())
        async with self._successor.lock("job"):
            for key, value in values.items():
                await self._successor.write(key, value)
        self._after_takeover = await self._contents()

    async def changed_keys(self):
        """Return the keys that differ from what the next holder has left."""
        before, now = self._after_takeover, await self._contents()
        return [key for key in before | now if before.get(key) != now.get(key)]

    async def _contents(self):
        keys = await self._successor.keys()
        return dict(zip(keys, await self._successor.read(keys), strict=True))


def changed_by(program):
    """Run a program that loses its lock, and return the keys that it has changed afterward."""

    async def run(hosts):
        async with client(hosts) as ours, client(hosts) as successor:
            for item in ITEMS:
                await successor.system.write(item, 100)
            job = Job(successor.system)
            with pytest.raises(synod.LockLost):
                await program(ours.system, job)
            results.append(await job.changed_keys())

    results = []
    simulated(run)()
    [changed] = results
    return changed


async def skipping_errors(step, items=ITEMS):
    for item in items:
        with contextlib.suppress(synod.SynodError):
            await step(item)


# -- programs that must not write after the loss --------------------------------------------------------------


async def loop_that_skips_errors(system, lose):
    await lose(dict.fromkeys(ITEMS, "new"))
    await skipping_errors(lambda item: system.write(item, "stale"))


async def retries(system, lose):
    await lose(dict.fromkeys(ITEMS, "new"))
    for item in ITEMS:
        for _ in range(3):
            with contextlib.suppress(synod.OutcomeUnknown):
                await system.write(item, "stale")
                break


async def progress_in_finally(system, lose):
    try:
        await lose({"progress": "finished"})
        await system.write(ITEMS[0], "stale")
    finally:
        await system.write("progress", "begun")


async def batches_in_gather(system, lose):
    await lose(dict.fromkeys(ITEMS, "new"))
    for batch in (ITEMS[:2], ITEMS[2:]):
        await asyncio.gather(*(system.write(item, "stale") for item in batch), return_exceptions=True)


async def keys_that_the_next_holder_created(system, lose):
    await lose(dict.fromkeys(RESULTS, "new"))
    await skipping_errors(lambda key: system.write(key, "stale"), RESULTS)


async def keys_that_the_next_holder_deleted(system, lose):
    await lose(dict.fromkeys(ITEMS))
    await skipping_errors(lambda item: system.write(item, "pending"))


async def keys_that_the_next_holder_only_relies_on(system, lose):
    await lose({"in-use": ITEMS})
    await skipping_errors(system.delete)


async def interest_paid_twice(system, lose):
    await lose(dict.fromkeys(ITEMS, 105))
    await skipping_errors(lambda item: system.update(item, lambda balance: balance + 5))


async def updates_of_two_keys(system, lose):
    await lose(dict.fromkeys(ITEMS) | dict.fromkeys(RESULTS, "new"))
    await skipping_errors(lambda item: system.update([item, f"result/{item}"], lambda *_: (None, "stale")))


async def writes_with_a_lifetime(system, lose):
    await lose(dict.fromkeys(ITEMS, "sold"))
    await skipping_errors(lambda item: system.write(item, "reserved", ttl_s=600))


async def handler_that_undoes_a_reservation(system, lose):
    await system.write("seat", "order 7")
    try:
        await lose({"order/7": "confirmed by the next holder"})
        await system.write("order/7", "confirmed")
    except synod.SynodError:
        await system.delete("seat")
        raise


@pytest.mark.parametrize(
    "body",
    [
        loop_that_skips_errors,
        retries,
        progress_in_finally,
        batches_in_gather,
        keys_that_the_next_holder_created,
        keys_that_the_next_holder_deleted,
        keys_that_the_next_holder_only_relies_on,
        interest_paid_twice,
        updates_of_two_keys,
        writes_with_a_lifetime,
        handler_that_undoes_a_reservation,
    ],
)
def test_a_strict_block_leaves_the_next_holders_work_alone(body):
    """The same body does damage with `strict=False`."""

    async def program(system, job, **options):
        async with system.lock("job", **options) as lock:
            await body(system, partial(job.lose, lock))

    assert changed_by(program) == []
    assert changed_by(partial(program, strict=False)) != []


# -- programs that record their failure -----------------------------------------------------------------------


async def recording_in_the_handler(system, job, record, others):
    async with system.lock("job", strict=False) as lock:
        try:
            await job.lose(lock, others)
            await system.write("job", "result")
        except synod.LockLost:
            await record()


async def record_in_a_new_key(system, job):
    await recording_in_the_handler(system, job, lambda: system.write("record", "failed"), {})


async def record_over_its_own_status(system, job):
    await system.write("record", "running")
    await record_in_a_new_key(system, job)


async def record_in_a_shared_key(system, job):
    await recording_in_the_handler(system, job, lambda: system.write("record", "failed"), {"record": "earlier"})


async def record_in_a_shared_counter(system, job):
    await recording_in_the_handler(system, job, lambda: system.update("record", lambda n: n + 1), {"record": 1})


async def record_after_the_handler(system, job):
    async with system.lock("job", strict=False) as lock:
        await job.lose(lock, {})
        with pytest.raises(synod.LockLost):
            await system.write("job", "result")
        await system.write("record", "failed")


async def record_after_the_block(system, job, *, strict=False):
    try:
        async with system.lock("job", strict=strict) as lock:
            await job.lose(lock, {"record": "earlier"})
            await system.write("job", "result")
    finally:
        await system.write("record", "failed")


@pytest.mark.parametrize(
    "program",
    [
        record_in_a_new_key,
        record_over_its_own_status,
        record_in_a_shared_key,
        record_in_a_shared_counter,
        record_after_the_handler,
        record_after_the_block,
        pytest.param(partial(record_after_the_block, strict=True), id="record_after_a_strict_block"),
    ],
)
def test_a_program_can_record_its_failure(program):
    assert changed_by(program) == ["record"]


# -- what lifts the fence -------------------------------------------------------------------------------------


async def test_nothing_inside_a_strict_block_lifts_its_fence(twin, cell, local_hosts, unique):
    async def write_twice():
        for key in "ab":
            with pytest.raises(synod.LockLost, match="'job'"):
                await system.write(key, 1)

    async with opened(twin, local_hosts, namespace=unique) as system:
        async with system.lock("job", strict=True) as lock:
            await cell.delete(lock.fence())
            async with system.lock("inner"):
                await write_twice()
            await system.release_lock("job")
            await write_twice()
            async with system.lock("job"):
                await write_twice()
        await system.write("after", 1)
        assert await system.keys() == ["after"]


async def test_a_strict_block_may_release_a_valid_lock_early(twin, local_hosts, unique):
    async with opened(twin, local_hosts, namespace=unique) as system, system.lock("job", strict=True):
        await system.release_lock("job")
        await system.write("status", "done")
        assert await system.read("status") == "done"


@simulated
async def test_a_task_that_outlives_a_lost_strict_block_writes_only_under_a_new_lock(hosts):
    async def outlive():
        await has_ended.wait()
        await skipping_errors(lambda item: ours.system.write(item, "stale"))
        async with ours.system.lock("job", strict=True):
            await ours.system.write("fresh", 1)

    has_ended = asyncio.Event()
    async with client(hosts) as ours:
        with contextlib.suppress(synod.LockLost):
            async with ours.system.lock("job", strict=True) as lock:
                task = asyncio.create_task(outlive())
                await ours.cell.delete(lock.fence())
                await wait_until(lambda: not lock.is_held)
        has_ended.set()
        await task
        assert await ours.system.keys() == ["fresh"]


def test_the_jobs_of_a_pool_are_fenced_in_copies_of_the_context(local_hosts, unique):
    with synod.DistributedSystem(NODES, local_hosts, namespace=unique) as system, ThreadPoolExecutor(1) as pool:
        with contextlib.suppress(synod.LockLost), system.lock("job", strict=True) as lock:
            system.cell.delete(lock.fence())
            jobs = [pool.submit(contextvars.copy_context().run, system.write, item, "stale") for item in ITEMS]
            errors = {type(job.exception()) for job in jobs}
        pool.submit(system.write, "other", 1).result()
        assert (errors, system.keys()) == ({synod.LockLost}, ["other"])
