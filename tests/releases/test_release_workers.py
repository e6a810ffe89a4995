"""Workers and callers of the previous release work with those of this one, and are replaced one by one without a failed request."""

import asyncio

import pytest

import synod
from _cells import Replica
from _waiting import wait_until
from releases import PREVIOUS
from releases.pool import Load, Pool, drain
from releases.processes import NEW, SIDE_BY_SIDE

pytestmark = SIDE_BY_SIDE

KINDS = ("read", "write")
OPERATIONS = ("order", "mail")


@pytest.fixture(scope="module")
def cell_hosts(tmp_path_factory):
    with Replica(tmp_path_factory.mktemp("replica")) as replica:
        yield replica.hosts


@pytest.fixture
async def pool(cell_hosts, tmp_path):
    async with Pool(tmp_path, cell_hosts) as pool:
        yield pool


async def hold(pool, caller, kind, path):
    """Return a request that runs until it is released, and the future of its response."""
    request = pool.request(kind, path, holds=True)
    response = caller.send(request)
    await pool.holder_of(request)
    return request, response


# -- an old caller, and new workers -------------------------------------------------------------------


@pytest.mark.parametrize(
    ("operations", "concurrency", "limited"),
    [((), 2, "mail"), (OPERATIONS, 2, "mail"), (OPERATIONS, {"order": 2, "mail": 1}, "order")],
    ids=["function", "shared", "own"],
)
async def test_the_limits_hold_for_an_old_caller(pool, operations, concurrency, limited):
    """A read and a write of `order` fill its slots. Further requests for these slots start only afterward."""
    worker = await pool.worker(NEW, *operations, concurrency=concurrency)
    caller, served = await pool.caller(PREVIOUS), {"value": {"pid": worker.pid}}
    held = [await hold(pool, caller, kind, "order") for kind in KINDS]
    for kind in KINDS:
        extra = pool.request(kind, limited)
        assert (await caller.send(extra, timeout=1)).get("error") in ("NotApplied", "OperationTimeout")
        assert pool.runs_of(extra) == []
    if limited != "mail":
        assert await caller.send(pool.request("write", "mail")) == served
    responses = [caller.send(pool.request("write", limited, "count")) for _ in range(2)]
    responses += [caller.send(pool.request("read", limited, "saved", saves=True)), *(response for _, response in held)]
    for request, _ in held:
        pool.release(request)
    assert await asyncio.gather(*responses) == [served] * 5
    assert (await pool.system.read("count"), await pool.system.read("saved")) == (2, 1)
    for kind in KINDS:  # no slot has leaked
        await hold(pool, caller, kind, "order")


async def test_an_old_caller_finds_the_worker_that_has_its_operation(pool):
    """It reads the operations in the workers' entries."""
    workers = {name: await pool.worker(NEW, name, concurrency={name: 1}) for name in OPERATIONS}
    caller = await pool.caller(PREVIOUS)
    for _ in range(5):
        requests = [pool.request(kind, name) for kind in KINDS * 3 for name in OPERATIONS]
        responses = await asyncio.wait_for(asyncio.gather(*map(caller.send, requests)), 20)
        assert responses == [{"value": {"pid": workers[request["path"]].pid}} for request in requests]
        assert all(len(pool.runs_of(request)) == 1 for request in requests)


async def test_a_drain_moves_the_waiting_requests_of_an_old_caller(pool):
    """Two requests wait for the only slot of their operation."""
    concurrency = {"order": 1, "mail": 3}
    first = await pool.worker(NEW, *OPERATIONS, concurrency=concurrency)
    caller = await pool.caller(PREVIOUS)
    held, response = await hold(pool, caller, "write", "order")
    waiting = [pool.request(kind, "order") for kind in KINDS]
    responses = asyncio.gather(*map(caller.send, waiting))
    assert await caller.send(pool.request("read", "mail")) == {"value": {"pid": first.pid}}
    draining = asyncio.create_task(drain(first))
    second = await pool.worker(NEW, *OPERATIONS, concurrency=concurrency)
    assert await responses == [{"value": {"pid": second.pid}}] * 2
    pool.release(held)
    assert await response == {"value": {"pid": first.pid}}
    await draining
    assert [len(pool.runs_of(request)) for request in (held, *waiting)] == [1, 1, 1]


# -- a new caller, and old workers --------------------------------------------------------------------


