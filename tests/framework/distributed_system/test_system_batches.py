"""A batch of `write_many` saves many keys in one transaction, and keeps every rule of `write`."""

import asyncio
import contextlib
import itertools
from collections import Counter
from unittest.mock import MagicMock

import pytest

import synod
from _old_znodes import on_one_replica
from _waiting import wait_until
from framework.distributed_system.system_clients import NODES, Client, client, has_marker, keys_in, simulated
from synod.base import QuotaExceeded, hook
from synod.formats.state import Layout, StateValue
from synod.framework.distributed_system.direct_writes import _marker
from synod.framework.key_locks import lock_path
from synod.framework.state.cell import BulkReader, Quotas
from synod.sim import Plan, check
from synod.wire import ACL, PERM_READ, PERM_WRITE

LAYOUT, NAMESPACE = Layout("system:default"), "/locks/default"
WITH_MARKER, WITHOUT_MARKER = 100, 20
"""Numbers of keys."""

with_both_proofs = pytest.mark.parametrize("count", [WITH_MARKER, WITHOUT_MARKER], ids=["marker", "each key"])


def filled(count, value):
    """Return values for "k" and other keys."""
    return dict.fromkeys(["k", *range(count - 1)], value)


def after(event):
    """Return an intercept that awaits a function between the reads for a transaction and that transaction."""

    async def intercept(send):
        await event()
        return await send()

    return intercept


async def markers(cell):
    with contextlib.suppress(synod.NoNode):
        return [name for name in await cell.children(NAMESPACE) if name.startswith("%marker-")]
    return []


async def remove_directory(cell, key):
    """Do what the cell does within seconds, and any direct write at once."""
    await cell.delete(lock_path(key))


async def assert_waits_for_the_lock(ours, other, count, lock_meanwhile):
    """`lock_meanwhile` acquires a lock on "k", and returns it."""
    locks = []

    async def lock():
        locks.append(await lock_meanwhile())

    ours.intercepts = [after(lock)]
    writing = asyncio.create_task(ours.system.write_many(filled(count, 1)))
    await asyncio.sleep(1)
    assert await other.system.read(["k", 0]) == [None, 1]
    await locks[0].release()
    await writing
    assert dict(await other.system.items()) == {str(key): 1 for key in filled(count, 1)}
    await asyncio.sleep(1)
    assert await markers(other.cell) == []


async def acquired(cell, key="k"):
    lock = cell.lock(lock_path(key))
    await lock.acquire()
    return lock


# -- the proofs ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("count", [WITH_MARKER, 1500, WITHOUT_MARKER], ids=["last marker", "first marker", "each key"])
def test_a_lock_that_is_taken_after_the_reads_is_respected(count):
    async def run(hosts):
        async with client(hosts) as ours, client(hosts) as other:
            await assert_waits_for_the_lock(ours, other, count, lambda: acquired(other.cell))
            assert has_marker(ours.transactions[0]) == (count != WITHOUT_MARKER)

    simulated(run)()


@pytest.mark.parametrize("is_listed", [True, False], ids=["listed", "too many to list"])
def test_a_lock_that_was_taken_before_the_marker_is_respected(monkeypatch, is_listed):
    async def run(hosts):
        async with client(hosts, lock_timeout=1) as ours, client(hosts) as other, other.system.lock("a/b"):
            with pytest.raises(synod.OutcomeUnknown, match="100 of 101 keys"):
                await ours.system.write_many(filled(WITH_MARKER, 1) | {"a/b": 1})
            assert await other.read("a/b") is None
            assert [*map(has_marker, ours.transactions)] == [True]

    if not is_listed:
        monkeypatch.setattr(_marker, "_LISTED_MAX", 0)
    simulated(run)()


@simulated
async def test_a_lock_that_is_taken_just_before_the_marker_is_respected(hosts):
    async def lock_and_create(path, *args, **options):
        if "%marker-" in path:
            await acquired(other.cell)
        return await create(path, *args, **options)

    async with client(hosts, lock_timeout=1) as ours, client(hosts) as other:
        create, ours.cell.create = ours.cell.create, lock_and_create
        with pytest.raises(synod.OutcomeUnknown, match="99 of 100 keys"):
            await ours.system.write_many(filled(WITH_MARKER, 1))
        assert await other.read("k") is None


