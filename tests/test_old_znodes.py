"""Everything that reads or predicts the version of a znode keeps working where that version wraps."""

import asyncio
import contextlib
from dataclasses import dataclass

import pytest

import synod
from _old_znodes import HIGHEST, LAST, on_one_replica, set_version
from framework.distributed_system.system_clients import client
from synod.core.tree import _writes
from synod.core.tree._znode import int32
from synod.formats.services import Instance
from synod.framework.directory import KeyRules
from synod.framework.shards import Ownership, ProbeResult
from synod.recipes import DoubleBarrier
from synod.settings import Editor

NEGATIVE = -100


def age_busy_znodes(tree, version):
    busy = [path for path, znode in tree.nodes.items() if znode.version >= 4 and b"/place-" not in path]
    assert busy
    for path in busy:
        set_version(tree, path, version)


@pytest.mark.parametrize("wrap", [HIGHEST, LAST])
def test_every_update_and_write_of_a_system_succeeds_once(wrap):
    async def main(hosts, tree):
        async with client(hosts) as ours:
            for is_old in (False, True):
                if is_old:
                    age_busy_znodes(tree, wrap - 6)
                for _ in range(20):
                    await ours.system.update("count", lambda count: (count or 0) + 1)
                if is_old:
                    age_busy_znodes(tree, wrap - 6)
                for _ in range(20):
                    await asyncio.gather(*(ours.system.write("status", number) for number in range(8)))
            assert [await ours.read("count"), await ours.read("status")] == [40, 7]

    on_one_replica(main)


@pytest.mark.parametrize("version", [HIGHEST, NEGATIVE])
def test_a_key_is_written_again_without_a_read(version):
    async def main(hosts, tree):
        async with client(hosts) as ours:
            for value in range(5):
                await ours.write("key", value)
        age_busy_znodes(tree, version)
        async with client(hosts) as ours:
            await ours.write("key", "with a read")
            ours.sent.clear()
            await ours.write("key", "without a read")
            assert ours.sent == ["Multi"]

    on_one_replica(main)


@dataclass
class Account:
    name: str
    balance: int = 0


@contextlib.asynccontextmanager
async def bank(hosts):
    """Yield a transaction function of a new process."""
    service = synod.Service("bank", cell=hosts)
    accounts = service.table("/accounts/{name}", Account)

    async def deposit(amount, after_read=None):
        @service.transaction
        async def transaction() -> int:
            account = await accounts.get("ann") or await accounts.add(Account("ann"))
            account.balance += amount
            if after_read is not None:
                await after_read()
            return account.balance

        return await transaction()

    async with service.connect():
        yield deposit


@pytest.fixture(params=["cell", pytest.param("like-zookeeper", marks=pytest.mark.requires("pure"))])
def counting(request, monkeypatch):
    """Apache ZooKeeper 3.8 does not skip -1. A real one would need 2^32 writes to show that."""
    if request.param == "like-zookeeper":
        monkeypatch.setattr(_writes, "next_version", lambda version: int32(version + 1))


@pytest.mark.usefixtures("counting")
@pytest.mark.parametrize("version", [HIGHEST, LAST - 1, LAST])
def test_a_transaction_that_began_from_a_pending_write_overwrites_no_other_write(version):
    async def main(hosts, tree):
        has_read, may_commit = asyncio.Event(), asyncio.Event()

        async def note_read():
            has_read.set()

        async with bank(hosts) as here, bank(hosts) as there:
            for _ in range(5):
                await here(1)
            age_busy_znodes(tree, version)
            quick = asyncio.create_task(here(10, note_read))
            await has_read.wait()
            slow = asyncio.create_task(here(100, may_commit.wait))
            await quick
            await there(1000)
            may_commit.set()
            await slow
            assert await there(0) == 1115

    on_one_replica(main)


@pytest.mark.parametrize("version", [HIGHEST, LAST])
def test_a_watch_of_a_value_reports_no_gap(version):
    async def main(hosts, tree):
        async with synod.connect(hosts) as cell:
            await cell.create("/value")
            set_version(tree, "/value", version)
            async with contextlib.aclosing(cell.watch("/value")) as changes:
                await anext(changes)
                await cell.set("/value", b"new")
                assert not (await anext(changes)).gap

    on_one_replica(main)


@pytest.mark.parametrize("creates", [2**30, 2**31])
def test_a_watch_of_children_reports_no_gap(creates):
    """`cversion` counts creations and deletions. It starts here at its highest value, or at -1."""

    async def main(hosts, tree):
        async with synod.connect(hosts) as cell:
            for name in "abc":
                await cell.create(f"/parent/{name}", makepath=True)
            tree.touch(parent := tree.nodes[b"/parent"])
            parent.creates = creates + 1
            async with contextlib.aclosing(cell.watch("/parent", children=True)) as changes:
                assert (await anext(changes)).stat.cversion in (HIGHEST, -1)
                await cell.delete("/parent/a")
                assert not (await anext(changes)).gap

    on_one_replica(main)


def test_a_round_of_a_barrier_begins_over_what_an_earlier_round_has_left():
    async def main(hosts, tree):
        async with synod.connect(hosts) as cell:
            await cell.create("/barrier/ready", b"crashed", makepath=True)
            set_version(tree, "/barrier/ready", NEGATIVE)
            async with asyncio.timeout(10):
                await DoubleBarrier(cell, "/barrier", 1).enter()

    on_one_replica(main)


def test_a_new_planner_replaces_the_table_of_shards():
    async def respond(_instance):
        return ProbeResult.ANSWERED

    async def own_all_shards(hosts, name):
        async with synod.connect(hosts) as cell:
            ownership = Ownership(cell, "shop", KeyRules(["/items/{item}"]), name, fenced=False, count=4)
            await ownership.agree()
            await ownership.start(Instance(name, f"{name}:1"), respond)
            async with asyncio.timeout(30):
                async for change in cell.watch("/shards/shop/table"):
                    if name.encode() in (change.data or b""):
                        break
            await ownership.close()

    async def main(hosts, tree):
        await own_all_shards(hosts, "first")
        set_version(tree, "/shards/shop/table", NEGATIVE)
        await own_all_shards(hosts, "second")

    on_one_replica(main)


def test_settings_do_not_replace_a_value_that_was_written_since_they_were_read():
    async def main(hosts, tree):
        async with synod.connect(hosts) as cell:
            await Editor(cell, "/shop").change({"discount": 10}, force=True)
            set_version(tree, "/shop", NEGATIVE)
            overtaken = Editor(cell, "/shop", check=lambda _: cell.set("/shop", b"of another program"))
            with pytest.raises(synod.SynodError, match="does not contain settings"):
                await overtaken.change({"discount": 20}, force=True)

    on_one_replica(main)
