"""`write_many` is many ordinary writes with one check and one error, and `items` lists keys with their values."""

import asyncio
import contextlib
import inspect
import signal
import threading
import uuid
from types import MappingProxyType
from unittest import mock

import pytest

import synod
from _waiting import wait_for, wait_until
from framework.distributed_system.system_clients import NODES, client, keys_in, simulated
from framework.distributed_system.system_twins import opened
from synod.formats.state import Layout
from synod.framework.key_locks import lock_path


def numbered(count, prefix="k"):
    return {f"{prefix}{number:05}": number for number in range(count)}


def warnings_in(caplog):
    return [record.getMessage() for record in caplog.records if record.module == "_many_writes"]


async def send_now(send):
    return await send()


async def send_late(send):
    await asyncio.sleep(0.5)
    return await send()


@pytest.fixture(params=[True, False], ids=["batches", "singly"])
def has_batches(request, monkeypatch):
    """Without batches, a call makes the single writes that it makes for the keys that its batches leave out."""
    if not request.param:
        monkeypatch.setattr("synod.framework.distributed_system._many_writes._BATCH_KEYS_MIN", 1_000_000)
    return request.param


def sizes_of(transactions):
    return [len(keys_in(transaction)) for transaction in transactions]


# -- results ------------------------------------------------------------------------------------------


async def test_values_come_back_in_the_order_of_the_keys(twin, hosts, unique):
    identifier = uuid.UUID(int=7)
    async with opened(twin, hosts, namespace=unique) as system:
        await system.write_many({})
        await system.write_many({"gone": 1, "b": 0, "a/1": 0})
        assert await system.items() == [("a/1", 0), ("b", 0), ("gone", 1)]
        values = {"gone": None, "b": (1, 2), 17: False, identifier: b"\xff", b"\x80": {}, "é": "", "": 0, ".": 1}
        await system.write_many(MappingProxyType(values))
        expected = [("", 0), (".", 1), (str(identifier), b"\xff"), ("17", False), ("a/1", 0), ("b", [1, 2])]
        assert await system.items() == [*expected, (b"\x80", {}), ("é", "")]
        assert [key for key, _ in await system.items()] == await system.keys()
        assert (await system.items("a/"), await system.items("z")) == ([("a/1", 0)], [])


@simulated
async def test_many_keys_take_few_requests(hosts):
    async with client(hosts) as ours:
        ours.sent.clear()
        await ours.system.write_many(numbered(1000))
        assert ours.sent.count("Multi") == 1
        assert len(ours.sent) < 15
        ours.sent.clear()
        assert dict(await ours.system.items()) == numbered(1000)
        assert len(ours.sent) < 10


async def test_items_reads_a_page_whose_values_exceed_a_frame(hosts, unique):
    layout = Layout("any")
    keys = [key for key in numbered(10_000) if layout.key_path(key).startswith(f"{layout.keys}/00/")][:20]
    async with synod.AsyncDistributedSystem(NODES, hosts, namespace=unique) as system:
        await system.write_many(values := dict.fromkeys(keys, "v" * 65_000))
        assert await system.items() == [*values.items()]


@simulated
async def test_later_changes_to_the_values_are_not_saved(hosts):
    async with client(hosts) as ours:
        values = {"a": [1]}
        writing = ours.system.write_many(values)
        values["a"].append({"not JSON"})
        values["b"] = 2
        await writing
        assert await ours.system.items() == [("a", [1])]


# -- checks -------------------------------------------------------------------------------------------


async def test_bad_input_saves_nothing(twin, local_hosts, unique, caplog):
    good = numbered(200)
    bad_items = [
        *({key: 1} for key in (1.5, None, True, ("a",), "k" * 65_537, "/" * 22_000, b"k00007")),
        *({"z": value} for value in ({1}, float("nan"), {1: 1}, "\ud800", "v" * 70_000, bytes(50_000))),
        {17: 1, "17": 2},
    ]
    calls = [
        *((good | bad, {}) for bad in bad_items),
        *((values, {}) for values in ([*good.items()], "ab", None)),
        *((values, {"ttl_s": bad}) for bad in (0, -1, True, "5", float("nan")) for values in (good, {})),
        *((good, {"timeout": bad}) for bad in (-1, "5", float("nan"))),
    ]
    async with opened(twin, local_hosts, namespace=unique) as system:
        for values, options in calls:
            with pytest.raises(synod.UserError, match="Nothing was saved"):
                await system.write_many(values, **options)
        assert (await system.keys(), warnings_in(caplog)) == ([], [])


