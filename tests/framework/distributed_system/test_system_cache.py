"""A read with `max_age` needs no request, and keeps its promises through faults. `test_system_histories` adds random ones."""

import asyncio
import contextlib
import gc
import math
import multiprocessing
import sys
import tracemalloc
from datetime import timedelta
from uuid import UUID

import pytest

import synod
from _waiting import PATIENCE_S, wait_until
from client.client_systems import Relay
from framework.distributed_system.system_clients import client, simulated
from framework.distributed_system.system_twins import NODES, opened
from synod.base import BadArguments, QuotaExceeded
from synod.framework.distributed_system.backends import _value_cache
from synod.framework.state.cell import REQUEST_S
from synod.wire import GetData, MultiRead, Sync

LONG = 600
WAIT_S = _value_cache.LATE_S


@pytest.fixture(autouse=True)
def _patient_cache(monkeypatch):
    """Even on a busy machine, a key is then cached when its first read returns."""
    monkeypatch.setattr(_value_cache, "LATE_S", PATIENCE_S)


def watches_of(cell):
    return sum("/keys/" in path for table in cell._session.watches._tables for path in table)


@contextlib.asynccontextmanager
async def behind_a_relay(hosts, namespace):
    """Yield a relay, a system behind it that has cached "old" for the key "mode", and another system."""
    async with (
        Relay(hosts) as relay,
        client(relay.hosts, namespace=namespace) as ours,
        client(hosts, namespace=namespace) as theirs,
    ):
        await theirs.system.write("mode", "old")
        assert await ours.system.read("mode", max_age=LONG) == "old"
        yield relay, ours, theirs
        relay.let_answers_go()
        relay.mend()


def delay_responses(cell, kind):
    """Let the cell serve requests of a kind, and hold their responses until the returned event is set."""
    served, may_respond, submit = asyncio.Event(), asyncio.Event(), cell.submit

    async def delayed(response):
        result = await response
        served.set()
        await may_respond.wait()
        return result

    def delaying(request, *args, **options):
        response = submit(request, *args, **options)
        return asyncio.ensure_future(delayed(response)) if isinstance(request, kind) else response

    cell.submit = delaying
    return served, may_respond


# -- what a read returns ------------------------------------------------------------------------------


@simulated
async def test_repeated_reads_cost_one_request_for_each_age(hosts):
    async with client(hosts) as ours:
        await ours.system.write("present", 0)

        async def read_both():
            values = [await ours.system.read(key, "unset", max_age=1) for key in ("present", "absent")]
            assert await ours.system.read(["present", "absent"], "unset", max_age=1) == values
            return values

        await read_both()
        ours.sent.clear()
        for _ in range(3):
            await asyncio.sleep(1.1)
            for _ in range(10):
                assert await asyncio.gather(read_both(), read_both()) == [[0, "unset"]] * 2
        assert ours.sent == ["Sync"] * 3


@pytest.mark.parametrize("key", [b"\x80", "ключ/1", UUID(int=1)], ids=["bytes", "text", "UUID"])
async def test_values_come_back_as_from_a_plain_read(key, twin, local_hosts, unique):
    async with opened(twin, local_hosts, namespace=unique) as system:
        for value in (False, 0.1, 10**40, "é", b"\x00\xff", (1, [None]), {"bytes": "AA=="}, None):
            await system.write(key, value)
            wanted = repr(await system.read(key, "unset"))
            assert [repr(await system.read(key, "unset", max_age=LONG)) for _ in range(2)] == [wanted] * 2


async def test_a_caller_that_changes_a_result_does_not_change_the_cache(twin, local_hosts, unique):
    async with opened(twin, local_hosts, namespace=unique) as system:
        await system.write("flag", {"users": ["ann"]})
        for _ in range(3):
            (await system.read("flag", max_age=LONG))["users"].append("bob")
        assert await system.read("flag", max_age=LONG) == {"users": ["ann"]}


async def test_a_system_sees_its_own_writes(twin, hosts, unique):
    async with opened(twin, hosts, namespace=unique) as system:
        for number in range(5):
            await system.write(17, number)
            assert await system.read("17", max_age=LONG) == number
            await system.update([17, "other"], lambda old, _: (old + 1, old))
            assert await system.read(b"17", max_age=LONG) == number + 1
            await system.write_many({17: "many"})
            assert await system.read(17, max_age=LONG) == "many"
            await system.delete(17)
            assert await system.read(17, max_age=LONG) is None


