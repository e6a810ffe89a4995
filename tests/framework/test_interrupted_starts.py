"""A start survives a change of the leader, whichever of its writes loses the connection."""

import asyncio
import contextlib
import itertools
from dataclasses import dataclass

import pytest
from fastapi import FastAPI

import synod
from _waiting import wait_until
from synod.client import Cell
from synod.client.connection._starting import START_ATTEMPTS
from synod.framework.service.instance import _instance
from synod.jobs import Jobs
from synod.service import Registration

pytestmark = pytest.mark.usefixtures("synod_cell")


@dataclass
class User:
    name: str
    email: str = ""


@contextlib.contextmanager
def losing(numbers):
    """Lose the responses to some writes of this event loop. Yield their paths."""
    submit, writes, lost, loop = Cell.submit, itertools.count(), [], asyncio.get_running_loop()

    async def without_response(response):
        with contextlib.suppress(synod.SynodError):
            await response
        raise synod.ConnectionLoss("the leader has changed")

    def lossy(cell, request, path, *arguments, **options):
        response = submit(cell, request, path, *arguments, **options)
        if response.get_loop() is not loop or options.get("repeatable") or next(writes) not in numbers:
            return response
        lost.append(path)
        return asyncio.ensure_future(without_response(response))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Cell, "submit", lossy)
        yield lost


async def service_with_tables(name, stack):
    service = synod.Service(name, FastAPI())
    users = service.table("/users/{name}", User, unique=["email"])

    @service.transaction
    async def add():
        await users.add(User("ann"))

    await stack.enter_async_context(service)
    yield
    await add()
    assert await users.count() == 1


async def system(name, stack):
    cell = await stack.enter_async_context(synod.connect())
    started = await stack.enter_async_context(synod.AsyncDistributedSystem(["a"], cell=cell, namespace=name))
    yield
    assert await started.update("count", lambda count: count + 1, default=0) == 1


async def registration(name, stack):
    cell = await stack.enter_async_context(synod.connect())
    await stack.enter_async_context(Registration(cell, name, "http://127.0.0.1:1"))
    yield
    assert len(await cell.children(f"/services/{name}")) == 1


async def jobs(name, stack):
    has_run = asyncio.Event()

    @synod.every(1, name="tick")
    async def tick():
        has_run.set()

    await stack.enter_async_context(Jobs(name, tick))
    yield
    await wait_until(has_run.is_set)


@pytest.mark.parametrize(
    "program", [pytest.param(service_with_tables, marks=pytest.mark.slow), system, registration, jobs]
)
async def test_a_start_survives_the_loss_of_any_response(program, monkeypatch):
    """Each program yields between its start and its first use."""
    monkeypatch.setattr(_instance, "DEVELOPMENT_SHARDS", 1)
    for number in itertools.count():
        async with contextlib.AsyncExitStack() as stack:
            steps = program(f"shop{number}", stack)
            with losing({number}) as lost:
                await anext(steps)
            await anext(steps, None)
        if not lost:
            break
    assert number > 0


async def test_a_start_gives_up_if_every_connection_breaks(caplog):
    async with contextlib.AsyncExitStack() as stack:
        with losing(range(1000)), pytest.raises(synod.ConnectionLoss):
            await anext(system("shop", stack))
    assert caplog.text.count("trying again") == START_ATTEMPTS - 1