async def test_the_calls_need_named_nodes_and_bypass_no_subclass(twin, local_hosts, unique):
    class Checking(twin):
        def process_request(self, request):
            raise AssertionError

    for kind, nodes, reason in ((twin, [lambda _: None], "store values"), (Checking, NODES, "would bypass")):
        async with opened(kind, local_hosts, nodes=nodes, namespace=unique) as system:
            with pytest.raises(synod.UserError, match=reason):
                await system.write_many({"a": 1})
            with pytest.raises(synod.UserError, match=reason):
                await system.items()


def test_the_calls_can_be_mocked_with_their_signatures(twin):
    system = mock.create_autospec(twin, instance=True)
    for call in (system.write_many({"a": 1}), system.items(), system.items("sku/")):
        assert inspect.iscoroutine(call) is (twin is synod.AsyncDistributedSystem)
        call.close()
    with pytest.raises(TypeError, match="values"):
        system.write_many()
    with mock.patch.object(twin, "items", autospec=True) as items:
        call = twin.items(system, "sku/")
        if inspect.iscoroutine(call):  # newer Pythons record the call only when it is awaited
            asyncio.run(call)
    items.assert_called_once_with(system, "sku/")


async def test_a_bulk_call_does_not_bypass_the_methods_of_a_subclass(twin, local_hosts, unique):
    class Encrypting(twin):
        read = write = None

    class Complete(Encrypting):
        def __getattr__(self, name):
            return getattr({}, name)

        def write_many(self, values):
            return super().write_many(values)

        def items(self):
            return super().items()

    async with opened(Encrypting, local_hosts, namespace=unique) as system:
        with pytest.raises(synod.UserError, match="Encrypting overrides write, which write_many would bypass"):
            await system.write_many({"plaintext": 1})
        with pytest.raises(synod.UserError, match="Encrypting overrides read, which items would bypass"):
            await system.items()
    async with opened(Complete, local_hosts, namespace=unique) as system:
        await system.write_many({"a": 1})
        assert await system.items() == [("a", 1)]


@pytest.mark.slow
@pytest.mark.requires("zookeeper")
async def test_a_lifetime_that_the_server_lacks_saves_nothing(zookeeper_hosts, unique):
    async with client(zookeeper_hosts, namespace=unique) as ours:
        with pytest.raises(synod.UserError, match="extendedTypesEnabled"):
            await ours.system.write_many(dict.fromkeys(range(300), 1), ttl_s={299: 30})
        assert await ours.system.keys() == []


# -- locks --------------------------------------------------------------------------------------------


@pytest.mark.parametrize("ttl_s", [None, 600])
def test_a_locked_key_is_not_written_and_the_error_counts_the_others(ttl_s, caplog):
    async def run(hosts):
        values = numbered(150)
        async with client(hosts, lock_timeout=5) as ours, client(hosts) as other:
            async with other.system.lock("k00100"):
                with pytest.raises(synod.LockNotAcquired, match="'k00100'"):
                    await ours.system.write_many({"k00100": 1}, ttl_s=ttl_s)
                with pytest.raises(synod.OutcomeUnknown, match=r"149 of 150 keys.*'k00100'") as raised:
                    await ours.system.write_many(values, ttl_s=ttl_s)
                assert isinstance(raised.value.__cause__, synod.LockNotAcquired)
                assert warnings_in(caplog) == [str(raised.value)]
                waiting = asyncio.create_task(ours.system.write_many({"k00100": 100}, ttl_s=ttl_s))
                await asyncio.sleep(1)
                assert await other.read("k00100") is None
            await waiting
            assert dict(await other.system.items()) == values

    simulated(run)()


async def test_the_callers_lock_is_used_and_stays_held(twin, local_hosts, unique):
    async with opened(twin, local_hosts, namespace=unique) as system, system.lock(17) as lock:
        await system.write_many({"17": 1, "other": 2})
        await system.write("17", 3)
        assert (lock.is_held, await system.items()) == (True, [("17", 3), ("other", 2)])


@simulated
async def test_another_task_runs_the_call_under_the_callers_lock(hosts):
    async with client(hosts) as ours:
        async with ours.system.lock("a"):
            await asyncio.gather(*(ours.system.write_many({"a": value, value: 0}) for value in range(3)))
            late = ours.system.write_many({"a": "late", "b": "late"})
        with pytest.raises(synod.LockLost, match="released"):
            await late
        assert await ours.system.read(["a", "b"]) == [2, None]


@simulated
async def test_calls_that_one_task_starts_wait_for_each_others_locks(hosts):
    async with client(hosts) as ours:
        calls = asyncio.gather(*(ours.system.write_many({"a": value}, ttl_s=60) for value in range(3)))
        await wait_until(lambda: ours.system._connection.locks_on("a"), every_s=0.0001)
        await ours.system.write("a", "last")
        await calls
        assert await ours.read("a") == "last"