@simulated
async def test_a_lock_that_is_taken_in_an_existing_directory_is_respected(hosts):
    """That creates nothing among the marker's siblings."""
    async with client(hosts) as ours, client(hosts) as other:
        async with other.system.lock("k"):
            pass
        await assert_waits_for_the_lock(ours, other, WITH_MARKER, lambda: acquired(other.cell))
        assert has_marker(ours.transactions[0])
        assert len(keys_in(ours.transactions[0])) == WITH_MARKER


@simulated
async def test_a_marker_notices_a_namespace_that_was_created_again_and_has_the_same_count(hosts):
    async def recreate_and_lock():
        [marker] = await markers(other.cell)
        assert marker.endswith("0" * 10)
        await other.cell.multi([synod.Delete(f"{NAMESPACE}/{marker}"), synod.Delete(NAMESPACE)])
        return await acquired(other.cell)

    async with client(hosts) as ours, client(hosts) as other:
        await assert_waits_for_the_lock(ours, other, WITH_MARKER, recreate_and_lock)


@pytest.mark.parametrize("left", [2, 1, 0, -1])
def test_a_counter_at_its_maximum_proves_nothing(left):
    """The counter stops there, as on Apache ZooKeeper. Beyond it, a cell refuses the marker."""
    highest = 2**31 - 1

    async def run(hosts, tree):
        def set_counter(number):
            tree.touch(namespace := tree.nodes[NAMESPACE.encode()])
            namespace.creates = number

        async def lock():
            held = await acquired(other.cell)
            set_counter(min(tree.nodes[NAMESPACE.encode()].creates, highest))
            return held

        async with client(hosts) as ours, client(hosts) as other:
            await other.cell.ensure_path(NAMESPACE)
            set_counter(highest - left)
            await assert_waits_for_the_lock(ours, other, WITH_MARKER, lock)

    on_one_replica(run)


@with_both_proofs
@pytest.mark.parametrize("moment", ["before", "after the reads"])
def test_the_state_of_a_node_function_is_not_replaced(count, moment):
    state = StateValue(b"0" * 16, None, b'{"value":1,"count":2}').encoded()

    async def run(hosts):
        async def store_state():
            async with other.system.lock("k"):
                await other.cell.set(LAYOUT.key_path("k"), state)

        async with client(hosts) as ours, client(hosts) as other:
            await other.system.update("k", lambda _: 0)
            if moment == "before":
                await store_state()
            else:
                ours.intercepts = [after(store_state)]
            with pytest.raises(synod.OutcomeUnknown, match="node function"):
                await ours.system.write_many(filled(count, 1))
            assert (await other.cell.get(LAYOUT.key_path("k")))[0] == state

    simulated(run)()


@simulated
async def test_a_batch_does_not_pass_an_earlier_write_of_its_system(hosts):
    async with client(hosts) as ours:
        earlier = [ours.write("k", number, timeout=1) for number in range(20)]  # each waits for the one before it
        await wait_until(earlier[0].done, every_s=0.0001)
        await ours.system.write_many(filled(WITHOUT_MARKER, "last"))
        assert all(await asyncio.gather(*earlier))
        assert await ours.read("k") == "last"


@with_both_proofs
@pytest.mark.parametrize("value", [None, "same"])
def test_a_value_that_a_lock_holder_has_stored_only_briefly_does_not_replace_a_write(monkeypatch, count, value):
    """The holder has not seen the batch's write, so that write must come after the holder's."""
    pages = BulkReader.pages

    async def run(hosts):
        async def read_under_the_lock(reader, paths):
            monkeypatch.undo()
            async with other.system.lock("k"):
                assert await other.system.read("k") == "first"
                await other.system.write("k", value)
                found = [page async for page in pages(reader, paths)]
                await other.system.write("k", "holder")
            for page in found:
                yield page

        async with client(hosts, state_ttl_s=600) as ours, client(hosts, state_ttl_s=600) as other:
            await other.system.update("k", lambda _: "first")  # which leaves a directory
            monkeypatch.setattr(BulkReader, "pages", read_under_the_lock)
            await ours.system.write_many(filled(count, value))
            assert await ours.read("k") == value

    simulated(run)()


# -- lifetimes ----------------------------------------------------------------------------------------

WRITERS = [{}, {"ttl_s": 100}, {"ttl_s": 200}, {"state_ttl_s": 100}, {"state_ttl_s": 100, "ttl_s": 200}]


