"""What a program of workers needs beside values: `system.cell`, watches through outages, and clear advice."""

import asyncio
import pickle
import threading

import pytest

import synod
from _waiting import PATIENCE_S
from framework.distributed_system.system_twins import NODES, opened


def test_the_blocking_client_serves_recipes_and_jobs(hosts, unique):
    has_run = threading.Event()

    @synod.every(1, name="job")
    def job():
        has_run.set()

    with synod.DistributedSystem(NODES, hosts, namespace=unique) as system, system.lock("k"):
        with system.cell as cell, cell.elect(f"/{unique}"):
            assert cell is system.cell
        with synod.Jobs(unique, job, cell=system.cell):
            assert has_run.wait(PATIENCE_S)
        system.write("k", 1)
    assert cell.is_closed


async def test_closing_the_asyncio_client_does_not_break_its_system():
    async with synod.AsyncDistributedSystem(NODES) as system, system.lock("k"):
        async with system.cell as cell:
            await cell.create("/own")
        with pytest.raises(synod.UserError, match="locks of its system"):
            await cell.detach()
        await system.write("k", 1)
    assert cell.is_closed


@pytest.mark.slow
async def test_watches_wait_through_an_outage():
    async with synod.AsyncDistributedSystem(NODES) as system:
        plain, patient = system.watch("k"), system.watch("k", retry=True)
        assert await anext(plain) is await anext(patient) is None
        async with system.isolate(*NODES[:2]):
            waiting = asyncio.gather(anext(patient), anext(system.watch(prefix="k")))
            with pytest.raises(synod.NotApplied):
                await anext(plain)
        await system.write("k", 1)
        assert await waiting == [1, ("k", 1)]


async def test_a_request_with_a_timeout_of_zero_tries_once(twin, local_hosts, unique):
    write = synod.Request("write", "k", 1)
    async with (
        opened(twin, local_hosts, namespace=unique) as system,
        opened(twin, local_hosts, namespace=unique) as other,
    ):
        assert await system.process_request(write, timeout=0)
        async with other.lock("k"):
            assert not await system.process_request(write, timeout=0)
            assert (await system.process_request(synod.Request("read", "k"), timeout=0)).value == 1


def test_passing_a_system_to_a_process_names_the_cure(local_hosts):
    for cell, cure in ((None, "SYNOD_CELL"), (local_hosts, "in the child process")):
        with synod.DistributedSystem(NODES[:1], cell) as system, pytest.raises(TypeError, match=cure):
            pickle.dumps(system)
