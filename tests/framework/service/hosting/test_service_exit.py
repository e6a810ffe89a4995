"""Programs that end without closing their system: they end by themselves, print no traceback and release their lock."""

import subprocess
import sys

import pytest

from synod.service import DistributedSystem

PRELUDE = """
import os, signal, sys, threading, time
from synod.service import DistributedSystem, Request

HOSTS, NAME = sys.argv[1:]
system = DistributedSystem([lambda request: time.sleep(600)], HOSTS, namespace=NAME)
system.get_lock("held")

def interrupt():
    os.kill(os.getpid(), signal.SIGINT)

"""

WAYS = {
    "the last line": "",
    "sys.exit": "sys.exit(0)",
    "another cell in the process": "lock = DistributedSystem([len], 'local').get_lock('k')",
    "a thread that waits": "threading.Thread(target=system.get_lock, args=('held', 600), daemon=True).start()",
    "Ctrl-C in a handler": """
threading.Timer(0.2, interrupt).start()
try:
    system.process_request(Request("write", "k"))
except KeyboardInterrupt:
    sys.exit(0)
""",
    "Ctrl-C while it waits": """
threading.Thread(target=system.get_lock, args=("other",)).start()
threading.Timer(0.2, interrupt).start()
try:
    while not system.get_lock("other", timeout=600) or not system.release_lock("other"):
        pass
    time.sleep(600)
except KeyboardInterrupt:
    sys.exit(0)
""",
}


@pytest.mark.parametrize("way", WAYS.values(), ids=WAYS)
def test_a_program_ends_without_errors_however_it_ends(way, local_hosts, unique):
    """It prints no traceback, no thread keeps the process alive, and the lock does not wait for the end of the session."""
    done = subprocess.run(
        [sys.executable, "-c", PRELUDE + way, local_hosts, unique],
        capture_output=True, text=True, timeout=120, check=False,
    )  # fmt: skip
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")
    with DistributedSystem([len], local_hosts, namespace=unique) as system:
        assert system.get_lock("held", timeout=1.0)


THREADS = """
import atexit, sys, threading
threads = []
atexit.register(lambda: [thread.join() for thread in threads])  # registered first, so it runs last
import synod
from synod.service import DistributedSystem, Request

HOSTS, NAME = sys.argv[1:]
cell, system = synod.BlockingCell(HOSTS), DistributedSystem([str], HOSTS, namespace=NAME)

def lock():
    with cell.lock(f"/{NAME}"):
        pass

def change():
    cell.ensure_path("/")

def ask():
    system.get_lock("a", 10) and system.release_lock("a")

def write():
    system.process_request(Request("write", "b"))

def work(step, has_begun):
    while True:
        step()
        has_begun.set()

for step in (lock, change, ask, write):
    has_begun = threading.Event()
    threads.append(threading.Thread(target=work, args=(step, has_begun), daemon=True))
    threads[-1].start()
    has_begun.wait()
"""


def test_daemon_threads_that_use_a_client_print_no_traceback(local_hosts, unique):
    """Such as the threads of a scheduler, which still run when everything is closed."""
    done = subprocess.run(
        [sys.executable, "-c", THREADS, local_hosts, unique], capture_output=True, text=True, timeout=60, check=False
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")


WORKER = """
import multiprocessing, sys, threading
import synod

def work(hosts):
    ends = threading.Event()
    threading.Thread(target=ends.wait).start()
    before = threading.active_count()
    for _ in range(3):
        with synod.BlockingCell(hosts):
            pass
    print(threading.active_count() - before, flush=True)
    ends.set()

if __name__ == "__main__":
    child = multiprocessing.get_context("fork").Process(target=work, args=(sys.argv[1],))
    child.start()
    child.join()
"""


def test_a_closed_client_leaves_no_thread_in_a_child_of_multiprocessing(local_hosts, tmp_path):
    """A worker of a pool may open thousands of clients, one after the other, while another of its threads runs on."""
    program = tmp_path / "program.py"
    program.write_text(WORKER)
    done = subprocess.run(
        [sys.executable, str(program), local_hosts], capture_output=True, text=True, timeout=60, check=False
    )
    assert (done.stdout, done.stderr) == ("0\n", "")


CHILD = """
import multiprocessing, sys, threading
import synod
from synod.service import DistributedSystem

def work(ends):
    ends.wait()
    lock.check()
    print(bool(system.get_lock("other")), flush=True)

def hold(hosts, name):
    global cell, lock, system
    cell, system = synod.BlockingCell(hosts, session_timeout_ms=60_000), DistributedSystem([len], hosts, namespace=name)
    lock = cell.lock(f"/{name}")
    assert lock.acquire() and system.get_lock("held")
    ends = threading.Event()
    threading._register_atexit(ends.set)  # before its threads are joined, and before the finalizers
    threading.Thread(target=work, args=(ends,)).start()

if __name__ == "__main__":
    hosts, name, method = sys.argv[1:]
    with synod.BlockingCell(hosts) as own, DistributedSystem([len], hosts) as system:  # their handlers are not the child's
        child = multiprocessing.get_context(method).Process(target=hold, args=(hosts, name))
        child.start()
        child.join()
        with own.lock(f"/{name}", timeout=1), DistributedSystem([len], hosts, namespace=name) as system:
            print(child.exitcode, bool(system.get_lock("held", timeout=1)))
"""


@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_a_child_of_multiprocessing_releases_its_locks(method, local_hosts, unique, tmp_path):
    """It does so when its last thread ends, though such a child runs no `atexit` handlers."""
    program = tmp_path / "program.py"
    program.write_text(CHILD)
    done = subprocess.run(
        [sys.executable, str(program), local_hosts, unique, method],
        capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip
    assert (done.stdout, done.stderr) == ("True\n0 True\n", "")
