"""Both classes follow the table at the top of `_request_runner`, and treat a node function's result alike."""

import asyncio
import contextlib
import inspect

import pytest

import synod
from synod import DistributedSystem, Request
from synod.framework.distributed_system import _thread_requests
from synod.framework.distributed_system.locks import Locks
from synod.service import AsyncDistributedSystem

both_classes = pytest.mark.parametrize("kind", [DistributedSystem, AsyncDistributedSystem])


async def call(function, *arguments):
    result = function(*arguments)
    return await result if inspect.isawaitable(result) else result


@contextlib.asynccontextmanager
async def opened(kind, nodes, hosts, namespace, **options):
    system = kind(nodes, hosts, namespace=namespace, **options)
    try:
        if kind is AsyncDistributedSystem:
            await system.start()
        yield system
    finally:
        await call(system.close)


def store(request):
    """Do what a named node does."""
    if request.type == "write":
        synod.state()["value"] = request.value
    return synod.state()["value"]


@both_classes
@pytest.mark.parametrize(
    ("node", "action", "holder", "value", "lock_taken"),
    [
        pytest.param("node1", "read", "other", 1, False, id="a read from named nodes"),
        pytest.param(store, "read", "other", 1, False, id="another read"),
        pytest.param("node1", "write", "caller", 2, False, id="a write to named nodes under get_lock"),
        pytest.param(store, "write", "caller", 2, False, id="a write to a function under get_lock"),
        pytest.param("node1", "write", None, 2, False, id="a write to named nodes"),
        pytest.param("node1", "write", "other", None, None, id="a write to named nodes whose key is locked"),
        pytest.param(store, "write", None, 2, True, id="any other write"),
        pytest.param(store, "write", "other", None, None, id="any other write whose key is locked"),
    ],
)
async def test_a_request_takes_the_path_of_its_row(
    kind, node, action, holder, value, lock_taken, local_hosts, unique, monkeypatch
):
    """A value of None means that the request is not handled."""
    options = {"state": True} if callable(node) else {}
    async with (
        opened(kind, [node], local_hosts, unique, **options) as system,
        opened(AsyncDistributedSystem, [node], local_hosts, unique, **options) as other,
    ):
        assert await other.process_request(Request("write", "k", 1))
        lock = holder and await call((system if holder == "caller" else other).get_lock, "k")
        taken, acquire = [], Locks.acquire
        monkeypatch.setattr(Locks, "acquire", lambda *words, **named: taken.append(1) or acquire(*words, **named))

        outcome = await call(system.process_request, Request(action, "k", 2), 0.2 if value is None else None)

        assert (outcome.handled, outcome.value) == (value is not None, value)
        assert (outcome.fencing_token is not None) == (value == 2)
        if holder == "caller":
            assert outcome.fencing_token == lock.fencing_token
        if outcome:
            assert bool(taken) == lock_taken
        assert (await other.process_request(Request("read", "k"))).value == (value or 1)
        assert len(await other.locks) == (holder is not None)


class Query:
    """An awaitable that is not a coroutine, as in several ORMs."""

    def __await__(self):
        yield from asyncio.sleep(0).__await__()
        synod.state()["token"] = synod.service.fencing_token()
        return "done"


@both_classes
async def test_any_awaitable_of_a_node_runs_under_the_lock(kind, local_hosts, unique):
    def node(request):
        return Query() if request.type == "write" else synod.state()["token"]

    async with opened(kind, [node], local_hosts, unique, state=True) as system:
        outcome = await call(system.process_request, Request("write", "k"))
        assert outcome.value == "done"
        assert (await call(system.process_request, Request("read", "k"))).value == outcome.fencing_token


async def test_the_blocking_class_warns_about_a_future_of_the_loop_that_it_blocks(local_hosts, unique, caplog):
    _thread_requests._warn_of_future.cache_clear()
    future = asyncio.get_running_loop().create_future()
    with DistributedSystem([lambda _: future], local_hosts, namespace=unique) as system:
        assert system.process_request(Request("write", "k")).value is future
    assert "cannot await" in caplog.text
