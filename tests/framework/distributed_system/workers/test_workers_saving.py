"""A read is repeated after its worker is lost, but only one of its attempts saves. A handler sees that it is abandoned."""

import asyncio
import contextlib
from concurrent.futures import ThreadPoolExecutor

import pytest

import synod
from _waiting import wait_until
from framework.distributed_system.workers.simulated_workers import NODES, SESSION_S, result_of, simulate
from synod import Request
from synod.service import NodeLost


async def charge(system):
    await system.update("charges", lambda count: count + 1, default=0)


async def consume_an_item(system):
    async with await synod.Queue(system.cell, "/orders").take():
        pass


SAVES = {
    "update": charge,
    "write": lambda system: system.write("charges", 1),
    "write_many": lambda system: system.write_many({"charges": 1}),
    "delete": lambda system: system.delete("charges"),
    "cell": lambda system: system.cell.create("/charge", sequential=True),
    "task": lambda system: asyncio.create_task(charge(system)),
    "nested write": lambda system: system.process_request(Request("write", "k", path="inner")),
    "nested read": lambda system: system.process_request(Request("read", path="inner"), idempotent=True),
    "nested read that saves elsewhere": lambda system: system.process_request(
        Request("read", value="saves elsewhere", path="inner"), idempotent=False
    ),
    "queue": consume_an_item,
}


async def kill_during_a_read(deployment, step, **options):
    """Kill the worker of a read after its handler has taken a step. Return the read's outcome or error."""
    stepped = []

    async def handler(request, system):
        if request.path == "inner":
            return await charge(system) if request.value is None else None
        stepped.append(await step(system))
        return await asyncio.sleep(5)

    await deployment.add_workers(2, handler=handler)
    caller = await deployment.caller()
    await synod.Queue(caller.cell, "/orders").put_all([b"first", b"second"])
    call = asyncio.create_task(result_of(caller.process_request(Request("read", path="outer"), **options)))
    await wait_until(lambda: stepped)
    deployment.workers[deployment.runs_of("outer")[0].worker].kill()
    return await call


@pytest.mark.parametrize("save", SAVES)
def test_a_read_that_has_saved_is_not_repeated(save):
    async def test(deployment):
        error = await kill_during_a_read(deployment, SAVES[save])
        assert isinstance(error, NodeLost)
        assert "had begun to save" in str(error.__notes__)
        assert len(deployment.runs_of("outer")) == 1

    simulate(test)


@pytest.mark.parametrize(
    ("step", "options"),
    [
        (lambda system: system.read("charges"), {}),
        (lambda system: system.process_request(Request("read", value="saves nothing", path="inner")), {}),
        (charge, {"idempotent": True}),
    ],
    ids=["reads", "nested read", "idempotent"],
)
def test_another_read_is_repeated(step, options):
    async def test(deployment):
        assert (await kill_during_a_read(deployment, step, **options)).handled
        assert len(deployment.runs_of("outer")) == 2

    simulate(test)


async def charges_late(request, system):
    await asyncio.sleep(3 * SESSION_S)
    await charge(system)


def test_a_worker_that_returns_from_a_pause_does_not_save_the_repeated_read_again():
    async def test(deployment):
        await deployment.add_workers(2, handler=charges_late)
        caller = await deployment.caller()
        call = asyncio.create_task(caller.process_request(Request("read", path="read")))
        first = await deployment.started("read")
        deployment.workers[first.worker].pause(2 * SESSION_S)
        assert await call
        await wait_until(lambda: first.ended)
        assert "lost its caller before its first save" in str(first.error)
        assert await caller.read("charges") == 1

    simulate(test)


@pytest.mark.parametrize("leave", ["timeout", "cancel"])
def test_a_read_still_saves_after_its_caller_has_given_up(leave):
    async def test(deployment):
        await deployment.add_workers(1, handler=charges_late)
        caller = await deployment.caller()
        with pytest.raises((synod.OperationTimeout, TimeoutError)):
            async with asyncio.timeout(1 if leave == "cancel" else None):
                await caller.process_request(Request("read"), timeout=1 if leave == "timeout" else None)
        await wait_until(lambda: deployment.runs[0].ended, patience_s=60)
        assert await caller.read("charges") == 1

    simulate(test)


def test_a_nested_read_still_saves_after_its_timeout():
    async def handler(request, system):
        if request.path == "inner":
            return await charges_late(request, system)
        with pytest.raises(synod.OperationTimeout):
            await system.process_request(Request("read", path="inner"), timeout=1)
        return None

    async def test(deployment):
        await deployment.add_workers(1, handler=handler)
        caller = await deployment.caller()
        assert await caller.process_request(Request("read", path="outer"))
        await wait_until(lambda: deployment.runs_of("inner")[0].ended, patience_s=60)
        assert await caller.read("charges") == 1

    simulate(test)


def test_writes_that_wait_for_the_caller_keep_their_order():
    async def handler(request, system):
        writes = []
        for number in range(200):
            writes.append(asyncio.create_task(system.update("order", lambda seen, n=number: [*seen, n], default=[])))
            await asyncio.sleep(0.000_05)
        await asyncio.gather(*writes)

    async def test(deployment):
        await deployment.add_workers(1, handler=handler)
        caller = await deployment.caller()
        assert await caller.process_request(Request("read"))
        assert await caller.read("order") == list(range(200))

    simulate(test)


