"""A service's task that calls the workers uses an attempt if its handler has started, and none in an outage."""

import asyncio
import contextlib

import pytest
from fastapi import FastAPI

import synod
from _waiting import wait_until
from framework.distributed_system.workers.simulated_workers import simulate
from synod import Request


@contextlib.asynccontextmanager
async def task_that_calls(deployment, *, attempts):
    """Send one task. Yield a list that gets the error of each failed attempt."""
    system, errors = await deployment.caller(), []
    service = synod.Service("documents", FastAPI(), cell=deployment.world.hosts, state=True)

    @service.task(attempts=attempts)
    async def ingest():
        try:
            await system.process_request(Request("write", "report", path="ingest"), timeout=20)
        except synod.SynodError as error:
            errors.append(error)
            raise

    @service.transaction
    async def accept():
        ingest.send()

    async with service:
        await accept()
        yield errors


@pytest.mark.parametrize(
    ("fault", "expected"),
    [
        ("raise", synod.HandlerFailed),
        ("crash", synod.service.NodeLost),
        ("hang", synod.OperationTimeout),
        ("lose the lock", synod.LockLost),
    ],
)
def test_a_handler_that_does_not_succeed_uses_an_attempt(fault, expected, caplog):
    async def test(deployment):
        async def handle(_request, system):
            if fault == "lose the lock":
                [holder] = await system.cell.children("/locks/shop/report")
                await system.cell.delete(f"/locks/shop/report/{holder}")
            if fault == "raise":
                raise ValueError("the document is damaged")
            if fault == "crash":
                deployment.workers[0].kill()
            await asyncio.sleep(21)

        await deployment.add_workers(1, handler=handle)
        async with task_that_calls(deployment, attempts=2) as errors:
            await wait_until(lambda: "set aside" in caplog.text or len(deployment.runs) > 2, patience_s=300, every_s=1)
            assert len(deployment.runs) == 2
            assert isinstance(errors[-1], expected)

    simulate(test)


def test_an_outage_of_the_workers_uses_no_attempt():
    async def test(deployment):
        async def handle(_request, _system):
            pass

        async with task_that_calls(deployment, attempts=1) as errors:
            await wait_until(lambda: len(errors) >= 3, "three failures", 300, every_s=1)
            await deployment.add_workers(1, handler=handle)
            await deployment.started("ingest")
            assert all(isinstance(error, synod.NotApplied) for error in errors)

    simulate(test)
