"""Workers publish the counts of their operations, and callers publish that they find no worker."""

import asyncio

import pytest

import synod
from _waiting import wait_until
from framework.distributed_system.workers.simulated_workers import NODES, result_of, simulate, work
from synod import Request
from synod.client import ACL, PERM_ALL, PERM_READ
from synod.formats.services import BUCKETS, BUSY, CLIENT_ERROR, ERROR, OK, SECONDS
from synod.formats.state import (
    MISSING_MAX,
    OPERATION_BOUNDS_S,
    OPERATIONS_MAX,
    OTHER_OPERATIONS,
    Layout,
    UnreachableWorkers,
    WorkerEntry,
    WorkerLoad,
    WorkerRegistry,
)

ROOT = Layout("system:shop").root
REGISTRY = WorkerRegistry(Layout("system:shop").workers)
REPORT_S = 3
"""Virtual time within which a change is published."""


async def records(cell, directory, kind):
    names = await cell.children(directory) if await cell.exists(directory) else []
    return [kind.decode((await cell.get(f"{directory}/{name}"))[0]) for name in names]


async def operations(cell):
    """Return the next report of the only worker, by operation."""
    await asyncio.sleep(REPORT_S)
    [load] = await records(cell, REGISTRY.loads, WorkerLoad)
    return {operation.name: operation for operation in load.operations}


async def lacking(cell):
    return [
        (one.finds_no_worker, *one.missing) for one in await records(cell, REGISTRY.unreachable, UnreachableWorkers)
    ]


def outcomes(operation):
    return {outcome: count for outcome in (OK, CLIENT_ERROR, BUSY, ERROR) if (count := operation.total[outcome])}


def test_each_operation_has_its_own_outcomes_and_latencies():
    async def test(deployment):
        await deployment.add_workers(1, concurrency=3, operations=["ingest", "search", "unused"])
        caller = await deployment.caller(lock_timeout=0)
        assert await caller.process_request(work("write", "k", 40, "ingest"))
        async with caller.lock("k"):
            assert not await (await deployment.caller(lock_timeout=0)).process_request(work("write", "k", 0, "ingest"))
        assert await caller.process_request(work("read", "k", 0.2, "search"))
        assert isinstance(
            await result_of(caller.process_request(work("read", "k", "?", "search"))), synod.HandlerFailed
        )
        found = await operations(caller.cell)
        assert {name: outcomes(one) for name, one in found.items()} == {
            "ingest": {OK: 1, BUSY: 1},
            "search": {OK: 1, ERROR: 1},
            "unused": {},
        }
        assert found["ingest"].total[BUCKETS + OPERATION_BOUNDS_S.index(60)] == 1
        assert found["search"].total[SECONDS] == pytest.approx(0.2, abs=0.02)
        assert 2 / 30 <= sum(found["search"].recent[BUCKETS:]) <= 2 / 20

    simulate(test)


def test_the_paths_of_requests_add_no_names_and_an_idle_worker_writes_nothing():
    async def test(deployment):
        await deployment.add_workers(1)
        caller = await deployment.caller()
        for number in range(5):
            await result_of(caller.process_request(work("read", "k", "?", f"/users/{number}")))
        [(name, operation)] = (await operations(caller.cell)).items()
        assert (name.endswith("recorded"), outcomes(operation)) == (True, {ERROR: 5})
        await asyncio.sleep(60)
        [worker] = await caller.cell.children(REGISTRY.loads)
        before = await caller.cell.get(f"{REGISTRY.loads}/{worker}")
        await asyncio.sleep(60)
        assert await caller.cell.get(f"{REGISTRY.loads}/{worker}") == before

    simulate(test)


def test_too_many_operations_are_counted_together():
    async def test(deployment):
        names = [f"operation{number}" for number in range(OPERATIONS_MAX + 1)]
        await deployment.add_workers(1, operations=names)
        caller = await deployment.caller()
        for name in names[-3:]:
            assert await caller.process_request(work("read", "k", 0, name))
        found = await operations(caller.cell)
        assert (len(found), outcomes(found[OTHER_OPERATIONS])) == (OPERATIONS_MAX, {OK: 2})

    simulate(test)


def test_failures_in_a_row_end_with_a_success_or_after_a_minute():
    async def test(deployment):
        async def after(*values):
            for value in values:
                await result_of(caller.process_request(work("read", "k", value, "search")))
            search = (await operations(caller.cell))["search"]
            return search.failures_in_a_row, *search.causes

        await deployment.add_workers(1, operations=["search"])
        caller = await deployment.caller()
        assert await after(0, "?", "?") == (2, "TypeError")
        assert await after("?", 0, "?") == (1, "TypeError")
        await asyncio.sleep(60)
        assert await after() == (0,)
        assert await after("?") == (2, "TypeError"), "a worker that gets few requests can fail all of them too"

    simulate(test)