@simulated
async def test_an_absent_key_appears(hosts):
    async with client(hosts) as ours, client(hosts) as theirs:
        assert await ours.system.read("mode", max_age=1) is None
        await theirs.system.write("mode", "on")
        await asyncio.sleep(1)
        assert await ours.system.read("mode", max_age=1) == "on"


async def test_a_holder_sees_what_was_written_before_its_lock(twin, hosts, unique):
    async with opened(twin, hosts, namespace=unique) as system, opened(twin, hosts, namespace=unique) as other:
        for number in range(10):
            await other.write("balance", number)
            async with system.lock("ledger"):
                assert await system.read("balance", max_age=LONG) == number


async def test_a_list_of_keys_is_a_snapshot(hosts, unique):
    async with client(hosts, namespace=unique) as ours, client(hosts, namespace=unique) as theirs:
        accounts = ["ann", "bob", "eve"]
        await theirs.system.write_many(dict.fromkeys(accounts, 100))

        async def transfer():
            for number in range(30):
                await theirs.system.update(accounts[number % 2 :][:2], lambda one, other: (one - 1, other + 1))

        transferring, seen = asyncio.create_task(transfer()), set()
        while not transferring.done():
            seen.add(tuple(await ours.system.read(accounts, max_age=LONG)))
        await transferring
        assert len(seen) > 1
        assert {sum(balances) for balances in seen} == {300}


@simulated
async def test_a_list_has_the_same_limit_whether_it_is_cached_or_not(hosts):
    async with client(hosts) as ours:
        await ours.system.write_many(dict.fromkeys(range(16), "x" * 60_000))
        for options in ({}, {"max_age": LONG}):
            with pytest.raises(synod.UserError, match="Read fewer keys"):
                await ours.system.read([*range(16)], **options)


@simulated
async def test_a_function_in_update_reads_its_unsaved_input(hosts):
    async with client(hosts) as ours:
        await ours.system.write("count", 0)
        await ours.system.read("count", max_age=LONG)
        seen = []

        async def add(old):
            seen.append((old, await ours.system.read("count", max_age=LONG)))
            assert await ours.system.read(["count"], max_age=LONG) == [old]
            return old + 1

        await asyncio.gather(*(ours.system.update("count", add) for _ in range(4)))
        assert seen == [(number, number) for number in range(4)]


@simulated
async def test_a_key_with_a_lifetime_is_read_from_the_nodes(hosts):
    """A server deletes an expired znode only later, so no event announces the end."""
    async with client(hosts) as ours:
        await ours.system.write("token", "valid", ttl_s=2)
        for _ in range(3):
            ours.sent.clear()
            assert await ours.system.read("token", max_age=LONG) == "valid"
            assert "MultiRead" in ours.sent
        await asyncio.sleep(4)
        assert await ours.system.read("token", max_age=LONG) is None
        await ours.system.write("token", "permanent")
        await ours.system.read("token", max_age=LONG)
        ours.sent.clear()
        assert (await ours.system.read("token", max_age=LONG), ours.sent) == ("permanent", [])


async def test_an_overridden_process_request_sees_each_read(local_hosts, unique):
    class Audited(synod.AsyncDistributedSystem):
        reads = 0

        async def process_request(self, request, timeout=None):  # noqa: ASYNC109 - as in the base class
            self.reads += 1
            return await super().process_request(request, timeout)

    class BlockingAudited(synod.DistributedSystem):
        reads = 0

        def process_request(self, request):
            self.reads += 1
            return super().process_request(request)

    for kind in (Audited, BlockingAudited):
        async with opened(kind, local_hosts, namespace=unique) as system:
            assert [await system.read("mode", "unset", max_age=LONG) for _ in range(3)] == ["unset"] * 3
            assert system.reads == 3


@simulated
async def test_a_loop_of_reads_lets_other_tasks_run(hosts):
    async with client(hosts) as ours:
        await ours.system.read("mode", max_age=LONG)
        other = asyncio.create_task(asyncio.sleep(0))
        for _ in range(3):
            await ours.system.read("mode", max_age=LONG)
        assert other.done()


