"""Promises that every public call of a client keeps: on virtual time, on another event loop, and in a forked child."""

import asyncio
import itertools
import os
import traceback

import pytest
from client_calls import CALLS, LAST_CALLS, MAKERS, cancelled_at, coroutines, prepare

import synod
from _waiting import wait_until
from synod.base import SessionExpired, SynodError, UserError
from synod.client import Cell
from synod.sim import Plan, run

TIMEOUT_MS = 4_000


def simulate(main, *, seconds: float = 5) -> None:
    """Run `main(hosts, process)` in a simulated world; `process.cut(seconds)` disconnects it for up to that time."""

    def scenario(world) -> None:
        process = []
        process.append(world.process(main, world.hosts, process))

    outcome = run(scenario, seed=1, plan=Plan.calm(replicas=1), seconds=seconds, patience=600)
    assert outcome.violation is None, outcome.violation


async def until_gone(cell: Cell, path: str, *, but: int = 0) -> None:
    """Wait until the znode does not exist, or has at most `but` children."""
    while True:
        stat = await cell.exists(path)
        if stat is None or stat.children_count <= but > 0:
            return
        await asyncio.sleep(0.05)


def test_every_call_is_known():
    """A new coroutine of `Cell` must be added to the list, so that the tests here cover it."""
    assert coroutines - {"start", "submit"} <= CALLS.keys() | LAST_CALLS.keys()


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("late", [False, True])
@pytest.mark.parametrize("name", CALLS)
def test_a_call_that_is_cancelled_anywhere_leaves_nothing_behind(name, late):
    """A caller that is cancelled holds no lock, leaves no watch or ephemeral, and can go on with the same client."""

    async def main(hosts, _):
        async with synod.connect(hosts) as other, synod.connect(hosts) as cell:
            for at in itertools.count():
                path = f"/{at}"
                await prepare(other, path)
                reached = await cancelled_at(CALLS[name](cell, path), at, late=late)
                assert cell.state == "connected"
                assert await cell.exists(path) is not None
                if name in ("lock", "elect"):
                    recipe = other.lock(f"{path}/lock") if name == "lock" else other.elect(f"{path}/election")
                    assert await recipe.acquire(timeout=60)
                    await recipe.release()
                await wait_until(lambda: not cell._background, every_s=0.01)
                if reached:
                    assert not len(cell._session.watches)
                    assert not cell._leases
                else:
                    return

    simulate(main)


@pytest.mark.parametrize("late", [False, True])
@pytest.mark.parametrize("name", MAKERS)
def test_an_ephemeral_of_a_cancelled_caller_is_deleted(name, late):
    """Otherwise other clients would think until the end of the session that its creator still uses it."""

    async def main(hosts, _):
        async with synod.connect(hosts) as other, synod.connect(hosts) as cell:
            for at in itertools.count():
                path = f"/{at}"
                await other.create(path)
                reached = await cancelled_at(MAKERS[name](cell, path), at, late=late)
                await cell.exists(path)  # its answer comes after those to all earlier requests
                await asyncio.sleep(0)
                await wait_until(lambda: not cell._background, every_s=0.01)
                await other.sync(path)
                assert bool(await other.children(path)) != reached
                assert await cell.exists(path) is not None
                if not reached:
                    assert at
                    return

    simulate(main)


@pytest.mark.parametrize("late", [False, True])
@pytest.mark.parametrize("name", LAST_CALLS)
def test_a_cancelled_close_or_detach_leaves_no_client_running(name, late):
    """A cancelled `close` still ends the session; after a cancelled `detach` the client can be closed or used."""

    async def main(hosts, _):
        async with synod.connect(hosts) as other:
            holder = other.lock("/busy")
            await holder.acquire()
            for at in itertools.count():
                cell = await synod.connect(hosts, session_timeout_ms=TIMEOUT_MS)
                await cell.create(f"/e{at}", ephemeral=True)
                waiting = asyncio.create_task(cell.lock("/busy").acquire())
                await asyncio.sleep(0.1)
                reached = await cancelled_at(LAST_CALLS[name](cell, ""), at, late=late)
                if name == "detach":
                    if cell.state == "connected":
                        assert await cell.exists(f"/e{at}") is not None
                    await cell.close()
                async with asyncio.timeout(TIMEOUT_MS / 1_000 + 4):  # the session ends by its timeout at the latest
                    await until_gone(other, f"/e{at}")
                    await until_gone(other, "/busy", but=1)
                await asyncio.wait({waiting})
                assert waiting.exception() is not None
                assert cell.state == "closed"
                if not reached:
                    return

    simulate(main)


@pytest.mark.parametrize("name", CALLS)
def test_a_call_ends_when_its_client_is_closed(name):
    """Closing the client ends every call that waits. A later call is refused at once."""

    async def main(hosts, process):
        cell = await synod.connect(hosts, session_timeout_ms=TIMEOUT_MS, timeout=1_000)
        await prepare(cell, "/a")
        process[0].cut(100)
        calls = [asyncio.create_task(CALLS[name](cell, "/a"))]
        await asyncio.sleep(TIMEOUT_MS / 1_000)  # the client gives up its replica
        calls.append(asyncio.create_task(CALLS[name](cell, "/a")))
        await asyncio.sleep(0.1)
        await cell.close()
        calls.append(asyncio.create_task(CALLS[name](cell, "/a")))
        _, waiting = await asyncio.wait(calls, timeout=1)
        assert not waiting
        ends = StopAsyncIteration if name == "watch" else SynodError
        for call in calls[name == "wait_connected" :]:
            assert (name == "run_in_background" and call.cancelled()) or isinstance(call.exception(), ends)

    simulate(main, seconds=8)