@pytest.mark.parametrize("proof", ["marker", "each key"])
@pytest.mark.parametrize("writer", WRITERS, ids=str)
def test_a_batch_leaves_what_single_writes_leave(monkeypatch, proof, writer):
    """Whatever a key has had: a lifetime or none, and the same value, another one, or none."""
    cases = [*itertools.product(range(len(WRITERS)), ["old", None], ["old", "new", None])]

    async def run(hosts, tree):
        async def outcome(namespace, write):
            def znodes():
                paths = {case: Layout(f"system:{namespace}").key_path(str(case)).encode() for case in cases}
                return {case: tree.nodes[path] for case, path in paths.items() if path in tree.nodes}

            def opened(options):
                return client(hosts, namespace=namespace, state_ttl_s=options.get("state_ttl_s"))

            for number, earlier in enumerate(WRITERS):
                async with opened(earlier) as other:
                    for case in cases:
                        if case[0] == number:
                            await other.system.write(str(case), case[1], ttl_s=earlier.get("ttl_s"))
            await asyncio.sleep(25)  # until the directories of the locks are gone
            async with opened(writer) as ours:
                before = tree.zxid
                await write(ours, {str(case): case[2] for case in cases})
            return {
                case: (*StateValue.of("", znode.data)[1:], znode.owner, bool(znode.owner) and znode.mzxid > before)
                for case, znode in znodes().items()
            }

        async def singly(ours, values):
            for key, value in values.items():
                await ours.system.write(key, value, ttl_s=writer.get("ttl_s"))

        async def in_a_batch(ours, values):
            await ours.system.write_many(values, ttl_s=writer.get("ttl_s"))
            assert [*map(has_marker, ours.transactions)] == [proof == "marker"]

        assert await outcome("batch", in_a_batch) == await outcome("single", singly)

    if proof == "marker":
        monkeypatch.setattr("synod.framework.distributed_system.direct_writes._batch_commits._MARKER_KEYS_MIN", 0)
    on_one_replica(run)


@simulated
async def test_some_keys_of_a_batch_get_lifetimes_of_their_own(hosts):
    async with client(hosts, state_ttl_s=15) as ours:
        await ours.system.write_many(filled(WITH_MARKER, 1), ttl_s={"k": 25, 0: 5, 1: None})
        assert len(ours.transactions) == 1
        for expected in ([1, None, 1, 1], [1, None, None, None], [None] * 4):
            await asyncio.sleep(10)
            assert await ours.system.read(["k", 0, 1, 2]) == expected


@pytest.mark.parametrize("count", [WITH_MARKER, WITHOUT_MARKER, 3], ids=["marker", "each key", "single writes"])
def test_the_lifetime_of_one_key_does_not_change_that_of_other_keys_with_equal_values(count):
    async def run(hosts):
        async with client(hosts) as other, client(hosts, state_ttl_s=15) as ours:
            await other.system.write(0, 1)
            await ours.system.write_many({"k": 1, 1: 1})
            await asyncio.sleep(10)
            await ours.system.write_many(filled(count, 1), ttl_s={"k": 15})
            for expected in ([1, 1, None], [None, 1, None]):
                await asyncio.sleep(10)
                assert await ours.system.read(["k", 0, 1]) == expected

    simulated(run)()


@simulated
async def test_an_expired_key_whose_znode_remains_gets_its_value_again(hosts):
    async def have_expired():
        return await ours.system.read(["k", 2498]) == [None, None]

    async with client(hosts, state_ttl_s=5) as ours:
        await ours.system.write_many(values := filled(2500, 1))  # the cell deletes a thousand in a second
        await wait_until(have_expired, every_s=0.05)
        assert (await Quotas(ours.cell).usage(LAYOUT.keys)).entries > 0
        await ours.system.write_many(values)
        assert len(await ours.system.items()) == len(values)


@with_both_proofs
@pytest.mark.parametrize(("before", "meanwhile"), [(None, 10), (10, None)], ids=["permanent", "expiring"])
def test_a_lifetime_that_changes_after_the_reads_does_not_outlast_the_batch(count, before, meanwhile):
    async def run(hosts):
        async def change_lifetime():
            await other.system.write("k", "other", ttl_s=meanwhile)
            await remove_directory(other.cell, "k")

        async with client(hosts) as ours, client(hosts) as other:
            await ours.system.write_many(filled(count, 0), ttl_s=before)
            ours.intercepts = [after(change_lifetime)]
            await ours.system.write_many(filled(count, 1), ttl_s=before)
            await asyncio.sleep(15)
            assert await ours.read("k") == (None if before else 1)

    simulated(run)()