async def test_bad_arguments_and_a_closed_system_raise_although_the_key_is_cached(twin, local_hosts, unique):
    async with opened(twin, local_hosts, namespace=unique) as system:
        assert [await system.read("mode", max_age=age) for age in (math.inf, math.inf, 10**400, 1e-9, 0)] == [None] * 5
        for max_age in (-1, math.nan, "1", timedelta(seconds=1)):
            for key in ("mode", ["mode"]):
                with pytest.raises(BadArguments, match="max_age must be"):
                    await system.read(key, max_age=max_age)
        with pytest.raises(BadArguments, match="a key must be"):
            await system.read(None, max_age=LONG)
    with pytest.raises(synod.NotApplied, match="closed"):
        await system.read("mode", max_age=LONG)
    async with opened(twin, local_hosts, nodes=[repr]) as functions:
        with pytest.raises(synod.UserError, match="max_age needs nodes that store values"):
            await functions.read("mode", max_age=1)


# -- faults -------------------------------------------------------------------------------------------


async def test_in_a_partition_only_young_values_are_served(hosts, unique, monkeypatch):
    async with behind_a_relay(hosts, unique) as (relay, ours, theirs):
        monkeypatch.setattr(_value_cache, "LATE_S", WAIT_S)
        relay.hold_answers()
        await theirs.system.write("mode", "new")
        assert await ours.system.read("mode", max_age=LONG) == "old"
        assert await theirs.system.read("mode", max_age=LONG) == "new"
        assert await ours.system.read(["mode"], max_age=LONG) == ["old"]
        reads = [ours.system.read(key, max_age=1e-6, timeout=0) for key in ("mode", ["mode"])]
        assert [*map(type, await asyncio.gather(*reads, return_exceptions=True))] == [synod.Unavailable] * 2


async def test_a_plain_read_never_uses_the_cache(local_hosts, unique):
    async with behind_a_relay(local_hosts, unique) as (relay, ours, theirs):
        relay.hold_answers()
        await theirs.system.write("mode", "new")
        reads = [ours.system.read("mode"), ours.system.read("mode", max_age=0), ours.read("mode")]
        reading = asyncio.gather(*reads)
        await theirs.cell.sync()
        relay.let_answers_go()
        assert await reading == ["new"] * 3


async def test_a_new_connection_starts_with_an_empty_cache(hosts, unique):
    """The event of the write is lost with the old connection."""
    async with behind_a_relay(hosts, unique) as (relay, ours, theirs):
        relay.cut()
        await wait_until(lambda: ours.cell.state == "suspended")
        await theirs.system.write("mode", "new")
        assert await ours.system.read("mode", max_age=LONG) == "old"
        relay.mend()
        async with ours.system.lock("ledger", timeout=PATIENCE_S):
            assert await ours.system.read("mode", max_age=LONG) == "new"


@simulated
async def test_the_age_counts_from_before_the_request(hosts):
    """The response to a `sync` is slow, as if the process had been paused."""
    async with client(hosts) as ours:
        served, may_respond = delay_responses(ours.cell, Sync)
        reading = asyncio.create_task(ours.system.read("mode", max_age=0.2))
        await served.wait()
        await asyncio.sleep(0.4)
        may_respond.set()
        await reading
        ours.sent.clear()
        await ours.system.read("mode", max_age=0.2)
        assert ours.sent == ["Sync"]


@simulated
async def test_a_read_does_not_trust_a_running_sync_that_is_too_old(hosts):
    async with client(hosts) as ours:
        ours.sent.clear()
        served, may_respond = delay_responses(ours.cell, Sync)
        first = asyncio.create_task(ours.system.read("mode", max_age=0.2))
        await served.wait()
        await asyncio.sleep(0.4)
        second = asyncio.create_task(ours.system.read("mode", max_age=0.2))
        await asyncio.sleep(0.1)
        may_respond.set()
        await asyncio.gather(first, second)
        assert ours.sent.count("Sync") == 2