@pytest.mark.parametrize("late", [False, True])
def test_a_cancelled_start_leaves_no_client_running(late):
    """The caller has no client to close, so the session must end by itself."""

    async def main(hosts, _):
        for at in itertools.count():
            cell = synod.connect(hosts, auth=[("digest", "me:secret")])
            reached = await cancelled_at(cell.start(), at, late=late)
            if not reached:
                await cell.close()
                return
            await asyncio.sleep(2)
            assert cell.state == "closed"

    simulate(main)


async def test_a_client_that_was_not_started_refuses(local_hosts):
    """A call would wait for an answer that never comes."""
    cell = synod.connect(local_hosts)
    for call in CALLS.values():
        with pytest.raises(UserError, match="was not started"):
            await call(cell, "/calls")
    await cell.close()


async def refusals(cell: Cell) -> dict[str, str]:
    """Return the error message of each call, none of which may do anything."""
    said = {}
    for name, call in (CALLS | LAST_CALLS | {"start": lambda cell, _path: cell.start()}).items():
        try:
            async with asyncio.timeout(60):
                await call(cell, "/calls")
            said[name] = "nothing"
        except UserError as refused:
            said[name] = str(refused)
    return said


async def test_another_event_loop_is_refused_before_anything_is_sent(local_hosts, client, root):
    """Futures cannot be awaited on another loop: the caller would get an error although the write was applied."""
    cell = await client(local_hosts)
    await cell.create("/calls")
    stat = await cell.exists("/calls")  # not the last zxid, which the cell's own writes also advance
    said = await asyncio.to_thread(asyncio.run, refusals(cell))
    assert {
        name for name, sentence in said.items() if "belongs to the event loop that started it" not in sentence
    } == set()
    with pytest.raises(UserError, match="belongs to the event loop"):
        await asyncio.to_thread(cell.lease, "the test")
    assert await cell.exists("/calls") == stat
    await cell.delete("/calls")


def in_child(work) -> int:
    """Run a function in a forked child, which ends as programs do; return its exit code."""
    pid = os.fork()
    if pid == 0:
        code = 1
        try:
            code = work()
        except BaseException:  # noqa: BLE001 -- the parent sees only the exit code
            traceback.print_exc()
        finally:
            os._exit(code)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


async def test_a_child_process_is_refused_and_does_not_disturb_its_parent(local_hosts, client):
    """A client that was started before the fork belongs to the parent; one that was not can be started in the child."""
    cell, fresh = await client(local_hosts), synod.connect(local_hosts)
    lock = cell.lock("/forked")
    await lock.acquire()

    async def child() -> int:
        said = await refusals(cell)
        assert said.pop("close") == "nothing"
        assert {name for name, sentence in said.items() if "belongs to the parent process" not in sentence} == set()
        assert (cell.state, lock.held, lock.is_valid) == ("closed", False, False)
        async with fresh:
            assert len(await fresh.children("/forked")) == 1
            assert not await fresh.lock("/forked").acquire(blocking=False)
        return 7

    assert await asyncio.to_thread(in_child, lambda: asyncio.run(child())) == 7
    assert lock.is_valid
    assert await cell.exists("/forked") is not None
    await lock.release()


def test_a_blocking_client_belongs_to_its_process(local_hosts):
    """In the child it refuses calls, and closes nothing that the parent still uses."""
    with synod.BlockingCell(local_hosts) as cell, cell.lock("/forked-too") as lock:
        queue = synod.BlockingQueue(cell, "/forked-queue")
        queue.put(b"")
        item = queue.take(timeout=60)
        barrier = synod.BlockingDoubleBarrier(cell, "/forked-barrier", 1)
        barrier.enter()

        def child() -> int:
            with pytest.raises(UserError, match="belongs to the parent process"):
                cell.exists("/")
            with pytest.raises(synod.LockLost, match="before a fork"):
                lock._lock.check()
            for block in (lock, item, barrier):
                block.__exit__(None, None, None)
            cell.close()
            return 7

        assert in_child(child) == 7
        assert lock.is_valid
        assert cell.exists("/") is not None
        item.consume()
        barrier.leave()


async def test_names_drawn_after_a_fork_differ(local_hosts):
    """Two processes with the same name would each take the other's place in the queue of a lock for its own."""
    cell = synod.connect(local_hosts)
    reader, writer = os.pipe()
    assert in_child(lambda: os.write(writer, cell.draw_name().encode()) and 7) == 7
    assert os.read(reader, 100).decode() != cell.draw_name()
    os.close(reader)
    os.close(writer)


async def test_a_session_that_is_over_is_not_resumed_as_another_one(local_hosts, client):
    """A client that resumes a session relies on its ephemerals, so it must not get a new session instead."""
    cell = await client(local_hosts)
    info = cell.session
    await cell.close()
    with pytest.raises(SessionExpired, match="Connect without `session`"):
        await synod.connect(local_hosts, session=info)