def test_a_value_that_does_not_fit_is_no_failure():
    async def double(request: Request[int], _system) -> int:
        return 2 * request.value

    async def test(deployment):
        system = await deployment.caller(handler={"double": double})
        for _ in range(6):
            assert isinstance(
                await result_of(system.process_request(work("read", "k", "?", "double"))), synod.UserError
            )
        [operation] = (await operations(system.cell)).values()
        assert (outcomes(operation), operation.failures_in_a_row) == ({CLIENT_ERROR: 6}, 0)
        assert [load.failed for load in await records(system.cell, REGISTRY.loads, WorkerLoad)] == [0]

    simulate(test)


def test_a_worker_publishes_its_version(monkeypatch):
    async def test(deployment):
        await deployment.add_workers(1)
        await deployment.add_workers(1, version="3" * 200)
        entries = await records((await deployment.caller()).cell, REGISTRY.entries, WorkerEntry)
        assert sorted(entry.version for entry in entries) == ["2", "3" * 100]

    monkeypatch.setenv("SYNOD_APP_VERSION", "2")
    simulate(test)


@pytest.mark.parametrize("kind", [synod.DistributedSystem, synod.AsyncDistributedSystem])
def test_a_version_is_a_string_and_needs_a_handler(kind):
    with pytest.raises(synod.UserError, match="version must be a string"):
        kind(NODES, handler=lambda *_: None, version=3)
    with pytest.raises(synod.UserError, match="needs the `handler`"):
        kind(NODES, version="3")


def test_a_caller_reports_that_it_finds_no_worker_and_marks_no_namespace():
    """The mark would make a system without a `handler` refuse its requests."""

    async def test(deployment):
        caller = await deployment.caller()
        await asyncio.sleep(14)
        assert await lacking(caller.cell) == []
        await asyncio.sleep(REPORT_S)
        assert await lacking(caller.cell) == [(True,)]
        assert isinstance(await result_of(caller.process_request(work("read", "k", 0))), synod.NotApplied)
        await asyncio.sleep(REPORT_S)
        assert await lacking(caller.cell) == [(True, "")]
        assert await caller.cell.exists(REGISTRY.entries) is None
        await deployment.add_workers(1)
        await asyncio.sleep(REPORT_S)
        assert await lacking(caller.cell) == []

    simulate(test)


def test_a_report_ends_with_its_system_although_the_client_lives_on():
    async def test(deployment):
        async with synod.connect(deployment.world.hosts) as cell:
            async with synod.AsyncDistributedSystem(NODES, cell, namespace="shop", handler="remote"):
                await wait_until(lambda: lacking(cell), "the report", every_s=1)
            assert await lacking(cell) == []

    simulate(test)


@pytest.mark.parametrize("timeout", [0.1, 300], ids=["it gives up", "it keeps waiting"])
def test_a_missing_operation_is_reported_until_a_minute_after_its_last_request(timeout):
    async def test(deployment):
        await deployment.add_workers(1, operations=["search"])
        caller = await deployment.caller()
        call = asyncio.create_task(caller.process_request(work("read", "k", 0, "ingest"), timeout=timeout))
        await asyncio.sleep(14)
        assert await lacking(caller.cell) == [], "its worker may be restarting"
        await asyncio.sleep(2 * REPORT_S)
        assert await lacking(caller.cell) == [(False, "ingest")]
        assert isinstance(await result_of(call), synod.NotApplied)
        assert await lacking(caller.cell) == [(False, "ingest")]
        await asyncio.sleep(60 + REPORT_S)
        assert await lacking(caller.cell) == []

    simulate(test)


def test_busy_workers_are_not_missing_and_wrong_names_are_limited():
    async def test(deployment):
        await deployment.add_workers(1, operations=["search"])
        caller = await deployment.caller()
        names = ["search", "search", *(f"wrong{number}" for number in range(2 * MISSING_MAX))]
        calls = asyncio.gather(*(result_of(caller.process_request(work("read", "k", 30, name))) for name in names))
        await asyncio.sleep(20)
        [name] = await caller.cell.children(REGISTRY.unreachable)
        value, _ = await caller.cell.get(f"{REGISTRY.unreachable}/{name}")
        assert (value.count(b"wrong"), value.count(b"search")) == (MISSING_MAX, 0)
        await calls

    simulate(test)


def test_a_report_has_the_acl_of_its_namespace_and_a_reader_makes_none():
    async def test(deployment):
        async with synod.connect(deployment.world.hosts, auth=[("digest", "owner:secret")]) as cell:
            await deployment.caller()
            await cell.ensure_path(ROOT)
            await cell.set_acl(ROOT, [ACL(PERM_ALL, "auth", ""), ACL(PERM_READ, "world", "anyone")])
            async with synod.AsyncDistributedSystem(NODES, cell, namespace="shop", handler="remote"):
                await asyncio.sleep(30)
                [name] = await cell.children(REGISTRY.unreachable)
                assert (await cell.get_acl(f"{REGISTRY.unreachable}/{name}"))[0] == (await cell.get_acl(ROOT))[0]

    simulate(test)
