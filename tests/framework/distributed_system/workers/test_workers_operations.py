"""A dict of handlers: which worker gets a request, which limits hold, and what an unknown operation does."""

import asyncio
import enum

import pytest

import synod
from framework.distributed_system.workers.simulated_workers import NODES, result_of, simulate, work
from synod import Request


def most_at_once(runs):
    return max(sum(other.began <= run.began < other.ended for other in runs) for run in runs)


def send_all(caller, *requests):
    return asyncio.gather(*(caller.process_request(request) for request in requests))


async def calls_the_chain(request, system):
    """Take a second, and send the operations in the value, each from the handler of the one before."""
    await asyncio.sleep(1)
    if request.value:
        await system.process_request(Request("read", value=request.value[1:], path=request.value[0]))


def test_a_request_reaches_only_the_workers_that_have_its_operation():
    async def test(deployment):
        for operations in (["ingest"], ["ingest", "words"], ["embed"]):
            await deployment.add_workers(1, operations=operations)
        caller = await deployment.caller()
        await send_all(caller, *(work("write", "n", 0.1, name) for name in ["ingest", "words", "embed"] * 8))
        workers = {name: {run.worker for run in deployment.runs_of(name)} for name in ("ingest", "words", "embed")}
        assert workers == {"ingest": {0, 1}, "words": {1}, "embed": {2}}
        assert await caller.read("n") == ["ingest", "words", "embed"] * 8, "one key, one lock, and the caller's order"

    simulate(test)


@pytest.mark.parametrize(
    ("concurrency", "expected"), [(None, (8, 8, 16)), ({"slow": 2}, (2, 8, 10)), (3, (3, 3, 3))], ids=str
)
def test_an_integer_limits_the_worker_and_a_dict_each_operation(concurrency, expected):
    async def test(deployment):
        await deployment.add_workers(1, operations=["slow", "quick"], concurrency=concurrency)
        await send_all(await deployment.caller(), *(work("read", None, 1, n) for n in ["slow"] * 30 + ["quick"] * 60))
        seen = deployment.runs_of("slow"), deployment.runs_of("quick"), deployment.runs
        assert tuple(map(most_at_once, seen)) == expected

    simulate(test)


def test_a_quick_operation_does_not_wait_for_a_backlog_of_slow_ones():
    async def test(deployment):
        await deployment.add_workers(2, operations=["slow", "quick"], concurrency=None)
        caller = await deployment.caller()
        backlog = send_all(caller, *(work("write", number, 10, "slow") for number in range(100)))
        await deployment.started("slow")
        for kind in ("read", "write"):
            assert await caller.process_request(work(kind, "other", 0, "quick"))
        assert not any(run.ended for run in deployment.runs_of("slow"))
        assert all(await backlog)

    simulate(test)


def test_a_nested_request_keeps_the_limit_of_its_own_operation():
    async def test(deployment):
        options = {"operations": ["search", "embed"], "concurrency": {"embed": 1}}
        await deployment.add_workers(1, handler=calls_the_chain, **options)
        assert all(await send_all(await deployment.caller(), *[Request("read", value=["embed"], path="search")] * 8))
        assert most_at_once(deployment.runs_of("embed")) == 1

    simulate(test)


def test_operations_that_share_one_slot_can_call_each_other():
    async def test(deployment):
        await deployment.add_workers(1, handler=calls_the_chain, operations=["a", "b"], concurrency=1)
        assert all(await send_all(await deployment.caller(), *[Request("read", value=["b", "a"], path="a")] * 3))

    simulate(test)


def test_a_chain_returns_to_a_full_operation_through_another_worker():
    async def test(deployment):
        for name in ("plan", "step"):
            await deployment.add_workers(1, handler=calls_the_chain, operations=[name], concurrency={name: 1})
        caller = await deployment.caller()
        assert await caller.process_request(Request("read", value=["step", "plan"] * 3, path="plan"))
        assert len(deployment.runs) == 7

    simulate(test)


def test_a_draining_worker_serves_the_other_operations_that_its_handlers_need():
    async def test(deployment):
        await deployment.add_workers(1, handler=calls_the_chain, operations=["a", "b"], concurrency=None)
        call = send_all(await deployment.caller(), Request("read", value=["b", "a", "b", "a", "b"], path="a"))
        await deployment.started("a")
        await deployment.restart(0)
        assert all(await call)

    simulate(test)