@pytest.mark.parametrize("way", ["write", "update", "write_many", "cell", "pool", "other system", "other client"])
async def test_a_plain_handler_saves_nothing_after_its_caller_has_vanished(way, local_hosts, unique):
    options = {"nodes": NODES, "cell": local_hosts, "namespace": unique}
    started, errors = [], []

    def in_pool(system):
        with ThreadPoolExecutor(1) as pool:
            pool.submit(system.write, "k", 1).result()

    def through(other, save):
        with other:
            save(other)

    save = {
        "write": lambda system: system.write("k", 1),
        "update": lambda system: system.update("k", lambda _: 1),
        "write_many": lambda system: system.write_many({"k": 1}),
        "cell": lambda system: system.cell.create(f"/{unique}"),
        "pool": in_pool,
        "other system": lambda _: through(synod.DistributedSystem(**options), lambda other: other.write("k", 1)),
        "other client": lambda _: through(synod.BlockingCell(local_hosts), lambda other: other.create(f"/{unique}")),
    }[way]

    def handler(request, system):
        started.append(request)
        if request.value == "waits":
            asyncio.run(wait_until(lambda: request.is_abandoned))
        try:
            save(system)
        except synod.NotApplied as error:
            errors.append(error)

    async with synod.AsyncDistributedSystem(**options, handler=handler) as worker:
        async with synod.AsyncDistributedSystem(**options, handler="remote") as caller:
            call = asyncio.create_task(result_of(caller.process_request(Request("read", value="waits"))))
            await wait_until(lambda: started)
        await call
        await wait_until(lambda: errors)
        assert (await worker.read("k"), await worker.cell.exists(f"/{unique}")) == (None, None)

        assert await worker.process_request(Request("read"))
        assert len(errors) == 1
        assert await worker.read("k") or await worker.cell.exists(f"/{unique}")


BLOCKING_SAVES = {
    "write": lambda other, _: other.write("k", 1),
    "update": lambda other, _: other.update("k", lambda _: 1),
    "write_many": lambda other, _: other.write_many({"k": 1}),
    "cell": lambda other, path: other.cell.create(path),
    "queue": lambda other, path: synod.BlockingQueue(other.cell, path).take(timeout=0),
    "nested write": lambda other, _: other.process_request(Request("write", "k")),
    "nested read": lambda other, _: other.process_request(Request("read")),
}


@pytest.mark.parametrize("way", BLOCKING_SAVES)
async def test_an_async_handler_saves_through_a_blocking_client_and_is_not_repeated(way, local_hosts, unique):
    options = {"nodes": NODES, "cell": local_hosts, "namespace": unique}
    saves = []

    def inner(_request, system):
        system.write("k", 1)

    async def handler(_request, _system):
        saves.append(BLOCKING_SAVES[way](other, f"/{unique}"))
        await asyncio.Event().wait()

    with synod.DistributedSystem(NODES, cell=local_hosts, namespace=f"{unique}-other", handler=inner) as other:
        async with synod.AsyncDistributedSystem(**options, handler="remote") as caller:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(None) as crash, synod.AsyncDistributedSystem(**options, handler=handler):
                    call = asyncio.create_task(result_of(caller.process_request(Request("read"))))
                    await wait_until(lambda: saves or call.done())
                    crash.reschedule(0)  # while the system closes
            error = await call
    assert len(saves) == 1
    assert "had begun to save" in str(error.__notes__)


async def test_a_save_in_a_thread_does_not_hang_the_worker_whose_loop_waits_for_it(local_hosts, unique, monkeypatch):
    monkeypatch.setattr(synod.Cell, "session_timeout_ms", 1_000)

    async def handler(_request, _system):
        with ThreadPoolExecutor(1) as pool:
            pool.submit(other.write, "k", 1).result()

    with synod.DistributedSystem(NODES, cell=local_hosts, namespace=f"{unique}-other") as other:
        async with synod.AsyncDistributedSystem(NODES, cell=local_hosts, namespace=unique, handler=handler) as worker:
            with pytest.raises(synod.HandlerFailed, match="it must await that thread"):
                await worker.process_request(Request("read"))
        assert other.read("k") is None


@pytest.mark.parametrize("cause", ["none", "timeout", "broken lock"])
def test_a_handler_is_abandoned_exactly_if_its_result_cannot_arrive(cause):
    seen = []

    async def handler(request, system):
        seen.append(request.is_abandoned)
        await asyncio.sleep(5)
        seen.append(request.is_abandoned)

    async def test(deployment):
        await deployment.add_workers(1, handler=handler)
        caller = await deployment.caller()
        request = Request("write", "k", path="write")
        call = asyncio.create_task(
            result_of(caller.process_request(request, timeout=1 if cause == "timeout" else None))
        )
        run = await deployment.started("write")
        if cause == "broken lock":
            [holder] = await caller.cell.children("/locks/shop/k")
            await caller.cell.delete(f"/locks/shop/k/{holder}")
        has_result = not isinstance(await call, synod.SynodError)
        await wait_until(lambda: run.ended)
        assert (seen, has_result) == ([False, cause != "none"], cause == "none")
        assert not request.is_abandoned

    simulate(test)