@pytest.mark.parametrize("options", [{"ttl_s": 10}, {"state_ttl_s": 10}], ids=["own", "default"])
def test_a_direct_write_notices_the_lifetime_that_a_batch_has_given_its_key(options):
    async def run(hosts):
        async with client(hosts, state_ttl_s=options.get("state_ttl_s")) as ours, client(hosts) as other:
            await other.system.write("k", "permanent")
            other.intercepts = [
                after(lambda: ours.system.write_many(filled(WITH_MARKER, 1), ttl_s=options.get("ttl_s")))
            ]
            await other.system.write("k", "still permanent")
            await asyncio.sleep(15)
            assert await other.system.items() == [("k", "still permanent")]

    simulated(run)()


@with_both_proofs
@pytest.mark.parametrize("may_write", [True, False])
@pytest.mark.parametrize("ttl_s", [None, 600])
def test_a_batch_obeys_and_keeps_the_acl_of_a_key(count, may_write, ttl_s):
    path, acl = LAYOUT.key_path("k"), [ACL(PERM_READ | (PERM_WRITE if may_write else 0), "world", "anyone")]

    async def run(hosts):
        async with client(hosts) as ours:
            await ours.system.write_many(filled(count, 0), ttl_s=ttl_s)
            await ours.cell.set_acl(path, acl)
            with contextlib.nullcontext() if may_write else pytest.raises(synod.SynodError, match="ACL"):
                await ours.system.write_many(filled(count, 1), ttl_s=ttl_s)
            assert (await ours.read("k"), (await ours.cell.get_acl(path))[0]) == (int(may_write), acl)

    simulated(run)()


# -- faults -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_applied", [True, False])
@pytest.mark.parametrize("count", [1500, WITHOUT_MARKER])
def test_a_lost_response_is_resolved_and_no_key_is_written_twice(is_applied, count):
    async def lose(send):
        if is_applied:
            await send()
        raise synod.OutcomeUnknown("the connection was lost")

    async def run(hosts, tree):
        async with client(hosts) as ours:
            ours.intercepts = [lose]
            await ours.system.write_many(values := filled(count, 1))
            assert {tree.nodes[LAYOUT.key_path(str(key)).encode()].version for key in values} == {0}
            await asyncio.sleep(1)
            assert await markers(ours.cell) == []

    on_one_replica(run)


@pytest.mark.parametrize("is_applied", [True, False])
@pytest.mark.parametrize("ttl_s", [None, 600])
def test_after_the_session_has_expired_only_a_stored_value_confirms_a_batch(is_applied, ttl_s):
    def scenario(world):
        async def lose_the_session(send):
            if is_applied:
                await send()
            process.cut(4)
            raise synod.OutcomeUnknown("the connection was lost")

        async def main():
            async with (
                synod.connect(world.hosts, session_timeout_ms=2_000) as cell,
                synod.AsyncDistributedSystem(NODES, cell) as system,
            ):
                Client(cell, system).intercepts = [lose_the_session]
                with contextlib.nullcontext() if is_applied else pytest.raises(synod.OutcomeUnknown, match="0 of 100"):
                    await system.write_many(filled(WITH_MARKER, 1), ttl_s=ttl_s)
                assert len(await system.keys()) == (WITH_MARKER if is_applied else 0)

        process = world.process(main)

    check(scenario, seeds=[0], plan=Plan.calm(replicas=1), seconds=1)


@pytest.mark.parametrize("end", ["timeout", "cancellation", "close"])
def test_a_batch_that_is_still_being_read_when_its_call_ends_is_never_sent(end):
    async def run(hosts):
        async with client(hosts) as ours, client(hosts) as other:
            children, is_listing = ours.cell.children, asyncio.Event()

            async def list_late(*args, **options):
                is_listing.set()
                await asyncio.sleep(2)
                return await children(*args, **options)

            ours.cell.children = list_late
            writing = asyncio.create_task(ours.system.write_many(filled(1500, 1), timeout=1 if end == "timeout" else 9))
            await is_listing.wait()
            if end == "cancellation":
                writing.cancel()
            elif end == "close":
                await ours.system.close()
            with pytest.raises(asyncio.CancelledError if end == "cancellation" else synod.NotApplied):
                await writing
            await asyncio.sleep(5)
            assert (await other.system.keys(), await markers(other.cell)) == ([], [])

    simulated(run)()


