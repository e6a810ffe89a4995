"""A mistake with `handler=` is refused or logged, with its real cause and a cure that works."""

import asyncio
import contextlib
import re
import shlex
import subprocess
import sys

import pytest

import synod
from _waiting import wait_for, wait_until
from framework.distributed_system.system_twins import NODES
from framework.distributed_system.workers.simulated_workers import result_of, simulate, work
from synod import Request
from synod.client.recipes import Cache
from synod.formats.state import Layout, UnreachableWorkers, WorkerEntry, WorkerLoad, WorkerRegistry
from synod.framework.distributed_system import _forgotten_handler

REGISTRY = WorkerRegistry(Layout("system:shop").workers)


def deposit(request, system):
    return system.update(request.key, lambda balance: balance + request.value, default=0)


def refusal(system):
    """Return the error of a request that changes nothing, if it has one."""
    try:
        system.process_request(Request("read", "ann"))
    except synod.UserError as error:
        return str(error)
    return None


def test_a_forgotten_handler_overwrites_nothing_while_the_workers_are_down(hosts, unique):
    options = {"nodes": NODES, "cell": hosts, "namespace": f"{unique} o'clock"}
    with synod.DistributedSystem(**options) as early:
        with synod.DistributedSystem(**options, handler=deposit) as worker:
            worker.process_request(Request("write", "ann", 100))
            assert 'handler="remote"' in wait_for(lambda: refusal(early))
        with synod.DistributedSystem(**options) as late:
            with pytest.raises(synod.UserError, match="has had workers") as raised:
                late.process_request(Request("write", "ann", 5))
            assert late.read("ann") == 100
        command = shlex.split(re.search("`synod (rm .*?)`", str(raised.value))[1])
        subprocess.run([sys.executable, "-m", "synod", *command, "--cell", hosts], check=True)
        wait_for(lambda: refusal(early) is None)
        assert early.process_request(Request("read", "ann")).value == 100


def test_the_default_namespace_remembers_its_workers_too():
    with synod.local() as cell:
        with synod.DistributedSystem(NODES, cell.hosts, handler=deposit):
            pass
        with synod.DistributedSystem(NODES, cell.hosts) as system:
            assert "has had workers" in refusal(system)
        with synod.DistributedSystem(NODES, cell.hosts, namespace="unrelated") as system:
            assert refusal(system) is None


def test_a_data_dir_remembers_its_workers_until_they_are_retired(tmp_path):
    with synod.DistributedSystem(["node1"], data_dir=tmp_path, handler=deposit) as system:
        system.process_request(Request("write", "ann", 100))
    with synod.DistributedSystem(["node1"], data_dir=tmp_path) as system:
        with pytest.raises(synod.UserError, match="has had workers") as raised:
            system.process_request(Request("write", "ann", 5))
        exec(re.search("`(system.cell.*?)`", str(raised.value))[1], {"system": system})
        wait_for(lambda: refusal(system) is None)
        assert system.process_request(Request("read", "ann")).value == 100


async def test_no_request_is_stored_before_the_cell_has_told_of_its_workers(local_hosts, unique, monkeypatch):
    may_read, start = asyncio.Event(), Cache.start

    async def start_late(cache):
        await may_read.wait()
        await start(cache)

    monkeypatch.setattr(Cache, "start", start_late)
    monkeypatch.setattr(_forgotten_handler, "_FIRST_READ_WAIT_S", 0)
    async with synod.AsyncDistributedSystem(NODES, local_hosts, namespace=unique) as system:

        async def is_stored():
            with contextlib.suppress(synod.Unavailable):
                return await system.process_request(Request("write", "ann", 5))

        assert not await is_stored()
        may_read.set()
        await wait_until(is_stored)


def test_workers_return_after_their_registry_is_deleted():
    async def test(deployment):
        await deployment.add_workers(2)
        caller = await deployment.caller()
        assert await caller.process_request(work("read", "k", 0))
        deletion = caller.cell.transaction()
        for directory in (REGISTRY.entries, REGISTRY.loads, REGISTRY.path):
            for name in await caller.cell.children(directory):
                deletion.delete(f"{directory}/{name}")
        deletion.delete(REGISTRY.path)
        await deletion.commit()
        assert len({(await caller.process_request(work("read", "k", 1))).node for _ in range(6)}) == 2

    simulate(test)


def test_without_workers_a_batch_fails_after_one_wait_and_names_the_namespace():
    async def test(deployment):
        caller, began = await deployment.caller(), deployment.world.now
        for _ in range(50):
            with pytest.raises(synod.NotApplied, match="no worker is running in the namespace 'shop'"):
                await caller.process_request(work("read", "k", 0))
        assert 14 < deployment.world.now - began < 17
        async with deployment.system(lambda *_: "served"):  # the caller's watch has not fired yet
            assert (await caller.process_request(Request("read"))).value == "served"

    simulate(test)


def test_a_caller_without_its_cell_does_not_blame_the_firewall():
    async def test(deployment):
        await deployment.add_workers(1)
        caller = await deployment.caller()
        deployment.own_process.cut(60)
        await wait_until(lambda: caller.cell.state != "connected")
        error = await result_of(caller.process_request(work("write", "k", 0), 2))
        assert isinstance(error, synod.NotApplied)
        assert "cannot reach the cell" in str(error)
        assert "firewall" not in str(error)

    simulate(test)


