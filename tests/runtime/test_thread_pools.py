"""One patch of the standard library's pools serves all its users, whichever of them comes first.

The patch lasts as long as its process, so each test runs a program.
"""

import itertools
import subprocess
import sys

from _waiting import PATIENCE_S

USERS = {
    "lock": "pass_to_pool_jobs(lock, lock.get)",
    "transaction": "pass_to_executor_jobs(lambda: [(transaction, transaction.get())])",
    "observer": "observe_executors(lambda executor, future: observed.append((future, other.get())))",
}

START = """
import concurrent.futures as futures, multiprocessing.pool, queue
from contextvars import ContextVar
from synod.runtime.thread_pools import observe_executors, pass_to_executor_jobs, pass_to_pool_jobs

lock, transaction, other = (ContextVar(name, default="") for name in ("lock", "transaction", "other"))
observed, original = [], futures.ThreadPoolExecutor.submit

def seen(*_):
    return lock.get(), transaction.get(), other.get()

def set_all(value):
    for variable in (lock, transaction, other):
        variable.set(value)
"""


def run(users, program):
    text = "\n".join([START, *(USERS[user] for user in users), program])
    subprocess.run([sys.executable, "-c", text], check=True, timeout=PATIENCE_S)


def test_a_pool_of_multiprocessing_is_covered_if_it_is_imported_under_a_lock():
    program = """
from contextvars import ContextVar
lazy from multiprocessing.pool import ThreadPool
from synod.runtime.thread_pools import pass_to_pool_jobs

lock = ContextVar("lock", default="")
pass_to_pool_jobs(lock, lock.get)
with ThreadPool(1) as pool, lock.set("held"):
    assert pool.apply(lock.get) == "held"
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=PATIENCE_S)


def test_a_job_gets_only_the_registered_variables_in_every_order():
    program = """
assert futures.ThreadPoolExecutor.submit.__wrapped__ is original
with futures.ThreadPoolExecutor(1) as pool:
    pool.submit(seen).result()  # the thread starts without values
    set_all("x")
    job = pool.submit(seen)
    assert job.result() == ("x", "x", "")
    assert observed[1:] == [(job, "x")]
    assert pool.submit(dict, job=1, executor=2, callback=3).result() == {"job": 1, "executor": 2, "callback": 3}
    assert original(pool, seen).result() == ("", "", ""), "the values end with their job"
"""
    for users in itertools.permutations(USERS):
        run(users, program)


def test_only_locks_reach_callbacks_and_the_pools_of_multiprocessing():
    program = """
future, results = futures.Future(), queue.Queue()
with multiprocessing.pool.ThreadPool(1) as pool:
    set_all("x")
    future.add_done_callback(lambda _: results.put(seen()))
    pool.apply_async(func=lambda: results.put(seen()), callback=lambda _: results.put(seen())).wait()
    results.put(*pool.map(seen, [1]))
set_all("")
future.set_result(None)
assert list(results.queue) == [("x", "", "")] * 4
"""
    run(USERS, program)


def test_a_job_in_another_process_or_interpreter_is_observed_and_stays_picklable():
    program = """
set_all("x")
for kind in (futures.ProcessPoolExecutor, futures.InterpreterPoolExecutor):
    with kind(1) as pool:
        job = pool.submit(abs, -1)
        assert job.result() == 1
    assert observed.pop() == (job, "x")
"""
    run(USERS, program)


def test_a_new_user_restores_a_patch_that_a_mock_has_removed():
    program = f"""
from unittest import mock
with mock.patch.object(futures.ThreadPoolExecutor, "submit"):
    {USERS["lock"]}
{USERS["transaction"]}
with futures.ThreadPoolExecutor(1) as pool:
    pool.submit(seen).result()  # the thread starts without values
    set_all("x")
    assert pool.submit(seen).result() == ("x", "x", "")
"""
    run([], program)
