"""The fixture `synod_cell`, used as in the tests of a user's program, with clients of synod and kazoo."""

import asyncio
import datetime as dt
import os
import queue
import subprocess
import sys
import textwrap
import threading
import time
from pathlib import Path
from typing import Any

import pytest
from kazoo.client import KazooClient

import synod
from _docs import example, page
from _waiting import PATIENCE_S, wait_until
from synod.base import BadArguments, UserError
from synod.client._internal import SystemClock, set_when_clock_moves
from synod.testing import CellFixture


def test_a_program_finds_the_cell_of_its_test(synod_cell: CellFixture) -> None:
    """`SYNOD_CELL` names it, and nothing of the developer's own login applies; afterwards all is as it was."""
    os.environ.update(SYNOD_CELL="prod.example.com:2181", SYNOD_CA="/nowhere/ca.pem")
    try:
        with CellFixture() as cell:
            synod.process_cell().create("/inner")
            with synod.BlockingCell() as client:
                assert client.exists("/inner")
            assert "SYNOD_CA" not in os.environ
            assert cell.hosts != synod_cell.hosts
        assert os.environ["SYNOD_CELL"] == "prod.example.com:2181"
        assert os.environ["SYNOD_CA"] == "/nowhere/ca.pem"
    finally:
        del os.environ["SYNOD_CA"]
        os.environ["SYNOD_CELL"] = synod_cell.hosts
    assert not synod.process_cell().exists("/inner")


def test_an_expired_session_loses_its_ephemerals_and_the_client_hears_it(synod_cell: CellFixture) -> None:
    """When `expire` returns, others can have what the session held: of kazoo, and of both clients of synod."""
    heard = threading.Event()
    kazoo = KazooClient(synod_cell.hosts)
    kazoo.add_listener(lambda state: heard.set() if state == "LOST" else None)
    kazoo.start()
    client = synod_cell.connect_blocking()
    kazoo.create("/of-kazoo", ephemeral=True)
    lock = client.lock("/lock")
    lock.acquire()
    with synod_cell.connect_blocking() as other:
        synod_cell.expire(kazoo)
        assert not other.exists("/of-kazoo")
        synod_cell.expire(client)
        assert other.lock("/lock").acquire(blocking=False)
    assert heard.wait(PATIENCE_S)
    kazoo.stop()
    kazoo.close()


async def test_a_lost_lock_ends_its_body(synod_cell: CellFixture) -> None:
    """What a user wants to see of his program: it stops when the session is over. All on the test's event loop."""

    async def work(cell: synod.Cell) -> None:
        async with cell.lock("/lock"):
            synod_cell.expire(cell)
            await asyncio.wait_for(asyncio.Event().wait(), PATIENCE_S)

    async with synod.connect() as cell:
        with pytest.raises(synod.LockLost):
            await work(cell)


async def test_a_cut_client_is_away_until_the_cut_ends(synod_cell: CellFixture) -> None:
    """Others go on; the session lives, as it is back in time."""
    async with synod.connect() as one, synod.connect() as other:
        session_id = one.session_id
        synod_cell.cut(one, seconds=3_600)
        await wait_until(lambda: one.state == "suspended", "the cut")
        assert await other.exists("/") is not None
        with pytest.raises(synod.SynodError):
            await one.wait_connected(timeout=0.2)
        synod_cell.cut(one, seconds=0)
        await one.wait_connected(timeout=PATIENCE_S)
        assert one.session_id == session_id
        synod_cell.cut(seconds=3_600)
        await wait_until(lambda: (one.state, other.state) == ("suspended", "suspended"), "the cut of all")
        synod_cell.cut()
        await other.wait_connected(timeout=PATIENCE_S)


def test_a_kazoo_client_that_is_cut_off_can_be_expired_and_let_in_again(synod_cell: CellFixture) -> None:
    """kazoo has no `client_id` while it is not connected."""
    heard: queue.Queue[str] = queue.Queue()
    kazoo = KazooClient(synod_cell.hosts)
    kazoo.start()
    kazoo.add_listener(heard.put)
    try:
        kazoo.create("/of-kazoo", ephemeral=True)
        synod_cell.cut(kazoo, seconds=3_600)
        assert heard.get(timeout=PATIENCE_S) == "SUSPENDED"
        synod_cell.expire(kazoo)
        assert not synod_cell.connect_blocking().exists("/of-kazoo")
        synod_cell.cut(kazoo, seconds=0)
        assert heard.get(timeout=PATIENCE_S) == "LOST"
    finally:
        kazoo.stop()
        kazoo.close()