@simulated
async def test_a_slow_cache_leaves_time_for_an_ordinary_read_and_fills_meanwhile(hosts):
    """On machines, that read goes to another node."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(_value_cache, "LATE_S", WAIT_S)
        async with client(hosts) as ours:
            await ours.system.write("mode", "on")
            _, may_respond = delay_responses(ours.cell, GetData)
            assert await ours.system.read("mode", max_age=LONG, timeout=1) == "on"
            assert await ours.system.read(["mode"], max_age=LONG) == ["on"]
            may_respond.set()
            await asyncio.sleep(1)
            ours.sent.clear()
            assert (await ours.system.read("mode", max_age=LONG), ours.sent) == ("on", [])


@simulated
async def test_an_event_that_overtakes_its_reader_removes_the_entry(hosts):
    async with client(hosts) as ours, client(hosts) as theirs:
        await theirs.system.write("mode", "old")
        served, may_respond = delay_responses(ours.cell, GetData)
        reading = asyncio.create_task(ours.system.read("mode", max_age=LONG))
        await served.wait()
        await theirs.system.write("mode", "new")
        await ours.cell.sync()
        may_respond.set()
        await reading
        assert await ours.system.read("mode", max_age=LONG) == "new"


@simulated
async def test_a_canceled_read_leaves_the_key_cacheable(hosts):
    async with client(hosts) as ours:
        await ours.system.write("mode", "on")
        served, may_respond = delay_responses(ours.cell, GetData)
        reading = asyncio.create_task(ours.system.read("mode", max_age=LONG))
        await served.wait()
        reading.cancel()
        may_respond.set()
        await asyncio.sleep(1)
        ours.sent.clear()
        assert (await ours.system.read("mode", max_age=LONG), ours.sent) == ("on", [])


async def test_nodes_in_the_process_serve_young_values_without_a_majority(twin):
    async with opened(twin, join=False) as system:
        await system.stop_node(NODES[0])
        await system.write("mode", "on")
        assert await system.read("mode", max_age=LONG) == "on"
        await system.stop_node(NODES[1])
        assert [await system.read(key, max_age=LONG) for key in ("mode", ["mode"])] == ["on", ["on"]]
        for key in ("mode", ["mode"]):
            with pytest.raises(synod.NotApplied, match="majority"):
                await system.read(key, max_age=1e-6)
        await system.start_node(NODES[0])
        await system.write("mode", "off")
        assert await system.read("mode", max_age=LONG) == "off"


def read_in_child(system, pipe):
    pipe.recv()
    pipe.send(system.read("mode", max_age=LONG))


@pytest.mark.skipif(sys.platform != "linux", reason="needs fork")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_does_not_use_the_cache_of_its_parent(local_hosts, unique):
    ours, theirs = multiprocessing.Pipe()
    with synod.DistributedSystem(NODES, local_hosts, namespace=unique) as system, ours, theirs:
        system.write("mode", "old")
        system.read("mode", max_age=LONG)
        child = multiprocessing.get_context("fork").Process(target=read_in_child, args=(system, theirs))
        child.start()
        system.write("mode", "new")
        ours.send("written")
        child.join(PATIENCE_S)
        assert (child.exitcode, ours.recv()) == (0, "new")


# -- crowds -------------------------------------------------------------------------------------------


def delay_all_responses(cell, seconds):
    submit = cell.submit

    async def delayed(response):
        await asyncio.wait([response])
        await asyncio.sleep(seconds)
        return response.result()

    cell.submit = lambda *args, **options: asyncio.ensure_future(delayed(submit(*args, **options)))


def stall_the_cache(cell):
    """Let only ordinary reads get responses, as if they went to another node."""

    async def stall(*_, **__):
        await asyncio.sleep(REQUEST_S)
        raise synod.Unavailable("no response")

    cell.sync = cell.get = stall


async def crowd(system, keys, *, apart_s=0.0, **options):
    async def read(number, key):
        await asyncio.sleep(number * apart_s)
        return await system.read(key, **options)

    return await asyncio.gather(*(read(number, key) for number, key in enumerate(keys)))


def requests_max(*, arrival_s, proofs):
    """However large a crowd is, it makes one trial of two requests in each `WAIT_S` of its arrival, and one at the end."""
    return proofs + 2 * (math.ceil(arrival_s / WAIT_S) + 1)


def with_system(scenario):
    """Run a scenario in virtual time, with the real `LATE_S`, and with the value [n] for each key n below 100."""

    async def test(hosts):
        async with client(hosts) as ours:
            await ours.system.write_many({key: [key] for key in range(100)})
            ours.sent.clear()
            await scenario(ours)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(_value_cache, "LATE_S", WAIT_S)
        simulated(test)()


@pytest.mark.parametrize("round_trip_s", [0, 0.15, 2.5])
@pytest.mark.parametrize("timeout", [None, 10])
@pytest.mark.parametrize(("key", "value"), [(1, [1]), ("absent", None), ([1, 2], [[1], [2]])], ids=str)
def test_a_crowd_shares_the_first_read_of_a_key(key, value, timeout, round_trip_s):
    async def scenario(ours):
        delay_all_responses(ours.cell, round_trip_s)
        assert await crowd(ours.system, [key] * 300, max_age=1, timeout=timeout) == [value] * 300
        assert (
            len(ours.sent) <= 7
        )  # a proof, two reads to fill the cache, and a trial of two requests in each round trip

    with_system(scenario)


@pytest.mark.parametrize("round_trip_s", [0.15, 2.5])
@pytest.mark.parametrize("timeout", [None, 10])
@pytest.mark.parametrize("keys", [[*range(100)] * 3, [[key, key + 1] for key in range(99)]], ids=["keys", "lists"])
def test_a_crowd_with_many_keys_shares_its_requests_when_the_cell_becomes_slow(keys, timeout, round_trip_s):
    async def scenario(ours):
        values = await crowd(ours.system, keys, max_age=1)
        await asyncio.sleep(2)
        delay_all_responses(ours.cell, round_trip_s)
        ours.sent.clear()
        assert await crowd(ours.system, keys, apart_s=0.001, max_age=1, timeout=timeout) == values
        assert len(ours.sent) <= requests_max(arrival_s=len(keys) * 0.001, proofs=1)

    with_system(scenario)


def test_a_round_trip_that_exceeds_the_age_costs_each_caller_only_one_round_trip():
    async def scenario(ours):
        await crowd(ours.system, range(100), max_age=1)
        await asyncio.sleep(2)
        delay_all_responses(ours.cell, 2.5)
        ours.sent.clear()
        await crowd(ours.system, [*range(100)] * 5, apart_s=0.01, max_age=1, timeout=6)
        assert len(ours.sent) <= requests_max(arrival_s=5, proofs=5)
        assert await crowd(ours.system, range(100), apart_s=0.02, max_age=0.01, timeout=2.8) == [
            [n] for n in range(100)
        ]

    with_system(scenario)


def test_a_timeout_that_suffices_for_a_plain_read_suffices_for_absent_keys():
    async def scenario(ours):
        delay_all_responses(ours.cell, 0.8)
        assert await crowd(ours.system, range(100, 120), max_age=1, timeout=1) == [None] * 20

    with_system(scenario)


@pytest.mark.parametrize("timeout", [None, 1])
def test_a_crowd_shares_ordinary_reads_while_the_cache_has_stalled(timeout):
    """The callers do not wait for the cache's requests to fail, and each gets its own copy."""

    async def scenario(ours):
        await crowd(ours.system, range(3), max_age=1)
        await asyncio.sleep(2)
        stall_the_cache(ours.cell)
        ours.sent.clear()
        async with asyncio.timeout(REQUEST_S / 2):
            values = await crowd(ours.system, [0, 1, 2] * 100, max_age=1, timeout=timeout)
        assert values == [[0], [1], [2]] * 100
        assert len({id(value) for value in values}) == 300
        assert ours.sent.count("MultiRead") <= 3

    with_system(scenario)


