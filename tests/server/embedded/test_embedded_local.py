"""`synod.local()`, used like the result of `synod.connect`, and as a server for other clients."""

import asyncio
import itertools
import os
import subprocess
import sys
import threading

import pytest

import synod
from _waiting import PATIENCE_S, wait_until
from client.client_systems import interrupted, raised_at
from synod.base import SynodError
from synod.client import BlockingCell, Cell
from synod.recipes import Cache, Queue
from synod.service import DistributedSystem


def public(client: type) -> set[str]:
    return {name for name in dir(client) if not name.startswith("_")}


async def test_a_local_cell_has_the_methods_of_an_asyncio_client():
    """The same lines work with `synod.connect("host:port")`."""
    async with synod.local() as cell:
        assert await cell.create("/config", b"v1") == "/config"
        async with cell.lock("/locks/a") as lock:
            assert lock.fencing_token > 0
        assert (await cell.get("/config"))[0] == b"v1"
        assert {name for name in public(Cell) if not hasattr(cell, name)} == set()
        async with cell.connect() as other:
            assert await other.exists("/config")
    later = await synod.local()
    await later.create("/a")
    await later.__aexit__(None, None, None)


def test_without_asyncio_a_local_cell_has_the_methods_of_a_blocking_client():
    """With or without `with`; its own attributes stay available."""
    with synod.local() as cell:
        assert cell.create("/config", b"v1") == "/config"
        with cell.lock("/locks/a"), cell.connect_blocking() as other:
            assert other.get("/config")[0] == b"v1"
        assert {name for name in public(BlockingCell) if not hasattr(cell, name)} == set()
        assert isinstance(cell.hosts, str)
        with pytest.raises(AttributeError, match="has no frobnicate"):
            cell.frobnicate()


def test_a_new_local_cell_gives_out_higher_tokens_than_earlier_ones(tmp_path):
    """In memory or in a directory: else a store that was used with another one would refuse every holder."""
    tokens = []
    for directory in (None, str(tmp_path / "a"), None, str(tmp_path / "b"), str(tmp_path / "b")):
        with synod.local(directory) as cell, cell.lock("/locks/a") as lock:
            tokens.append(lock.fencing_token)
    assert tokens == sorted(set(tokens))


def test_a_signal_handler_may_use_a_local_cell():
    """Also while the interrupted code connects the shared client."""
    with synod.local() as cell:
        assert interrupted(lambda: cell.exists("/"), lambda: cell.exists("/")) > 10


def test_a_close_that_is_interrupted_goes_on(tmp_path):
    """After Ctrl-C at any place, another `close` waits for the end, and the directory can be used again."""
    for place in itertools.count(1, 5):
        cell = synod.local(str(tmp_path))
        was_interrupted = raised_at(place, cell.close)
        cell.close()
        if not was_interrupted:
            break
    assert place > 5


INTERRUPTED_START = """
import asyncio, os, signal, sys
import synod
from synod.server import Server

start = Server.start

async def interrupted(server):
    await start(server)
    os.kill(os.getpid(), signal.SIGINT)
    await asyncio.Event().wait()

Server.start = interrupted
try:
    synod.local(sys.argv[1])
except KeyboardInterrupt:
    Server.start = start
    with synod.local(sys.argv[1]) as cell:
        print(cell.create("/a"))
"""


def test_a_start_that_is_interrupted_leaves_the_directory_free(tmp_path):
    """After Ctrl-C no replica is left that uses the data."""
    done = subprocess.run(
        [sys.executable, "-c", INTERRUPTED_START, tmp_path], capture_output=True, text=True, timeout=60, check=False
    )
    assert (done.stdout, done.stderr) == ("/a\n", "")


async def test_blocking_calls_on_an_event_loop_are_refused():
    """The error says what to write instead."""
    with synod.local() as cell, pytest.raises(AttributeError, match=r"`async with synod.local\(\) as cell`"):
        cell.create("/config")


def test_a_forked_child_does_not_stop_the_cell():
    """The child ends at once, whatever it does with its copy."""
    with synod.local() as cell:
        cell.create("/config")
        child = os.fork()
        if not child:
            cell.close()
            os._exit(7)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
        assert cell.exists("/config")


@pytest.mark.parametrize("ending", ["", "raise SystemExit(3)", "raise KeyboardInterrupt", "1 / 0"])
def test_a_program_that_does_not_close_its_cell_ends_quietly(ending):
    """It does not hang, and prints nothing about threads."""
    code = f"import synod\ncell = synod.local()\ncell.create('/a')\n{ending}"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=False)
    assert done.stderr.count("Traceback") == (ending not in ("", "raise SystemExit(3)"))
    assert "thread" not in done.stderr
    assert "never" not in done.stderr


def test_a_local_cell_refuses_operators_commands():
    """The message says that it has no HTTP."""
    with synod.local() as cell:
        done = subprocess.run(
            [sys.executable, "-m", "synod", "member", "list", "--cell", cell.hosts],
            capture_output=True,
            text=True,
            check=False,
        )
    assert done.returncode == 2
    assert "have no HTTP port, which admin commands need" in done.stderr


def test_a_local_cell_leaves_the_garbage_collector_alone():
    """The user's program has garbage of its own, which a replica's settings for the whole process would keep in memory."""
    code = "import gc, synod\nfrozen = gc.get_freeze_count()\nwith synod.local(): print(gc.isenabled(), gc.get_freeze_count() - frozen)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=False)
    assert done.stdout.split() == ["True", "0"], done


async def test_waiting_calls_fail_when_the_local_cell_is_closed() -> None:
    """They get the same error as when the connection to another cell is lost for good."""
    async with synod.local() as cell:
        view = Cache(cell, "/d")
        await view.start()
        waiting = [
            asyncio.create_task(view.wait_until(lambda found: "never" in found)),
            asyncio.create_task(Queue(cell, "/q").take()),
        ]
        await asyncio.sleep(0)
    async with asyncio.timeout(30):
        ends = await asyncio.gather(*waiting, return_exceptions=True)
    assert all(isinstance(end, SynodError) for end in ends), ends


@pytest.mark.parametrize("kind", ["cell", "client", "system"])
def test_a_forgotten_generator_that_the_cells_thread_closes_does_not_stop_it(kind):
    """Garbage collection may run in any thread. That of a cell cannot wait for the end of what needs this cell."""

    def session():
        with {"cell": lambda: own, "client": own.connect_blocking, "system": make_system}[kind]() as used:
            yield used

    def make_system():
        return DistributedSystem([print], cell=own.hosts)

    def close():
        generator.close()
        # To end, a client needs an answer of this thread: if it has ended, this thread has waited in vain.
        goes_on.append(thread.is_alive())
        has_returned.set()

    goes_on, has_returned = [], threading.Event()
    own = synod.local()
    try:
        generator = session()
        used = next(generator)
        runner = used._loop._runner if kind == "system" else used._runner
        thread = runner.thread
        own._runner.soon(close)
        assert has_returned.wait(PATIENCE_S)
        assert goes_on == [True]
        if kind == "cell":
            thread.join(PATIENCE_S)
            assert not thread.is_alive()
        else:
            assert own.exists("/") is not None
    finally:
        own.close()


async def test_a_cell_in_memory_does_not_keep_a_long_log():
    """With the limit for disks, the process would need 600 MiB."""
    local = synod.local()
    async with local as cell:
        await cell.create("/value")
        for _ in range(80):
            await cell.set("/value", bytes(1 << 18))
        fs = local._server._fs
        await wait_until(lambda: any("snap" in name for name in fs.list_dir("/local")), "a snapshot")