@simulated
async def test_a_full_quota_is_named_and_the_keys_that_fit_are_counted(hosts):
    async with client(hosts) as ours:
        await Quotas(ours.cell).change(LAYOUT.keys, entries_max=1100, size_max=1 << 30)
        with pytest.raises(synod.OutcomeUnknown, match=r"1,100 of 3,000 keys.*is full") as raised:
            await ours.system.write_many(filled(3000, 1))
        assert isinstance(raised.value.__cause__, QuotaExceeded)
        assert len(await ours.system.keys()) == 1100
        await ours.system.write_many(filled(1500, None))
        assert await ours.system.keys() == []


# -- sharing ------------------------------------------------------------------------------------------


@pytest.mark.parametrize("ttl_s", [None, 600])
def test_batches_stay_large_beside_another_writer(ttl_s):
    async def run(hosts):
        async with client(hosts) as ours, client(hosts) as other:
            ours.intercepts = [after(lambda: other.system.write("other", 1))] * 100
            for value in (1, 2):
                await ours.system.write_many(filled(3000, value), ttl_s=ttl_s)
            assert Counter(value for _, value in await other.system.items()) == {2: 3000, 1: 1}
            assert len(ours.transactions) <= 6 + 3

    simulated(run)()


@simulated
async def test_batches_shrink_while_their_system_makes_single_writes_and_grow_again(hosts):
    async with client(hosts) as ours:
        writing, waited_for = asyncio.create_task(ours.system.write_many(filled(5000, 1))), []
        await wait_until(lambda: ours.transactions, every_s=0.0001)
        for number in range(6):
            before = len(ours.transactions)
            await ours.system.write("single", number)
            waited_for.append(sum(len(keys_in(one)) for one in ours.transactions[before:]) - 1)
        assert not writing.done()
        assert max(waited_for) <= 250
        before = len(ours.transactions)
        await writing
        assert max(len(keys_in(one)) for one in ours.transactions[before:]) == 1000


@simulated
async def test_concurrent_calls_of_one_system_do_not_fail_each_others_markers(hosts):
    async with client(hosts) as ours:
        await asyncio.gather(*(ours.system.write_many({f"{n}/{m}": 1 for m in range(1500)}) for n in range(3)))
        assert [*map(has_marker, ours.transactions)] == [True] * 6
        assert len(await ours.system.keys()) == 4500


@simulated
async def test_watches_and_caches_see_a_batch(hosts):
    async with client(hosts) as ours, client(hosts) as other:
        await ours.system.write("k", 0)
        watch, of_prefix = other.system.watch("k"), other.system.watch(prefix="k")
        assert (await anext(watch), await anext(of_prefix)) == (0, ("k", 0))
        for value, ttl_s in ((1, None), (2, 60), (3, 60), (4, None), (None, None)):
            await asyncio.gather(*(one.system.read("k", max_age=60) for one in (ours, other)))
            await ours.system.write_many(filled(WITH_MARKER, value), ttl_s=ttl_s)
            assert await ours.system.read("k", max_age=60) == value
            assert (await anext(watch), await anext(of_prefix)) == (value, ("k", value))
            assert await other.system.read("k", max_age=60) == value


async def test_each_key_of_a_batch_has_the_metrics_of_a_lock(local_hosts, unique, monkeypatch):
    async with client(local_hosts, namespace=unique) as ours:
        monkeypatch.setattr(hook, "sink", sink := MagicMock())
        await ours.system.write_many(filled(WITH_MARKER, 1))
    calls = [call.args for call in sink.measure.call_args_list]
    names = Counter(name for name, _, labels in calls if labels == {"namespace": f"/locks/{unique}"})
    assert names == {"lock.hold": WITH_MARKER, "lock.wait": WITH_MARKER}


@simulated
async def test_a_marker_works_below_a_chroot(hosts):
    async with client(hosts) as outside:
        await outside.cell.create("/team")
    async with client(f"{hosts}/team") as ours, client(f"{hosts}/team") as other:
        await assert_waits_for_the_lock(ours, other, WITH_MARKER, lambda: acquired(other.cell))
        await ours.system.write_many(dict.fromkeys(range(WITH_MARKER), 2))
        assert has_marker(ours.transactions[-1])