@pytest.mark.parametrize("is_locked", [False, True])
async def test_the_function_of_an_update_cannot_write_its_own_key(twin, local_hosts, unique, is_locked):
    async def change(_):
        with pytest.raises(synod.LockNotAcquired, match="already changing"):
            await system.write_many({"refused": 1, "own": 1})
        await system.write_many({"other": 1})
        return 2

    async with opened(twin, local_hosts, namespace=unique) as system:
        async with system.lock("own") if is_locked else contextlib.nullcontext():
            await system.update("own", change)
        assert await system.items() == [("other", 1), ("own", 2)]


@simulated
async def test_a_lost_lock_of_the_caller_is_not_acquired_again(hosts):
    async def lose_the_lock(send):
        await ours.cell.delete(lock.fence())
        return await send()

    async with client(hosts) as ours:
        lock = await ours.system.get_lock("own")
        ours.intercepts = [lose_the_lock]
        for values in (numbered(200) | {"own": 1}, {"later": 1, "own": 1}):
            with pytest.raises(synod.LockLost, match="'own'"):
                await ours.system.write_many(values)
        assert await ours.system.read(["own", "later"]) == [None, None]


@simulated
async def test_a_small_call_saves_nothing_after_its_block_has_lost_its_lock(hosts):
    async def lose_the_lock(send):
        await ours.cell.delete(lock.fence())
        return await send()

    async with client(hosts) as ours:
        with contextlib.suppress(synod.LockLost):
            async with ours.system.lock("import") as lock:
                ours.intercepts = [lose_the_lock]
                with pytest.raises(synod.LockLost, match="'import'"):
                    await ours.system.write_many(numbered(5))
        assert await ours.system.keys() == []


def test_a_block_that_loses_its_lock_halfway_saves_no_further_key_and_logs_once(caplog):
    async def run(hosts):
        async def lose_the_lock(send):
            await ours.cell.delete(lock.fence())
            return await send()

        async with client(hosts) as ours:
            with contextlib.suppress(synod.LockLost):
                async with ours.system.lock("import") as lock:
                    ours.intercepts = [send_now, lose_the_lock]
                    with pytest.raises(synod.LockLost, match=r"1,000 of 3,000 keys.*'import'") as raised:
                        await ours.system.write_many(numbered(3000))
            assert dict(await ours.system.items()) == numbered(1000)
            assert "Nothing was saved" not in str(raised.value)
            assert warnings_in(caplog) == [str(raised.value)]

    simulated(run)()


@simulated
async def test_a_lost_block_is_reported_if_the_writes_fail_for_another_reason(hosts):
    async with client(hosts, lock_timeout=2) as ours, client(hosts) as other, other.system.lock("busy"):
        with contextlib.suppress(synod.LockLost):
            async with ours.system.lock("import") as lock:
                writing = asyncio.create_task(ours.system.write_many({"busy": 1}))
                await asyncio.sleep(1)
                await ours.cell.delete(lock.fence())
                await asyncio.wait([writing])
        assert isinstance(writing.exception(), synod.LockLost)


@pytest.mark.parametrize("ttl_s", [None, 600])
@pytest.mark.parametrize("strict", [False, True])
async def test_after_lock_lost_only_a_plain_block_writes_other_keys(twin, cell, local_hosts, unique, strict, ttl_s):
    async with opened(twin, local_hosts, namespace=unique) as system:
        with contextlib.suppress(synod.LockLost):
            async with system.lock("import", strict=strict) as lock:
                await cell.delete(lock.fence())
                for values in ({"a": 1, "b": 1}, {"b": 1, "c": 1}, {"import": 1, "d": 1}):
                    with pytest.raises(synod.LockLost, match="'import'"):
                        await system.write_many(values, ttl_s=ttl_s)
                await system.write_many({"status": "failed"}, ttl_s=ttl_s)
        assert await system.keys() == ([] if strict else ["status"])


# -- failures and interruptions -----------------------------------------------------------------------


def test_no_write_begins_after_a_failure(has_batches):
    async def run(hosts):
        async with client(hosts) as ours:
            await ours.cell.create(Layout("system:default").key_path("foreign"), b"not a state")
            with pytest.raises(synod.OutcomeUnknown, match="not written by synod") as raised:
                await ours.system.write_many({"foreign": 1} | numbered(5000))
            await asyncio.sleep(1)
            saved = len(await ours.system.keys("k"))
            assert saved < 3000
            assert f"at least {saved:,} of 5,001 keys" in str(raised.value)

    simulated(run)()


@simulated
async def test_an_unconfirmed_write_is_not_reported_as_not_applied(hosts):
    async def never_respond(send):
        await send()
        await asyncio.sleep(5)

    async with client(hosts) as ours, client(hosts) as other, other.system.lock("busy"):
        ours.intercepts = [never_respond]
        with pytest.raises(synod.OutcomeUnknown, match="0 of 2 keys"):
            await ours.system.write_many({"busy": 1, "free": 1}, timeout=1)
        assert await other.system.keys() == ["free"]