@pytest.mark.parametrize("keys", [[1] * 100, range(100)], ids=["one key", "many keys"])
def test_a_trial_that_reaches_the_stalled_node_does_not_hold_up_later_callers(keys):
    async def scenario(ours):
        await crowd(ours.system, range(100), max_age=1)
        await asyncio.sleep(2)
        stall_the_cache(ours.cell)
        submit = ours.cell.submit
        served, may_respond = delay_responses(ours.cell, MultiRead)
        unlucky = asyncio.create_task(ours.system.read(1, max_age=1))
        await served.wait()
        ours.cell.submit = submit
        async with asyncio.timeout(1):
            assert await crowd(ours.system, keys, apart_s=0.002, max_age=1) == [[key] for key in keys]
        may_respond.set()
        await unlucky

    with_system(scenario)


def test_a_key_that_changes_on_a_slow_link_costs_its_readers_one_round_trip(monkeypatch):
    async def scenario(hosts):
        async with client(hosts) as ours, client(hosts) as theirs:
            await ours.system.read(1, max_age=1)
            await asyncio.sleep(2)
            delay_all_responses(ours.cell, 0.6)
            readers = asyncio.ensure_future(crowd(ours.system, [1] * 200, apart_s=0.01, max_age=0.3, timeout=1))
            await asyncio.sleep(0.55)
            await theirs.system.write(1, "new")
            assert set(await readers) == {None, "new"}

    monkeypatch.setattr(_value_cache, "LATE_S", WAIT_S)
    simulated(scenario)()


