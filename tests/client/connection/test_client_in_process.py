"""`SYNOD_CELL=local`: every API of a process shares one cell, whose sessions outlast a pause in a debugger."""

import asyncio
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from dataclasses import make_dataclass

import pytest

import synod
from synod.client import forget_in_process_cell
from synod.client._internal import connect_or_local
from synod.client.connection import _in_process
from synod.service import AsyncDistributedSystem


@pytest.fixture(autouse=True)
def local_is_named(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("SYNOD_CELL", "local")
    monkeypatch.setattr(_in_process, "_shared", None)  # another test may have left a client open
    yield
    forget_in_process_cell()


async def test_all_clients_of_a_process_share_one_cell() -> None:
    """A lock that one API holds excludes the others."""
    async with synod.connect() as cell, cell.lock("/report"):
        with (
            synod.BlockingCell("local") as blocking,
            pytest.raises(synod.LockNotAcquired),
            blocking.lock("/report", timeout=0),
        ):
            pass
        assert synod.process_cell().children("/report") == await cell.children("/report")
        async with AsyncDistributedSystem([len]) as one, AsyncDistributedSystem([len], "local") as other:
            assert await one.get_lock("k")
            assert await other.get_lock("k", timeout=0) is None
        async with synod.Jobs("shop", synod.once(name="warm-up", revision="1")(lambda: None)):
            assert await cell.exists("/jobs/shop/warm-up")
        settings = synod.Settings(make_dataclass("Shop", [("discount", int, 0)]), "/settings/shop")
        async with synod.Service("shop", key="/items/{sku}"), settings:
            assert {"shards", "settings"} <= set(await cell.children("/"))


def test_a_later_plain_client_finds_the_data_until_the_cell_is_forgotten() -> None:
    """A script may open a client for each step."""
    with synod.BlockingCell() as first:
        first.create("/a")
    with synod.BlockingCell() as second:
        assert second.exists("/a")
    forget_in_process_cell()
    with synod.BlockingCell() as third:
        assert not third.exists("/a")


async def test_an_application_that_starts_again_finds_an_empty_cell() -> None:
    """The cell and its threads end with the last object that has a lifespan."""
    before = set(threading.enumerate())
    for _ in range(2):
        async with connect_or_local() as cell:
            assert await cell.create("/a") == "/a"
    assert set(threading.enumerate()) <= before


def test_threads_that_start_together_get_one_cell() -> None:
    """Each may start a cell, and all but one of these are stopped again."""
    together, hosts = threading.Barrier(3), []

    def connect() -> None:
        together.wait()
        with synod.BlockingCell() as client:
            hosts.append(client.cell.hosts)

    threads = [threading.Thread(target=connect) for _ in range(3)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert hosts == [hosts[0]] * 3


async def test_a_blocked_event_loop_keeps_its_lock() -> None:
    """A debugger stops the thread at a breakpoint, while the cell's thread keeps running."""
    async with synod.connect(session_timeout_ms=100) as cell, cell.lock("/report") as lock:
        time.sleep(1.2)  # noqa: ASYNC251 -- the breakpoint; longer than the shortest timeout of `synod.local()`
        await cell.sync()
        lock.check()
        assert len(await cell.children("/report")) == 1


def test_a_stopped_process_keeps_its_lock() -> None:
    """Other debuggers stop all threads."""
    code = """if True:
        import os, signal, synod
        with synod.BlockingCell(session_timeout_ms=100) as cell, cell.lock("/report") as lock:
            os.kill(os.getpid(), signal.SIGSTOP)
            cell.create("/after")
            lock.check()
            print(len(cell.children("/report")))
    """
    with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True) as process:
        try:
            assert os.WIFSTOPPED(os.waitpid(process.pid, os.WUNTRACED)[1])
            time.sleep(1.2)  # the breakpoint
        finally:
            process.send_signal(signal.SIGCONT)
        assert process.communicate(timeout=120)[0] == "1\n"


@pytest.mark.abandons_sockets
def test_a_client_whose_event_loop_has_ended_loses_its_lock() -> None:
    """Nothing could ever release the lock. The lease ends before another client gets the lock."""

    async def forget_to_close() -> synod.Cell:
        cell = await synod.connect(session_timeout_ms=100)
        await cell.lock("/report").acquire()
        return cell

    forgotten = asyncio.run(forget_to_close())
    with synod.process_cell().lock("/report", timeout=60):
        assert forgotten.lease_deadline <= forgotten.now()
    forget_in_process_cell()


async def test_a_resumed_session_is_not_expired() -> None:
    """The client that left the session counts as abandoned, and the session does not."""
    first = await synod.connect(session_timeout_ms=100)
    await first.create("/mine", ephemeral=True)
    async with synod.connect(session=await first.detach()) as second:
        assert _in_process._shared is not None
        for now in (time.monotonic(), time.monotonic() + 60):
            _in_process._shared.expire_abandoned(now)
        assert await second.exists("/mine")