@simulated
async def test_the_timeout_limits_the_whole_call(hosts):
    async with client(hosts) as ours:
        ours.intercepts, clock = [send_late] * 100, asyncio.get_running_loop().time
        began = clock()
        with pytest.raises(synod.OutcomeUnknown, match="of 6,000 keys"):
            await ours.system.write_many(numbered(6000), timeout=2.2)
        assert 2.2 <= clock() - began < 3


def test_a_canceled_call_ends_its_writes_and_logs_once(caplog):
    async def run(hosts):
        async def cancel(send):
            reply = send()
            writing.cancel()
            return await reply

        async with client(hosts) as ours, client(hosts) as other:
            async with other.system.lock("busy"):
                ours.intercepts = [send_now, cancel]
                writing = asyncio.create_task(ours.system.write_many({"busy": 1} | numbered(3000)))
                await asyncio.wait([writing])
                assert writing.cancelled()
                seen = ours.cell.session.last_zxid
                saved = await other.system.keys()
                stat = await other.cell.exists(Layout("system:default").key_path(saved[-1]))
                assert seen >= stat.mzxid, "a transaction was still in flight"
                assert len(await other.cell.children(lock_path("busy"))) == 1
            await asyncio.sleep(1)
            assert await other.system.keys() == saved
            [warning] = warnings_in(caplog)
            assert "interrupted after saving at least 999 of 3,001 keys" in warning

    simulated(run)()


def test_ctrl_c_ends_the_writes_before_the_caller_continues(local_hosts, unique, caplog):
    def interrupt():
        wait_for(lambda: other.read("k00000") is not None)
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    values = numbered(20_000)
    with (
        synod.DistributedSystem(NODES, local_hosts, namespace=unique) as system,
        synod.DistributedSystem(NODES, local_hosts, namespace=unique) as other,
        other.lock("k19999"),  # so that the call cannot end first
    ):
        interrupter = threading.Thread(target=interrupt)
        interrupter.start()
        with pytest.raises(KeyboardInterrupt):
            system.write_many(values, ttl_s=600)
        assert not system._connection.locks.held()
        [warning] = warnings_in(caplog)
        assert "interrupted" in warning
        interrupter.join()
        assert 0 < len(other.keys()) < len(values)


@pytest.mark.parametrize("ttl_s", [None, 600])
async def test_close_ends_the_call_with_a_count(twin, local_hosts, unique, caplog, ttl_s):
    async with (
        opened(twin, local_hosts, namespace=unique) as system,
        client(local_hosts, namespace=unique) as other,
        other.system.lock("k19999"),  # so that the call cannot end first
    ):
        if twin is synod.DistributedSystem:
            writing = asyncio.to_thread(system.system.write_many, numbered(20_000), ttl_s=ttl_s)
        else:
            writing = system.write_many(numbered(20_000), ttl_s=ttl_s)
        writing = asyncio.ensure_future(writing)
        while await other.read("k01000") is None:  # in the second batch
            assert not writing.done()
        await system.close()
        with pytest.raises(synod.OutcomeUnknown):
            await writing
        [warning] = warnings_in(caplog)
        counted = int(warning.partition("at least ")[2].split()[0].replace(",", ""))
        assert 0 < counted <= len(await other.system.keys()) <= counted + 1000


# -- sharing ------------------------------------------------------------------------------------------


def test_existing_keys_among_new_ones_waste_no_transaction():
    async def run(hosts):
        keys = [*numbered(2000)]
        async with client(hosts) as ours, client(hosts) as other:
            await other.system.write_many(dict.fromkeys(keys[19::20], 0))
            await ours.system.write_many(dict.fromkeys(keys, 1))
            assert sizes_of(ours.transactions) == [1000, 1000]

    simulated(run)()


@simulated
async def test_one_large_value_does_not_shrink_the_transactions(hosts):
    async with client(hosts) as ours:
        await ours.system.write_many({"large": "v" * 65_000} | numbered(1999))
        assert sizes_of(ours.transactions) == [1000, 1000]


@pytest.mark.parametrize(("count", "value"), [(1000, 1), (60, "v" * 65_000)], ids=["small", "large"])
def test_another_write_waits_for_two_transactions_and_the_one_in_flight(has_batches, count, value):
    async def run(hosts):
        async with client(hosts) as ours:
            values = dict.fromkeys(numbered(count * (5 if has_batches and value == 1 else 1)), value)
            writing = asyncio.create_task(ours.system.write_many(values))
            await wait_until(lambda: ours.transactions, every_s=0.0001)
            before = len(ours.transactions)
            await ours.system.write("other", 1)
            assert len(ours.transactions) - before <= 3
            assert not writing.done()
            await writing

    simulated(run)()
