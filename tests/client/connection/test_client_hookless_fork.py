"""A child gets its own clients, and leaves its parent's alone, although its fork ran none of synod's hooks, as in uWSGI.

The programs keep Python's own hooks. Without those, a child can hang if another thread was running at the fork.
"""

import subprocess
import sys
import textwrap

import pytest

from _cells import clean_environment
from _waiting import PATIENCE_S
from synod.testing import CellFixture

PRELUDE = """
import asyncio, os, signal, sys, threading, warnings
warnings.simplefilter("ignore")

def register_unless_synod(register=os.register_at_fork, **hooks):
    if not sys._getframe(1).f_globals["__name__"].startswith("synod"):
        register(**hooks)

os.register_at_fork = register_unless_synod
import synod
from synod.client._internal import close_process_cell

def in_child(work):
    pid = os.fork()
    if pid == 0:
        signal.alarm(30)
        work()
        sys.exit(0)  # with everything that runs at an exit
    assert os.waitpid(pid, 0)[1] == 0, work

def expect(is_true):
    assert is_true

def refuses(call):
    try:
        call()
    except synod.UserError as error:
        assert "before a fork" in str(error), error
    else:
        raise AssertionError("no refusal")
"""

PROGRAMS = {
    "process_cell": """
        cell = synod.process_cell()
        sessions = set()

        def ask_together():
            threads = [threading.Thread(target=lambda: sessions.add(synod.process_cell().session_id)) for _ in range(8)]
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()
            assert sessions == {synod.process_cell().session_id} != {cell.session_id}

        in_child(ask_together)
        in_child(close_process_cell)
        assert synod.process_cell() is cell and cell.exists("/")
    """,
    "locks": """
        cell = synod.BlockingCell()
        with cell.lock("/job") as lock:
            in_child(lambda: expect(not lock.is_valid))
            in_child(lambda: expect(not lock.held))
            in_child(lambda: refuses(lock.check))
            in_child(lambda: refuses(lock.release))
            in_child(lambda: expect(not synod.process_cell().lock("/job").acquire(blocking=False)))
            assert lock.is_valid and len(lock.contenders()) == 1
    """,
    "own_client_first": """
        synod.process_cell()

        def work():
            with synod.BlockingCell() as own, own.lock("/job") as lock:
                synod.process_cell()
                assert lock.is_valid and own.exists("/")

        in_child(work)
    """,
    "inherited_loop": """
        loop = asyncio.new_event_loop()

        async def connect():
            return await synod.connect()

        cell = loop.run_until_complete(connect())
        in_child(lambda: refuses(lambda: loop.run_until_complete(cell.create("/of-child"))))
        in_child(lambda: loop.run_until_complete(cell.close()))
        with synod.BlockingCell() as other:
            assert not other.exists("/of-child")
    """,
    "cached_read": """
        system = synod.DistributedSystem(["a"])
        system.write("flag", "old")
        assert [system.read("flag", max_age=300) for _ in range(5)] == ["old"] * 5

        def work():
            write = "import synod; synod.DistributedSystem(['a']).write('flag', 'new')"
            assert os.spawnl(os.P_WAIT, sys.executable, sys.executable, "-c", write) == 0
            assert system.read("flag", max_age=300) == "new"

        in_child(work)
    """,
    "table": """
        from pydantic import BaseModel

        class Plan(BaseModel):
            name: str

        plans = synod.Service("shop").table("/plans/{name}", Plan)
        assert plans.blocking.get("free") is None
        in_child(lambda: expect(plans.blocking.get("free") is None))
        in_child(lambda: None)
        assert plans.blocking.get("free") is None
    """,
    "in_process_cell": """
        cell = synod.BlockingCell("local")
        cell.create("/of-parent")
        in_child(lambda: expect(not synod.BlockingCell("local").exists("/of-parent")))
        assert cell.exists("/of-parent")
    """,
    "log": """
        from synod.runtime.log_writer import write_in_thread, write_log

        write_in_thread(sys.stdout)
        reading, writing = os.pipe()
        os.dup2(writing, 1)
        in_child(lambda: write_log(sys.stdout, "of the child\\n"))
        os.write(1, b"end")
        assert os.read(reading, 100) == b"of the child\\nend"
    """,
    "uwsgi_forks_after_a_pause": """
        import logging, time, types

        logging.disable()
        uwsgi = sys.modules["uwsgi"] = types.SimpleNamespace(has_threads=1, opt={}, numproc=2)
        uwsgi.worker_id = uwsgi.mule_id = uwsgi.masterpid = lambda: 0
        cell, pauses = synod.process_cell(), []
        time.sleep = pauses.append

        uwsgi.worker_id = lambda: 1  # without a master, the process that has loaded the application becomes a worker
        cell.exists("/")
        assert not pauses

        uwsgi.worker_id = lambda: 0
        for _ in range(200):
            cell.exists("/")
        assert 0 < sum(pauses) <= 2
    """,
    "threads_wait_for_the_resets": """
        from synod.runtime.forks import after_fork_in_child, notice_fork

        events = []

        def use():
            notice_fork()
            events.append("used")

        other = threading.Thread(target=use)

        def reset():
            other.start()
            other.join(0.1)  # it must not get past `notice_fork`, however long this takes
            events.append("reset")

        def work():
            notice_fork()
            other.join()
            assert events == ["reset", "used"]

        after_fork_in_child(reset)
        in_child(work)
    """,
}


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no fork")
@pytest.mark.parametrize("name", PROGRAMS)
def test_a_child_notices_a_fork_without_hooks(name: str, synod_cell: CellFixture) -> None:
    program = PRELUDE + textwrap.dedent(PROGRAMS[name])
    environment = clean_environment(SYNOD_CELL=synod_cell.hosts)
    done = subprocess.run(
        [sys.executable, "-c", program],
        env=environment,
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, "")
