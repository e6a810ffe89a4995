"""A holder that has lost its lock writes nothing more through the same client, and other callers are not affected."""

import asyncio
import contextlib
import contextvars
import threading

import pytest

import synod
from _waiting import wait_for, wait_until
from synod.client._internal import BlockFence
from synod.client.fences._fenced_writes import with_checks
from synod.wire import SetData


async def commit(cell, root):
    async with cell.transaction() as transaction:
        transaction.set(f"{root}/data", b"stale")


WRITES = {
    "set": lambda cell, root: cell.set(f"{root}/data", b"stale"),
    "create": lambda cell, root: cell.create(f"{root}/a/b", makepath=True),
    "ephemeral": lambda cell, root: cell.create(f"{root}/new", ephemeral=True),
    "ensure_path": lambda cell, root: cell.ensure_path(f"{root}/new"),
    "delete": lambda cell, root: cell.delete(f"{root}/data"),
    "recursive": lambda cell, root: cell.delete(root, recursive=True),
    "multi": lambda cell, root: cell.multi([SetData(f"{root}/data", b"stale", -1)]),
    "transaction": commit,
    "counter": lambda cell, root: synod.Counter(cell, f"{root}/data").add(),
    "queue": lambda cell, root: synod.Queue(cell, root).put_all([b"stale"]),
    "barrier": lambda cell, root: synod.Barrier(cell, f"{root}/data").remove(),
}


async def contents(cell, root):
    return await cell.children(root), (await cell.get(f"{root}/data"))[0]


@pytest.mark.parametrize("write", WRITES)
async def test_a_canceled_block_writes_nothing_in_finally(client, hosts, root, write):
    cell, operator = await client(hosts), await client(hosts)
    await cell.create(f"{root}/tree/data", b"1", makepath=True)
    with pytest.raises(synod.SynodError, match="refused"):  # noqa: PT012 -- the `finally` clause raises
        async with cell.lock(f"{root}/lock") as lock:
            try:
                await operator.delete(lock.holder_path)
                await asyncio.Event().wait()
            finally:
                await WRITES[write](cell, f"{root}/tree")
    assert await contents(cell, f"{root}/tree") == (["data"], b"1")
    await WRITES[write](cell, f"{root}/tree")


@pytest.mark.parametrize("write", WRITES)
async def test_the_cell_refuses_a_write_whose_lock_was_just_broken(client, local_hosts, root, write, monkeypatch):
    """The holder has not noticed the loss, as after a short pause."""
    monkeypatch.setattr("synod.client.locks._hold.WATCH_AFTER_S", 3600)
    cell, operator = await client(local_hosts), await client(local_hosts)
    await cell.create(f"{root}/tree/data", b"1", makepath=True)
    async with cell.lock(f"{root}/lock") as lock:
        await operator.delete(lock.holder_path)
        with pytest.raises(synod.SynodError, match="refused"):
            await WRITES[write](cell, f"{root}/tree")
    assert await contents(cell, f"{root}/tree") == (["data"], b"1")


async def test_a_fenced_write_has_the_results_and_errors_of_any_write(client, hosts, root):
    await (await client(hosts)).ensure_path(root)
    cell = await client(hosts + root)
    async with cell.lock("/outer"), cell.elect("/inner"):
        path, stat = await cell.create_stat("/a/b-", b"1", sequential=True, makepath=True)
        assert (path, stat) == ("/a/b-0000000000", await cell.exists(path))
        assert (await cell.set(path, bytes(1_047_552), version=0)).version == 1
        assert (await cell.multi([SetData(path, b"", 1)]))[0].version == 2
        assert await cell.create("/a/c", container=True) == "/a/c"
        with pytest.raises(synod.BadVersion, match=path):
            await cell.set(path, b"", version=0)
        with pytest.raises(synod.BadVersion, match="operation 2 of 2"):
            await cell.multi([SetData(path, b"", -1), SetData(path, b"", 0)])
        with pytest.raises(synod.NodeExists):
            await cell.create(path)
        await cell.multi([SetData(path, b"", -1)] * 8_192)
        await cell.delete("/a", recursive=True)
        assert await cell.exists("/a") is None


