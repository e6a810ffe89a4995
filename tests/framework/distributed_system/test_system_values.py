"""`read`, `write`, `delete`, `update`, `keys`, `watch` and `lock` do the same in both classes, wherever the nodes run."""

import asyncio
import dataclasses
import time
import uuid

import pytest

import synod
from _waiting import PATIENCE_S
from framework.distributed_system.system_clients import client, simulated
from framework.distributed_system.system_twins import NODES, opened
from synod import AsyncDistributedSystem, DistributedSystem, Request
from synod.balance import NoEndpoint
from synod.base import BadArguments
from synod.certs import Secret
from synod.server import free_ports


@pytest.fixture
async def system(twin, local_hosts, unique):
    async with opened(twin, local_hosts, namespace=unique) as made:
        yield made


@pytest.fixture
def other(local_hosts, unique):
    with DistributedSystem(NODES, local_hosts, namespace=unique) as made:
        yield made


async def use_every_method(system):
    values = system.watch("n")
    assert (await anext(values), await system.read("n"), await system.read("n", 7)) == (None, None, 7)
    await system.write("n", 0)
    assert (await anext(values), await system.read("n", 7)) == (0, 0)
    assert await system.update("n", lambda n: n + 1, default=7) == 1
    async with system.lock("n") as lock:
        assert await system.update("n", lambda n: n + 1) == 2
        assert lock.is_held
    assert (lock.is_held, await system.keys()) == (False, ["n"])
    while await anext(values) != 2:
        pass
    await system.delete("n")
    assert (await anext(values), await system.keys()) == (None, [])
    await system.close()
    assert await anext(values, "ended") == "ended"


async def test_every_method_inside_the_process(twin):
    async with opened(twin, join=False) as system:
        await use_every_method(system)


async def test_every_method_on_a_configured_cell(twin, hosts, unique):
    async with opened(twin, hosts, namespace=unique) as system:
        await use_every_method(system)


@pytest.mark.slow
async def test_every_method_on_a_machine(twin, tmp_path, monkeypatch):
    monkeypatch.setenv("SYNOD_SECRET", Secret.new(time.time()).reveal())
    async with opened(twin, nodes=[f"127.0.0.1:{free_ports(3)[0]}"], join=True, data_dir=tmp_path) as system:
        await use_every_method(system)


async def test_each_listed_key_can_be_read(system):
    id_ = uuid.UUID(int=0)
    for key in ("", "/a/b", "a%2Fb", "a/b", "库存", b"\xff", 17, id_, "x" * 300):
        await system.write(key, "")
    async with system.lock("only locked"):
        keys = await system.keys()
    assert keys == ["", "/a/b", str(id_), "17", "a%2Fb", "a/b", "x" * 300, "库存", b"\xff"]
    assert {await system.read(key) for key in keys} == {""}
    assert [await system.keys(prefix) for prefix in ("a/", "/a", "库")] == [["a/b"], ["/a/b"], ["库存"]]
    for wrong in (system.keys, system.read):
        with pytest.raises(BadArguments):
            await wrong(None)


@simulated
async def test_an_expired_key_is_gone_for_every_method(hosts):
    async with client(hosts, state_ttl_s=20) as ours:
        system = ours.system
        await system.update("n", lambda n: n + 1, default=0)
        values = system.watch("n")
        assert (await system.keys(), await anext(values)) == (["n"], 1)
        assert (await anext(values), await system.keys()) == (None, [])
        assert await system.update("n", lambda n: n + 1, default=0) == 1


@simulated
async def test_a_read_with_a_timeout_outlasts_an_outage_and_a_watch_continues_after_its_error(hosts):
    async with client(hosts) as ours:
        await ours.system.write("k", 1)
        values, submit = ours.system.watch("k"), ours.cell.submit

        def refuse(*_, **__):
            raise synod.Unavailable("no replica responds")

        ours.cell.submit = refuse
        asyncio.get_running_loop().call_later(30, setattr, ours.cell, "submit", submit)
        for call in (anext(values), ours.system.keys(), ours.system.read("k", timeout=2)):
            with pytest.raises(synod.Unavailable):
                await call
        assert (await ours.system.read("k", timeout=60), await anext(values)) == (1, 1)


async def test_a_locked_key_is_an_error_with_its_reason(system, other, caplog):
    async def enter():
        async with system.lock("k", 0):
            pytest.fail("the block has run")

    with other.lock("k"):
        for call in (
            system.write("k", 1, timeout=0.1),
            system.delete("k", timeout=0),
            system.update("k", pytest.fail, timeout=0),
            enter(),
        ):
            with pytest.raises(synod.LockNotAcquired, match=r"'k'.*(another client holds it|could not be reached)"):
                await call
    assert "was not applied" not in caplog.text


@simulated
async def test_a_timeout_replaces_lock_timeout_and_zero_tries_once(hosts):
    async with client(hosts, lock_timeout=1) as ours, client(hosts) as holder:
        system = ours.system
        await system.write("k", 1, timeout=0)
        assert await system.update("k", str, timeout=0) == "1"
        async with holder.system.lock("k"):
            patient = asyncio.gather(system.write("k", 2, timeout=60), system.update("k", str, timeout=60))
            with pytest.raises(synod.LockNotAcquired, match="within 1 s: another client holds it"):
                await system.update("k", pytest.fail)
            await asyncio.sleep(30)
        assert await patient == [None, "2"]


