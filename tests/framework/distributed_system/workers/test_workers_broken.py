"""A worker whose handler is broken gets few requests, and bad input slows no worker down."""

import asyncio
from collections import Counter

import pytest

import synod
from framework.distributed_system.workers.simulated_workers import result_of, simulate, work
from synod.balance import POLICY_NAMES

pytestmark = pytest.mark.slow


async def parse(request, system):
    """Fail immediately unless the value is a number of seconds."""
    await asyncio.sleep(float(request.value))


class Disk:
    """A handler that fails while `is_full`, or only for the operation `only`."""

    def __init__(self, only=None, error=OSError):
        self.is_full, self._only, self._error = True, only, error

    async def __call__(self, request, system):
        if self.is_full and self._only in (None, request.path):
            raise self._error("No space left on device")
        await parse(request, system)


async def send_all(callers, values, name=None):
    """Let each entry of `callers` send one request after the other. Return how many have failed."""
    batch, failed = enumerate(values), []

    async def send(caller):
        for number, value in batch:
            outcome = await result_of(caller.process_request(work("read", number, value, name)))
            failed.append(isinstance(outcome, synod.HandlerFailed))
            assert failed[-1] or outcome.handled

    await asyncio.gather(*map(send, callers))
    return sum(failed)


async def states(caller):
    return Counter(node.state for node in await caller.nodes if node.concurrency)


@pytest.mark.parametrize("policy", POLICY_NAMES)
def test_a_broken_worker_gets_few_requests_until_it_works_again(policy):
    async def test(deployment):
        await deployment.add_workers(3, concurrency=2, handler=parse)
        await deployment.add_workers(1, concurrency=2, handler=(disk := Disk()))
        caller = await deployment.caller(policy=policy, seed=0)
        assert await send_all(12 * [caller], 120 * [0.5]) < 25
        assert await states(caller) == {"up": 3, "failing": 1}

        disk.is_full = False
        deployment.runs.clear()
        assert await send_all(12 * [caller], 120 * [0.5]) == 0
        assert sum(run.worker == 3 for run in deployment.runs) >= 24
        assert await states(caller) == {"up": 4}

    simulate(test)


@pytest.mark.parametrize("policy", POLICY_NAMES)
def test_a_broken_worker_gets_less_than_its_share_of_rare_requests(policy):
    async def test(deployment):
        await deployment.add_workers(2, handler=parse)
        await deployment.add_workers(1, handler=(disk := Disk()))
        caller = await deployment.caller(policy=policy, seed=0)

        async def requests_of_third_worker(count):
            deployment.runs.clear()
            for number in range(count):
                await result_of(caller.process_request(work("read", number, 0.1)))
                await asyncio.sleep(1)
            return sum(run.worker == 2 for run in deployment.runs)

        assert await requests_of_third_worker(60) <= 13
        disk.is_full = False
        assert await requests_of_third_worker(60) >= 10

    simulate(test)


@pytest.mark.parametrize(("seconds", "error"), [(0.5, OSError), (0.5, KeyError), (12, OSError)])
def test_a_broken_worker_gets_less_than_its_share_from_many_callers(seconds, error):
    async def test(deployment):
        await deployment.add_workers(3, concurrency=2, handler=parse)
        await deployment.add_workers(1, concurrency=2, handler=Disk(error=error))
        callers = [await deployment.caller() for _ in range(10)]
        assert await send_all(callers, 200 * [seconds]) < 50

    simulate(test, seconds=1000)


def test_two_broken_workers_do_not_excuse_each_other_beside_bad_input():
    async def test(deployment):
        await deployment.add_workers(2, concurrency=2, handler=parse)
        await deployment.add_workers(2, concurrency=2, handler=Disk())
        caller = await deployment.caller()
        await send_all(12 * [caller], 30 * [*9 * [0.5], "n/a"])
        assert sum(run.worker >= 2 for run in deployment.runs) < 75

    simulate(test)


def test_a_worker_with_one_broken_operation_keeps_its_share_of_the_others():
    async def test(deployment):
        options = {"operations": ["ingest", "search"], "concurrency": {"ingest": 2, "search": 2}}
        await deployment.add_workers(2, handler=parse, **options)
        await deployment.add_workers(1, handler=Disk(only="ingest"), **options)
        caller = await deployment.caller()
        failed = await asyncio.gather(*(send_all(8 * [caller], 90 * [0.5], name) for name in ("ingest", "search")))
        assert failed[0] < 25
        assert sum(run.worker == 2 for run in deployment.runs_of("search")) >= 28

    simulate(test)


@pytest.mark.parametrize("policy", POLICY_NAMES)
def test_a_batch_of_bad_input_slows_nothing_down(policy):
    async def test(deployment):
        await deployment.add_workers(3, handler=parse)
        caller, world = await deployment.caller(policy=policy, seed=0), deployment.world
        await send_all(3 * [caller], 30 * [0.1])
        began = world.now
        assert await send_all(90 * [caller], 90 * ["n/a"]) == 90
        assert world.now - began < 0.5
        assert await states(caller) == {"up": 3}
        began = world.now
        await send_all(3 * [caller], 3 * [1])
        assert world.now - began < 1.1

    simulate(test)


@pytest.mark.parametrize("bad_share", [0.2, 0.5, 0.9])
def test_bad_input_among_good_input_leaves_no_worker_idle(bad_share):
    async def test(deployment):
        await deployment.add_workers(3, handler=parse)
        caller, world = await deployment.caller(), deployment.world
        values = ["n/a" if world.rng.random() < bad_share else 0.5 for _ in range(400)]
        began = world.now
        await send_all(12 * [caller], values)
        assert world.now - began < 1.1 * values.count(0.5) * 0.5 / 3 + 1

    simulate(test)


def test_bad_input_does_not_idle_the_only_free_worker_for_long():
    """The other worker is busy, so it cannot show that the input is at fault."""

    async def test(deployment):
        await deployment.add_workers(2, handler=parse)
        caller = await deployment.caller()
        busy = asyncio.create_task(caller.process_request(work("read", "k", 20, "long")))
        await deployment.started("long")
        async with asyncio.timeout(4):
            assert await send_all([caller], [*100 * ["n/a"], 0.1]) == 100
        assert await send_all([caller], 5 * ["n/a"]) == 5
        assert await caller.process_request(work("read", "k", 0), timeout=0)
        assert await busy

    simulate(test)


def test_values_of_the_wrong_type_make_no_suspect():
    async def count(request: synod.Request[int], system):
        await asyncio.sleep(request.value)

    async def test(deployment):
        async with deployment.system(count, concurrency=1) as system, deployment.system(count, concurrency=1):
            await asyncio.sleep(0.1)
            busy = asyncio.create_task(system.process_request(work("read", "k", 10)))
            await asyncio.sleep(0.1)
            for _ in range(20):
                with pytest.raises(synod.UserError):
                    await system.process_request(work("read", "k", "n/a"), timeout=0.2)
            assert await states(system) == {"up": 2}
            assert await busy

    simulate(test)