@pytest.mark.parametrize("kind", ["read", "write"])
def test_a_timeout_is_no_lost_node(kind):
    async def test(deployment):
        await deployment.add_workers(1)
        caller = await deployment.caller()
        with pytest.raises(synod.OperationTimeout, match="did not finish within the timeout of 1 s") as raised:
            await caller.process_request(work(kind, "k", 5), 1)
        assert ("keeps the lock on 'k'" in str(raised.value)) == (kind == "write")
        with pytest.raises(synod.NotApplied, match="all workers of the namespace 'shop' are busy"):
            await caller.process_request(work(kind, "other", 0), 1)
        with pytest.raises(synod.NotApplied, match="are busy"):
            await caller.process_request(work(kind, "other", 0), 0)

    simulate(test)


def test_a_locked_key_does_not_advise_bypassing_the_handler(caplog):
    async def test(deployment):
        await deployment.add_workers(1, concurrency=2)
        first, second = await deployment.caller(), await deployment.caller(lock_timeout=1)
        running = asyncio.create_task(first.process_request(work("write", "k", 5, "first")))
        await deployment.started("first")
        outcome = await second.process_request(work("write", "k", 0))
        assert outcome.reason == "the lock on the key was not acquired within 1 s: another handler or client holds it"
        assert await running

    simulate(test)
    assert "The handler did not run" in caplog.text
    assert "system.write" not in caplog.text


def test_a_hung_write_logs_where_its_handler_is(caplog):
    async def test(deployment):
        await deployment.add_workers(1)
        caller = await deployment.caller()
        assert await caller.process_request(work("read", "k", 200))
        assert await caller.process_request(work("write", "k", 50))
        assert "has held its key" not in caplog.text
        assert await caller.process_request(work("write", "k", 200))

    simulate(test)
    [message] = [message for message in caplog.messages if "has held its key" in message]
    assert "`synod locks --break /locks/shop/k`" in message
    assert "await asyncio.sleep(request.value)" in message


def test_a_failure_that_no_caller_gets_is_logged(caplog):
    async def fail_late(*_):
        await asyncio.sleep(2)
        raise KeyError("no such picture")

    async def test(deployment):
        await deployment.add_workers(1, handler=fail_late)
        caller = await deployment.caller()
        assert isinstance(await result_of(caller.process_request(Request("read"))), synod.HandlerFailed)
        assert "no such picture" not in caplog.text
        assert isinstance(await result_of(caller.process_request(Request("read"), 1)), synod.OperationTimeout)
        await wait_until(lambda: "KeyError: 'no such picture'" in caplog.text)

    simulate(test)


def test_different_handlers_in_one_namespace_are_logged(local_hosts, unique, caplog):
    options = {"nodes": NODES, "cell": local_hosts, "namespace": unique}
    with synod.DistributedSystem(**options, handler=deposit), synod.DistributedSystem(**options, handler=deposit):
        assert "different handlers" not in caplog.text
        with synod.DistributedSystem(**options, handler=max):
            assert "may reach any of them: deposit, max." in caplog.text


def test_a_caller_reports_a_worker_that_it_cannot_reach(caplog):
    async def test(deployment):
        await deployment.add_workers(1)
        caller = await deployment.caller()
        entry = WorkerEntry("127.0.0.1:9", handler="Deployment.add_workers.<locals>.serve.<locals>.recorded")
        await caller.cell.create(f"{REGISTRY.entries}/far@1", entry.encode())
        for _ in range(40):
            assert await caller.process_request(work("read", "k", 0.5))
        assert {node.name: node.state for node in caller.nodes}["far"] == "failing"
        [name] = await caller.cell.children(REGISTRY.unreachable)
        report = UnreachableWorkers.decode((await caller.cell.get(f"{REGISTRY.unreachable}/{name}"))[0])
        assert list(report.reasons) == ["far@1"]
        await caller.cell.delete(f"{REGISTRY.entries}/far@1")
        async with synod.Cache(caller.cell, REGISTRY.unreachable) as reports:
            await reports.wait_until(lambda view: not view)

    simulate(test)
    [message] = [message for message in caplog.messages if "gets no requests" in message]
    assert message.startswith("the worker far at 127.0.0.1:9 cannot be reached")
    assert "SYNOD_INTERNAL_PORTS" in message


def test_a_worker_publishes_its_load():
    async def test(deployment):
        await deployment.add_workers(1, concurrency=3)
        caller = await deployment.caller()
        assert await caller.process_request(work("read", "k", 0))
        assert isinstance(await result_of(caller.process_request(work("read", "k", "no number"))), synod.HandlerFailed)
        running = asyncio.create_task(caller.process_request(work("read", "k", 10)))
        async with synod.Cache(caller.cell, REGISTRY.loads) as loads:
            await loads.wait_until(lambda view: [WorkerLoad.decode(one)[:3] for one in view.values()] == [(1, 2, 1)])
        assert [(node.running, node.concurrency) for node in await caller.nodes] == [(1, 3)]
        assert await running

    simulate(test)
