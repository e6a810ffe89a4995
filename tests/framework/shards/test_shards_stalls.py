"""A blocked or paused process is named as the cause of a lost lease, and a breakpoint is no timeout during development."""

import asyncio
import bdb
import contextlib
import gc
import sys
import threading
import weakref
from collections.abc import AsyncIterator

import pytest
from ownership_world import held

import synod
from client.recipes.recipes_world import in_calm_world
from synod.client import Cell
from synod.formats.services import Instance
from synod.framework.directory import KeyRules
from synod.framework.shards import Ownership, RunCancelled, Stalls, _stalls


@contextlib.asynccontextmanager
async def instance(hosts: str, session_timeout_ms: int) -> AsyncIterator[tuple[Ownership, Stalls]]:
    async with Cell(hosts, session_timeout_ms=session_timeout_ms) as cell:
        stalls = Stalls.of(cell)
        ownership = Ownership(cell, "shop", KeyRules(["/items/{item}"]), "a", count=1)
        await ownership.agree()
        await ownership.start(Instance("a"))
        await ownership.ready()
        yield ownership, stalls
        await ownership.close()


@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        ("pause", r"blocked or paused for [56]\.\d s.*asyncio\.to_thread.*session_timeout_ms"),
        ("cut", "lost contact with the cell"),
    ],
)
def test_a_cancelled_run_says_whether_its_process_or_the_cell_was_away(fault, reason):
    """An old stall is not blamed for a later loss."""

    async def main(hosts, world) -> None:
        async with instance(hosts, 4_000) as (ownership, stalls):
            (process,) = world.processes.values()
            getattr(process, fault)(6.0)
            with pytest.raises(RunCancelled, match=reason):
                async with held(ownership, "/items/1"):
                    await asyncio.sleep(20.0)
            await asyncio.sleep(10.0)
            assert stalls.explain() == ""

    in_calm_world(main)


def test_a_cleanup_is_cancelled_again_when_the_key_is_lost():
    """After a timeout the cleanup may write, but only while the run still holds its key."""
    events = []

    async def request(ownership: Ownership, process) -> None:
        async with held(ownership, "/items/1", run_s=1.0) as run:
            try:
                await asyncio.sleep(20.0)
            finally:
                run.check_may_write()
                events.append("cleans up")
                process.cut(10.0)
                await asyncio.sleep(8.0)
                events.append("writes")

    async def main(hosts, world) -> None:
        async with instance(hosts, 4_000) as (ownership, _):
            with pytest.raises(RunCancelled):
                await request(ownership, *world.processes.values())
            assert not asyncio.current_task().cancelling()

    in_calm_world(main)
    assert events == ["cleans up"]


@pytest.mark.parametrize("is_development", [False, True])
def test_a_pause_counts_toward_the_time_limit_only_in_production(monkeypatch, is_development):
    """A handler that continues after a breakpoint gets its time again."""
    if is_development:
        monkeypatch.setattr(_stalls, "DEVELOPMENT_SESSION_MS_MIN", 30_000)
    finished = []

    async def main(hosts, world) -> None:
        async with instance(hosts, 30_000) as (ownership, _):
            with contextlib.suppress(RunCancelled):
                async with held(ownership, "/items/1", run_s=2.0):
                    next(iter(world.processes.values())).pause(5.0)
                    await asyncio.sleep(6.0)
                    finished.append(True)

    in_calm_world(main)
    assert bool(finished) == is_development


def test_a_thread_that_is_stopped_in_a_debugger_is_recognized():
    """A breakpoint in a `def` handler does not stop the event loop."""
    stopped, resumed = threading.Event(), threading.Event()

    class Debugger(bdb.Bdb):
        def user_line(self, _frame) -> None:
            stopped.set()
            resumed.wait(60)
            self.set_continue()

    def handler() -> str:
        Debugger().set_trace()
        return "done"

    thread = threading.Thread(target=handler)
    thread.start()
    try:
        assert stopped.wait(60)
        assert _stalls._is_in_debugger(sys._current_frames()[thread.ident])
        assert not _stalls._is_in_debugger(sys._getframe())
    finally:
        resumed.set()
        thread.join()


async def test_a_closed_client_is_freed():
    """Its listeners refer to the watcher, and through a service's instance to the whole application."""
    async with Cell("local") as cell:
        cell.add_listener(lambda _, stalls=Stalls.of(cell): stalls.explain())  # noqa: B008
    reference = weakref.ref(cell)
    del cell
    async with asyncio.timeout(30):
        while reference() is not None:
            await asyncio.sleep(_stalls.TICK_S)
            gc.collect()


async def test_a_cancelled_runs_shielded_task_gets_no_result_after_the_key_is_lost():
    """The handler has ended by then. Its task would write what the thread has computed from outdated data."""
    entered, may_end = asyncio.Event(), threading.Event()

    async def update() -> bool:
        work = asyncio.get_running_loop().run_in_executor(None, may_end.wait)
        entered.set()
        return await work

    async def handler() -> None:
        async with held(ownership, "/items/1") as run:
            with run.as_current():
                tasks.append(asyncio.create_task(update()))
            await entered.wait()
            ownership.queues[0].cancel_all("a newer request has replaced it")

    tasks = []
    async with synod.connect("local") as cell:
        ownership = Ownership(cell, "shielded", KeyRules(["/items/{item}"]), "a", count=1)
        await ownership.agree()
        await ownership.start(Instance("a"), expects_others=False)
        try:
            await ownership.ready()
            await handler()
            ownership.queues[0].lose_all("its lease has ended")
        finally:
            may_end.set()
            await ownership.close()
    with pytest.raises(synod.LockLost, match="result was discarded"):
        await tasks[0]