def test_a_request_waits_for_a_worker_that_brings_its_operation():
    async def test(deployment):
        await deployment.add_workers(1, operations=["search"])
        early = send_all(await deployment.caller(), *(work("write", "k", 0, "embed") for _ in range(3)))
        await asyncio.sleep(10)
        await deployment.add_workers(1, operations=["embed"])
        assert all(await early)

    simulate(test)


def test_an_unknown_operation_runs_nothing_and_the_error_lists_the_known_ones():
    async def test(deployment):
        await deployment.add_workers(1, operations=["search", "embed"])
        caller = await deployment.caller()
        began = deployment.world.now
        for path, fault in (("serach", "no worker has the operation 'serach'"), (None, "`path` names no operation")):
            with pytest.raises(synod.NotApplied, match=f"{fault}.* have: embed, search"):
                await caller.process_request(work("read", None, 0, path))
        assert deployment.world.now - began < 16, "only the first request waits"
        assert deployment.runs == []

    simulate(test)


def test_a_timeout_outwaits_the_start_of_the_workers_but_only_once():
    async def test(deployment):
        caller = await deployment.caller()
        began = deployment.world.now
        patient = asyncio.create_task(caller.process_request(work("read", None, 0), timeout=90))
        for timeout in [None, 20] * 10:
            error = await result_of(caller.process_request(work("read", None, 0), timeout=timeout))
            assert isinstance(error, synod.NotApplied)
        assert 20 <= deployment.world.now - began < 21
        later = asyncio.create_task(caller.process_request(work("read", None, 0), timeout=90))
        await asyncio.sleep(40)
        await deployment.add_workers(1)
        assert await patient
        assert await later

    simulate(test)


async def resize(request, system):
    return "resized"


async def send_mail(request, system):
    return "mailed"


@pytest.mark.parametrize("own", [resize, {"op": resize}], ids=["function", "dict"])
def test_a_worker_sends_nothing_to_the_function_of_another_program(own):
    async def test(deployment):
        await deployment.caller(handler=send_mail)
        pictures = await deployment.caller(handler=own)
        outcomes = await send_all(pictures, *[Request("read", path="op")] * 40)
        assert {outcome.value for outcome in outcomes} == {"resized"}

    simulate(test)


def test_a_remote_caller_uses_a_single_function_and_the_dict_that_replaces_it():
    async def test(deployment):
        await deployment.add_workers(1)
        await deployment.add_workers(1, operations=["known"])
        await send_all(await deployment.caller(), *(work("read", None, 1, name) for name in ["known", "other"] * 4))
        assert {run.worker for run in deployment.runs_of("known")} == {0, 1}
        assert {run.worker for run in deployment.runs_of("other")} == {0}

    simulate(test)


class Name(enum.StrEnum):
    PLAIN = "größe ändern"


def plain(request, system):
    system.write(request.key, "saved")
    return type(system).__name__


async def test_each_operation_gets_the_system_of_its_own_kind(unique):
    async def awaited(request, system):
        return await system.read(request.key)

    handler = {Name.PLAIN: plain, "awaited": awaited}
    async with synod.AsyncDistributedSystem(NODES, "local", namespace=unique, handler=handler) as system:
        assert (await system.process_request(Request("write", "k", path=Name.PLAIN))).value == "DistributedSystem"
        assert (await system.process_request(Request("read", "k", path="awaited"))).value == "saved"
        with pytest.raises(synod.NotApplied, match="not applied, because no worker has the operation 'awaitd'"):
            await system.process_request(
                Request("read", path="awaitd"), timeout=600
            )  # at once: no other process exists


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"handler": {}}, "at least one function"),
        ({"handler": {"": plain}}, "1 to 100 printable"),
        ({"handler": {1: plain}}, "must be a string"),
        ({"handler": {"a": "plain"}}, "the operation 'a' must be a function"),
        ({"handler": {"a": lambda request: None}}, "the operation 'a' takes two arguments"),
        ({"handler": {"a": plain, "b": resize}}, "use AsyncDistributedSystem"),
        ({"handler": {"a": plain}, "concurrency": {"b": 1}}, "names the operation 'b', but `handler` has only: a"),
        ({"handler": {"a": plain}, "concurrency": {"a": 0}}, "positive integer"),
        ({"handler": plain, "concurrency": {"a": 1}}, "must be a dict of functions too"),
    ],
)
def test_invalid_operations_are_refused(options, message):
    with pytest.raises(synod.UserError, match=message):
        synod.DistributedSystem(NODES, "local", **options)