@pytest.mark.parametrize("is_locked", [False, True])
async def test_the_mistakes_of_a_function_save_nothing(system, is_locked):
    async def write_inside(old):
        await system.write("k", 9)
        return old

    async def update_inside(_):
        return await system.update("k", len)

    lock = await system.get_lock("k" if is_locked else "another")
    default = []
    await system.update("k", lambda items: items.append(1) or items, default=default)
    for change, kind, text in [
        (lambda items: items.append(2), synod.UserError, "returned None"),
        (set, synod.UserError, "not JSON"),
        ([2], synod.UserError, "call write"),
        (lambda items: items[5], IndexError, "range"),
        (write_inside, synod.LockNotAcquired, "would wait for itself"),
        (update_inside, synod.LockNotAcquired, "would wait for itself"),
    ]:
        with pytest.raises(kind, match=text):
            await system.update("k", change)
    assert (await system.read("k"), default, lock.is_held) == ([1], [], True)


async def test_an_interrupted_function_is_no_holder_afterward(system):
    def interrupted(_):
        raise asyncio.CancelledError

    for number in range(10):
        with pytest.raises(asyncio.CancelledError):
            await system.update("k", interrupted)
        lock = await system.get_lock("k", reentrant=True)
        await system.write("k", number)
        assert await system.release_lock(lock)


async def test_functions_as_nodes_have_only_read_write_and_lock(twin, system, local_hosts, unique):
    def node(request):
        if request.type == "write":
            synod.state()["stock"] = request.value
        return synod.state()["stock"]

    async with opened(twin, local_hosts, nodes=[node], namespace=unique, state=True) as functions:
        async with functions.lock("k"):
            await functions.write("k", 5)
        for name, args in {"delete": ["k"], "update": ["k", str], "keys": [], "watch": ["k"]}.items():
            with pytest.raises(synod.UserError, match=f"{name} needs nodes that store values"):
                await getattr(functions, name)(*args)
        with pytest.raises(synod.UserError, match="node function"):
            await system.update("k", str)
        assert await functions.read("k") == 5


# -- a beginner's mistakes ---------------------------------------------------------------------------------


async def test_a_mapping_is_a_request(twin, system, local_hosts):
    assert await system.process_request({"type": "write", "key": "k", "value": 5})
    with pytest.raises(synod.UserError, match='needs a "value"'):
        await system.process_request({"type": "write", "key": "k", "data": 6})
    assert (await system.process_request({"type": "read", "key": "k"})).value == 5
    async with opened(twin, local_hosts, nodes=[lambda request: (request.key, request["data"])]) as functions:
        assert (await functions.process_request({"type": "read", "key": "k", "data": 6})).value == ("k", 6)


def test_errors_name_the_real_limit_and_a_cure_that_works(other):
    for size in (200_000, 300_000):
        with pytest.raises(synod.UserError, match="the limit is 65,536"):
            other.write("k", "x" * size)
    other.write("k", bytes(49_143))
    with pytest.raises(synod.UserError, match="49,144 bytes, and the limit is 49,143"):
        other.write("k", bytes(49_144))
    item = dataclasses.make_dataclass("Item", ["stock"])(5)
    with pytest.raises(synod.UserError, match=r"dataclasses\.asdict"):
        other.write("k", item)
    other.write("k", dataclasses.asdict(item))
    with pytest.raises(ValueError, match=r"system\.delete"):
        other.process_request(Request("delete", "k"))
    with pytest.raises(synod.UserError, match="AsyncDistributedSystem"):
        other.update("k", asyncio.sleep)


def test_names_in_one_string_are_reported(local_hosts, caplog):
    with DistributedSystem("a, b", local_hosts) as system, pytest.raises(NoEndpoint, match=r"list: \['a', 'b'\]"):
        system.read("k")
    AsyncDistributedSystem(["a,b"], local_hosts)
    assert caplog.text.count("pass a list: ['a', 'b']") == 2


# -- subclasses ------------------------------------------------------------------------------------------


async def test_a_subclass_sees_every_request(twin, local_hosts, unique):
    class Logged(twin):
        def __init__(self, *args, **options):
            self.seen = []
            super().__init__(*args, **options)

        def process_request(self, request):
            self.seen.append(request)
            return super().process_request(request)

    async with opened(Logged, local_hosts, namespace=unique) as system:
        assert await system.update("k", lambda n: n + 1, default=0) == 1
        await system.delete("k")
        assert await system.release_lock(await system.get_lock("k", PATIENCE_S))
        assert system.seen == [Request("read", "k"), Request("write", "k", 1), Request("write", "k", None)]


async def test_update_refuses_a_subclass_that_moves_the_key_away_from_its_lock(twin, local_hosts, unique):
    class Prefixed(twin):
        def process_request(self, request):
            return super().process_request(dataclasses.replace(request, key=f"shop/{request.key}"))

    async with opened(Prefixed, local_hosts, namespace=unique) as system:
        with pytest.raises(synod.UserError, match="namespace"):
            await system.update("k", pytest.fail)