async def test_a_new_caller_finds_the_old_worker_that_has_its_operation(pool):
    workers = {name: await pool.worker(PREVIOUS, name, concurrency={name: 1}) for name in OPERATIONS}
    for kind in KINDS:
        for name, worker in workers.items():
            outcome = await pool.system.process_request(synod.Request(**pool.request(kind, name, "count", saves=True)))
            assert outcome.value == {"pid": worker.pid}
    assert (len(pool.runs()), await pool.system.read("count")) == (4, 4)


async def test_a_new_caller_repeats_the_read_of_a_lost_old_worker(pool):
    workers = {worker.pid: worker for worker in [await pool.worker(PREVIOUS) for _ in range(2)]}
    request = pool.request("read", holds=True)
    call = asyncio.create_task(pool.system.process_request(synod.Request(**request)))
    lost = workers.pop(await pool.holder_of(request))
    lost.kill()
    await lost.wait()
    pool.release(request)
    assert [(await call).value["pid"]] == list(workers)


async def test_handlers_of_both_releases_call_each_other(pool):
    """Each worker has one slot, so a nested request goes to the other worker."""
    old, new = [await pool.worker(version, concurrency=1) for version in (PREVIOUS, NEW)]
    caller, seen = await pool.caller(NEW), []

    async def has_nested_both_ways(kind):
        nested = pool.request(kind, key="count", saves=True)
        result = (await caller.send(pool.request("read", then=nested)))["value"]
        seen.append((kind, result["pid"], result["nested"]["pid"]))
        return {(kind, old.pid, new.pid), (kind, new.pid, old.pid)} <= set(seen)

    for kind in KINDS:
        await wait_until(lambda kind=kind: has_nested_both_ways(kind), "nested requests in both directions")
    assert await pool.system.read("count") == len(seen)


async def test_a_read_is_not_repeated_after_its_nested_request_to_an_old_worker(pool):
    """The old worker's save counts as a save of the outer read, whose worker is then lost."""
    new, old = [await pool.worker(version, concurrency=1) for version in (NEW, PREVIOUS)]
    caller = await pool.caller(NEW)

    async def hold_at_the_new_worker():
        nested = pool.request("read", saves=True)
        request = pool.request("read", then=nested, holds=True)
        response = caller.send(request, timeout=10)
        if (await pool.holder_of(request), pool.runs_of(nested)) == (new.pid, [old.pid]):
            return nested, response
        pool.release(request)
        await response
        return None

    nested, response = await wait_until(hold_at_the_new_worker, "a nested request from the new worker to the old one")
    new.kill()
    assert (await response)["error"] == "NodeLost"
    assert await pool.system.read(nested["key"]) == 1


# -- deploys under load -------------------------------------------------------------------------------


async def test_workers_and_callers_upgrade_and_roll_back_one_by_one(pool):
    workers = [await pool.worker(PREVIOUS) for _ in range(2)]
    callers = [await pool.caller(PREVIOUS) for _ in range(2)]
    load = Load(pool, "order")
    for caller in callers:
        load.add(caller)
    await load.reaches(workers)
    for version in (NEW, PREVIOUS):
        for number in range(2):
            await drain(workers[number])
            workers[number] = await pool.worker(version)
            await load.reaches(workers)
            await load.remove(callers[number])
            callers[number] = await pool.caller(version)
            load.add(callers[number])
            await load.reaches(workers)
    await load.finish()


@pytest.mark.parametrize(
    ("version", "concurrency"), [(PREVIOUS, {"order": 1, "mail": 2}), (NEW, 2)], ids=["old-to-own", "new-to-shared"]
)
async def test_a_function_becomes_a_dict_and_then_gains_an_operation(pool, version, concurrency):
    """Callers of both releases use the added operation as soon as one worker has it."""
    workers = [await pool.worker(version) for _ in range(2)]
    load = Load(pool, *OPERATIONS)
    for caller_version in (PREVIOUS, NEW):
        load.add(await pool.caller(caller_version))
    await load.reaches(workers)
    for operations in (OPERATIONS, (*OPERATIONS, "refund")):
        for number in range(2):
            await drain(workers[number])
            workers[number] = await pool.worker(NEW, *operations, concurrency=concurrency)
            load.operations = list(operations)
            await load.reaches(workers[: number + 1], operations[-1])
    await load.finish()