def test_the_sessions_of_killed_processes_can_be_ended_at_once(synod_cell: CellFixture) -> None:
    """A test of a fail-over need not wait for the session timeout. Clients that are connected stay."""
    client, dead = synod_cell.connect_blocking(), synod_cell.connect_blocking()
    for owner in (client, dead):
        owner.create(f"/{owner.session_id}", ephemeral=True)
    synod_cell.cut(dead, seconds=3_600)
    synod_cell.expire()
    assert client.exists(f"/{client.session_id}")
    assert not client.exists(f"/{dead.session_id}")


async def test_schedules_see_the_time_that_a_test_sets(synod_cell: CellFixture) -> None:
    """A schedule that sleeps is woken, and the cell's clock shows the same time as the client's."""
    clock = SystemClock()
    tomorrow = clock.wall_ms() + 24 * 3_600_000
    woken = asyncio.Event()
    set_when_clock_moves(woken)
    synod_cell.clock.advance(hours=24)
    async with asyncio.timeout(PATIENCE_S):
        await woken.wait()
    with synod_cell.connect_blocking() as client:
        client.create("/a")
        assert client.get("/a")[1].mtime >= tomorrow
    assert synod_cell.clock.now().timestamp() * 1_000 >= tomorrow
    synod_cell.clock.reset()
    assert abs(clock.wall_ms() - time.time() * 1_000) < 60_000


async def test_a_job_begins_when_the_clock_reaches_its_time(synod_cell: CellFixture) -> None:
    """At once, though its process has meant to sleep; and a later time is another run."""
    runs: asyncio.Queue[Any] = asyncio.Queue()

    @synod.cron("0 3 * * *", name="report")
    async def report(run: synod.JobRun) -> None:
        runs.put_nowait(run.due)

    async with synod.Jobs("shop", report), asyncio.timeout(PATIENCE_S):
        synod_cell.clock.move_to(dt.time(3))
        first = await runs.get()
        synod_cell.clock.move_to(dt.time(4, tzinfo=dt.timezone(dt.timedelta(hours=1))))
        assert await runs.get() == first + dt.timedelta(days=1)


def test_mistakes_are_told(synod_cell: CellFixture) -> None:
    """The message names the argument, or what to do first."""
    with pytest.raises(BadArguments, match="client must be a synod or kazoo client, got 5"):
        synod_cell.expire(5)
    with pytest.raises(UserError, match="Connect it first"):
        synod_cell.cut(KazooClient(synod_cell.hosts))
    with pytest.raises(BadArguments, match="a datetime with a time zone"):
        synod_cell.clock.move_to(dt.datetime(2030, 1, 1))  # noqa: DTZ001 -- the mistake
    with pytest.raises(BadArguments, match="`seconds` must be a number"):
        synod_cell.cut(seconds="2")


LEAKS = {
    "conftest.py": """
        import os
        os.environ["SYNOD_CELL"] = "local"

        def pytest_unconfigure():
            print("afterwards:", os.environ["SYNOD_CELL"])
    """,
    "test_1_local.py": """
        import pytest, synod

        @pytest.mark.parametrize("again", [0, 1])
        def test_finds_an_empty_cell(again):
            synod.process_cell().create("/a")

        @pytest.fixture(scope="module")
        def seeded():
            synod.process_cell().create("/a")

        @pytest.mark.parametrize("again", [0, 1])
        def test_keeps_what_a_wider_fixture_wrote(seeded, again):
            assert synod.process_cell().exists("/a")
    """,
    "test_2_module.py": """
        import os, time, pytest, synod

        def test_finds_nothing_of_the_last_module():
            assert not synod.process_cell().exists("/a")

        @pytest.mark.parametrize("again", [0, 1])
        def test_shares_data_and_no_faults(synod_cell_module, again):
            assert bool(synod.process_cell().exists("/b")) == again
            assert synod_cell_module.clock.now().timestamp() < time.time() + 3_600
            synod.process_cell().ensure_path("/b")
            synod_cell_module.clock.advance(days=1)
            synod_cell_module.cut(seconds=3_600)

        def test_a_cell_for_one_test_comes_first(synod_cell):
            assert not synod.process_cell().exists("/b")

        def test_the_session_starts_within_the_module(synod_cell_session):
            synod.process_cell().create("/c")
    """,
    "test_3_session.py": """
        import synod

        def test_outlives_the_module(synod_cell_session):
            assert synod.process_cell().exists("/c")
    """,
}