def test_a_caller_does_not_share_an_ordinary_read_that_began_before_its_call():
    async def scenario(ours):
        stall_the_cache(ours.cell)
        submit = ours.cell.submit
        served, may_respond = delay_responses(ours.cell, MultiRead)
        early = asyncio.create_task(ours.system.read(1, max_age=LONG, timeout=10))
        await served.wait()
        ours.cell.submit = submit
        await ours.system.write(1, "new")
        asyncio.get_running_loop().call_later(1, may_respond.set)
        assert await ours.system.read(1, max_age=LONG, timeout=10) == "new"
        assert await early == [1]

    with_system(scenario)


def test_a_shared_read_outlives_the_caller_that_began_it():
    async def scenario(ours):
        stall_the_cache(ours.cell)
        served, may_respond = delay_responses(ours.cell, MultiRead)
        first, second = (asyncio.create_task(ours.system.read(1, max_age=1, timeout=10)) for _ in range(2))
        await served.wait()
        first.cancel()
        may_respond.set()
        assert await second == [1]

    with_system(scenario)


# -- limits -------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("keys", "value"),
    [(range(40), "x" * 60_000), (range(40), [0] * 10_000), (range(1500), None)],
    ids=["large values", "small numbers", "absent keys"],
)
async def test_the_cache_stays_within_its_memory(keys, value, local_hosts, unique, monkeypatch):
    """The sizes that it counts are true, and a full cache still takes a new key."""
    monkeypatch.setattr(_value_cache, "_BYTES_MAX", 1 << 20)
    async with client(local_hosts, namespace=unique) as ours:
        if value is not None:
            await ours.system.write_many(dict.fromkeys(keys, value))
        tracemalloc.start()
        try:
            for first in range(0, len(keys), 20):
                await asyncio.gather(*(ours.system.read(key, max_age=LONG) for key in keys[first : first + 20]))
            await ours.system.read("popular", max_age=LONG)
            ours.sent.clear()
            assert (await ours.system.read("popular", max_age=LONG), ours.sent) == (None, [])
            gc.collect()
            snapshot = tracemalloc.take_snapshot()
        finally:
            tracemalloc.stop()
    of_client = [tracemalloc.Filter(True, f"*synod?{part}?*") for part in ("client", "framework", "formats")]
    assert 1 << 19 < sum(trace.size for trace in snapshot.filter_traces(of_client).traces) <= 1 << 20


@simulated
async def test_the_cache_leaves_watches_for_locks(hosts):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(_value_cache, "_ENTRIES_MAX", 20)
        async with client(hosts) as ours:
            await asyncio.gather(*(ours.system.read(key, max_age=LONG) for key in range(50)))
            assert watches_of(ours.cell) == 20
            await ours.system.close()
            assert watches_of(ours.cell) == 0


@simulated
async def test_a_list_does_not_displace_its_own_keys(hosts):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(_value_cache, "_ENTRIES_MAX", 20)
        async with client(hosts) as ours:
            for keys in (range(10), range(10, 21), range(10)):
                await ours.system.read([*keys], max_age=LONG)
            ours.sent.clear()
            assert (await ours.system.read([*range(10)], max_age=LONG), ours.sent) == ([None] * 10, [])


@simulated
async def test_a_burst_of_reads_sets_only_so_many_watches_at_once(hosts):
    async with client(hosts) as ours:
        ours.sent.clear()
        keys = [f"{number:20000}" for number in range(30)]
        assert await asyncio.gather(*(ours.system.read(key, max_age=LONG) for key in keys)) == [None] * 30
        assert 0 < ours.sent.count("GetData") < 10


@simulated
async def test_a_connection_without_free_watches_gets_some_back(hosts):
    async with client(hosts) as ours:
        for key in range(10):
            await ours.system.read(key, max_age=LONG)

        async def refuse(*_, **__):
            raise QuotaExceeded("too many watches")

        ours.cell.get = refuse
        assert await ours.system.read("one more", "unset", max_age=LONG) == "unset"
        assert watches_of(ours.cell) == 5