def test_a_block_does_not_write_on_a_new_session():
    def create(path):
        with contextlib.suppress(synod.LockLost):
            cell.create(path)

    with synod.local() as local, synod.BlockingCell(local.hosts) as cell:
        cell.create("/notes")
        with pytest.raises(synod.LockLost), cell.lock("/lock"):  # noqa: PT012 -- the block raises at its end
            session_id = cell.session_id
            local.expire(session_id)
            wait_for(lambda: cell.session_id not in (0, session_id), "a new session")
            create("/notes/stale")
            create("/notes/after-the-first-error")
            with pytest.raises(synod.LockLost):
                cell.set("/notes", b"stale")
            with pytest.raises(synod.LockLost):
                synod.BlockingCounter(cell, "/notes/counter").add()
            (other := threading.Thread(target=create, args=("/notes/other-thread",))).start()
            other.join()
        create("/notes/after-the-block")
        assert cell.children("/notes") == ["after-the-block", "other-thread"]


@pytest.mark.parametrize("end", ["release", "check"])
async def test_acquire_fences_until_the_holder_has_released_or_asked(client, hosts, root, end):
    cell, operator = await client(hosts), await client(hosts)
    lock = cell.lock(f"{root}/lock")
    assert await asyncio.wait_for(lock.acquire(), 60)
    lost = lock.lost
    await operator.delete(lock.holder_path)
    await lost.wait()
    for _ in range(2):
        with pytest.raises(synod.LockLost):
            await cell.create(f"{root}/note")
    if end == "release":
        await lock.release()
    else:
        with pytest.raises(synod.LockLost):
            lock.check()
    await cell.create(f"{root}/note")


def test_a_blocking_acquire_fences_too(local_hosts, root):
    with synod.BlockingCell(local_hosts) as cell, synod.BlockingCell(local_hosts) as operator:
        lock = cell.lock(root)
        assert lock.acquire()
        operator.delete(f"{root}/{operator.children(root)[0]}")
        with pytest.raises(synod.LockLost):
            cell.create(f"{root}-note")
        lock.release()
        cell.create(f"{root}-note")


async def test_a_lost_block_still_releases_what_it_holds(client, hosts, root):
    cell, operator = await client(hosts), await client(hosts)
    with contextlib.suppress(synod.LockLost):
        async with cell.lock(f"{root}/outer") as outer, cell.lock(f"{root}/inner"):
            await operator.delete(outer.holder_path)
            await asyncio.Event().wait()
    assert await operator.lock(f"{root}/inner").acquire(timeout=30)


async def test_a_callback_is_not_fenced_by_the_context_that_the_event_loop_is_in(client, hosts, root):
    """A connection keeps the context of the caller that has caused it, which may be a lost block."""

    async def note():
        await cell.create(f"{root}/note")
        is_saved.set()

    cell, operator, is_saved = await client(hosts), await client(hosts), asyncio.Event()
    with contextlib.suppress(synod.LockLost):
        async with cell.lock(f"{root}/lock") as lock:
            context = contextvars.copy_context()
            await operator.delete(lock.holder_path)
            await asyncio.Event().wait()
    context.run(cell.tell, note)
    await wait_until(is_saved.is_set)


async def test_a_write_outlives_a_valid_lock_that_another_client_releases(client, local_hosts, root, monkeypatch):
    """A job's claim is in another client than its writes, so its release can overtake them."""

    async def after_release(send):
        await lock.release()
        return await send()

    def submit(request, *args, **options):
        monkeypatch.undo()
        checked, take = with_checks(cell, request, args[1])
        return asyncio.ensure_future(after_release(lambda: cell.submit(checked, args[0], take, **options)))

    cell, holder = await client(local_hosts), await client(local_hosts)
    await cell.create(root)
    await (lock := holder.lock(f"{root}-lock")).acquire()
    fence = BlockFence(cell, lock.path, lock.latest_acquisition)
    monkeypatch.setattr(cell, "submit", submit)
    assert (await cell.set(root, b"saved")).version == 1
    fence.end()