def test_tests_do_not_leak_into_each_other(tmp_path: Path) -> None:
    """The cell of `SYNOD_CELL=local` is emptied, and a cell with a wider scope keeps data but no faults."""
    for name, text in LEAKS.items():
        (tmp_path / name).write_text(textwrap.dedent(text))
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-W", "error", "-p", "no:cacheprovider", "-p", "synod.testing"],
        env={**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False,
    )  # fmt: skip
    assert "10 passed" in done.stdout, done.stdout + done.stderr
    assert "afterwards: local" in done.stdout


GUIDE_EXAMPLES = ("testing-schedule", "testing-expire")
"""The examples of docs/guide/testing.md. Each starts with a comment that has its file name."""

RECONNECT = """
import synod

def test_the_lock_survives_a_reconnect(synod_cell):
    cell = synod.process_cell()
    with cell.lock("/locks/report") as lock:
        synod_cell.cut(cell)
        assert cell.exists("/locks/report")  # waits until the client has reconnected
        lock.check()  # raises LockLost if the lock was lost
"""

SHARED_SERVICE = """
import pytest
import synod
from fastapi import FastAPI
from fastapi.testclient import TestClient

api = FastAPI()
api.post("/items/{sku}")(lambda sku: None)
app = synod.Service("stock", api, key="/items/{sku}")

@pytest.fixture(scope="module")
def client(synod_cell_module):
    with TestClient(app) as client:
        yield client

def test_with_a_service_that_started_once(client):
    assert client.post("/items/6").status_code == 200
"""

PROBE = """
import sys

loaded = {name for name in sys.modules if name.startswith("synod")}

def test_that_uses_no_cell():
    assert loaded == {
        "synod", "synod.testing", "synod.integrations", "synod.integrations.testing", "synod.integrations.testing._no_rewrite"
    }

def test_that_uses_one(synod_cell):
    import synod
    synod.process_cell().create("/a")
    assert type(sys.modules["synod.client"].__loader__).__name__ == "SourceFileLoader"
"""

INSTALLED = """
import pytest
pytest.register_assert_rewrite("synod")  # as pytest does with every installed package that has a plugin
"""


@pytest.mark.thorough
@pytest.mark.parametrize(
    "options",
    [
        pytest.param(
            ["-p", "no:asyncio", "-p", "no:anyio", "-p", "no:xdist", "-p", "no:randomly", "-p", "no:hypothesispytest"],
            id="alone",
        ),
        pytest.param(  # the tests above run beside other plugins as well
            ["-n", "1", "--strict-markers", "-o", "asyncio_default_fixture_loop_scope=function"],
            id="with-others",
            marks=pytest.mark.thorough,
        ),
    ],
)
def test_the_plugin_leaves_other_tests_alone(options: list[str], tmp_path: Path) -> None:
    """It loads nothing until the fixture is used, warns of nothing, and needs no other plugin.

    pytest does not compile synod's modules in its own way, which would take seconds in each run. The examples of
    docs/guide/testing.md pass as well. Each file has one test, and the probe has two.
    """
    examples = [example(page("guide/testing"), name).removeprefix("# ").split("\n", 1) for name in GUIDE_EXAMPLES]
    examples += [("test_partition.py", RECONNECT), ("test_stock_module.py", SHARED_SERVICE)]
    for name, text in (*examples, ("test_probe.py", PROBE)):
        (tmp_path / name).write_text(text)
    (tmp_path / "conftest.py").write_text(INSTALLED)
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-W", "error", "-p", "no:cacheprovider", *options, str(tmp_path)],
        cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr
    assert f"{len(examples) + 2} passed" in done.stdout
    assert "warning" not in done.stdout
