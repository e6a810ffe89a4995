"""A `with system.lock(...)` block fences every write inside it, to whichever key."""

import asyncio
import contextlib

import pytest

import synod
from _waiting import wait_until
from framework.distributed_system.system_clients import NODES, client, simulated
from framework.distributed_system.system_twins import opened

WRITES = {
    "write": lambda system: system.write("balance", 2),
    "delete": lambda system: system.delete("balance"),
    "lifetime": lambda system: system.write("balance", 2, ttl_s=60),
    "update": lambda system: system.update("balance", lambda _: 2),
    "list": lambda system: system.update(["balance", "other"], lambda *_: (2, 2)),
}


def node_function(request):
    if request.type == "write":
        synod.state()["value"] = request.value
    return synod.state()["value"]


@pytest.mark.parametrize("kind", [*WRITES, "function"])
def test_the_cell_refuses_a_write_whose_block_loses_its_lock_in_transit(kind):
    async def run(hosts):
        async def lose_the_lock(send):
            await ours.cell.delete(lock.fence())
            return await send()

        async with client(hosts, [node_function] if kind == "function" else NODES, state=True) as ours:
            await ours.system.write("balance", 1)
            with contextlib.suppress(synod.LockLost):
                async with ours.system.lock("ledger") as lock, ours.system.lock("inner"):
                    ours.intercepts = [lose_the_lock]
                    with pytest.raises(synod.LockLost):
                        await WRITES.get(kind, WRITES["write"])(ours.system)
            assert await ours.read("balance") == 1

    simulated(run)()


async def test_a_block_that_was_told_of_its_loss_can_record_that(twin, cell, local_hosts, unique):
    """An outcome that the program may have ignored does not count, and a retry is refused."""
    async with opened(twin, local_hosts, namespace=unique) as system:
        with contextlib.suppress(synod.LockLost):
            async with system.lock("ledger", strict=False) as lock:
                await cell.delete(lock.fence())
                for _ in range(2):
                    assert (await system.process_request(synod.Request("write", "balance", 1))).lock_lost
                for _ in range(2):
                    with pytest.raises(synod.LockLost, match="'ledger'"):
                        await system.write("balance", 1)
                await system.process_request(synod.Request("read", "status"))
                await system.write("status", "failed")
                await system.write("ledger", 1)
        await system.write("after", 1)
        assert await system.keys() == ["after", "status"]


@pytest.mark.parametrize("reenters", [False, True], ids=["plain", "reentrant"])
def test_a_block_that_was_told_of_its_loss_cannot_write_its_own_key(reenters):
    """The block's fence is lifted here, so only the lost lock itself refuses the write."""

    async def run(hosts):
        async with client(hosts) as ours:
            with contextlib.suppress(synod.LockLost):
                async with ours.system.lock("ledger", strict=False) as lock:
                    await ours.cell.delete(lock.fence())
                    await wait_until(lambda: not lock.is_held)
                    with pytest.raises(synod.LockLost):
                        await ours.system.write("balance", 1)
                    await ours.system.write("status", "failed")
                    if reenters:
                        assert await ours.system.get_lock("ledger", reentrant=True)
                    with pytest.raises(synod.LockLost):
                        await ours.system.write("ledger", 1)
            assert await ours.system.keys() == ["status"]

    simulated(run)()


@simulated
async def test_each_task_of_a_block_is_fenced(hosts):
    async def save(key):
        await ours.system.write(key, 1)

    async with client(hosts) as ours:
        with contextlib.suppress(synod.LockLost):
            async with ours.system.lock("ledger", strict=False) as lock:
                await ours.cell.delete(lock.fence())
                await wait_until(lambda: not lock.is_held)
                await asyncio.gather(
                    *map(save, "ab"), *(ours.system.write(key, 1) for key in "cd"), return_exceptions=True
                )
                await asyncio.create_task(ours.system.write("status", 1))
        assert await ours.system.keys() == ["status"]


@simulated
async def test_a_task_may_outlive_its_block(hosts):
    async def late(send):
        await asyncio.sleep(1)
        return await send()

    async with client(hosts) as ours:
        for name, write in WRITES.items():
            await ours.system.write("balance", 1)
            async with ours.system.lock("ledger"):
                ours.intercepts = [late]
                writing = asyncio.create_task(write(ours.system))
                await wait_until(lambda: not ours.intercepts)
            await writing
            assert await ours.read("balance") == (None if name == "delete" else 2)


@simulated
async def test_a_fenced_write_takes_one_transaction(hosts):
    async with client(hosts) as ours, ours.system.lock("ledger"):
        ours.sent.clear()
        await ours.system.write("balance", 1)
        assert [kind for kind in ours.sent if kind in ("Multi", "Create", "Delete")] == ["Multi"]


@simulated
async def test_a_task_that_outlives_a_lost_block_stays_fenced_until_it_locks_again(hosts):
    async def with_a_new_lock():
        async with ours.system.lock("ledger"):
            await ours.system.write("fresh", 1)

    async def later(write):
        await has_ended.wait()
        await write()

    has_ended = asyncio.Event()
    async with client(hosts) as ours:
        with contextlib.suppress(synod.LockLost):
            async with ours.system.lock("ledger") as lock:
                stale = asyncio.create_task(later(lambda: ours.system.write("stale", 1)))
                fresh = asyncio.create_task(later(with_a_new_lock))
                await ours.cell.delete(lock.fence())
                await wait_until(lambda: not lock.is_held)
        has_ended.set()
        await asyncio.gather(stale, fresh, ours.system.write("after", 1), return_exceptions=True)
        assert await ours.system.keys() == ["after", "fresh"]


@simulated
async def test_the_updates_of_one_block_share_a_commit(hosts):
    async with client(hosts) as ours, ours.system.lock("job"):
        ours.sent.clear()
        await asyncio.gather(*(ours.system.update("n", lambda n: n + 1, default=0, ttl_s=60) for _ in range(50)))
        assert (await ours.read("n"), ours.sent.count("Multi")) == (50, 1)
