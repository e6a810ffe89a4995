"""A program can end its event loop, or cancel every task, while a handler's thread runs."""

import asyncio
import contextlib
import signal
import subprocess
import sys
import threading

import psutil
import pytest

import synod
from _cells import clean_environment
from _waiting import PATIENCE_S, wait_for
from framework.distributed_system.system_twins import NODES
from synod import Request
from synod.framework.distributed_system.workers.common._channel import Channel
from synod.framework.distributed_system.workers.serving import _worker
from synod.service import NodeLost


def test_a_handler_that_outlives_the_tasks_of_its_worker_is_fenced_and_not_repeated(local_hosts, unique):
    """`asyncio.run` cancels all tasks after `sys.exit`. The worker must then not say that the handler did not start."""
    options = {"nodes": NODES, "cell": local_hosts, "namespace": unique}
    resume, runs, errors = threading.Event(), [], []

    def slow(request, system):
        runs.append(request.key)
        resume.wait(PATIENCE_S)
        try:
            system.write("other", "late")
        except synod.LockLost as error:
            errors.append(error)

    async def serve():
        async with synod.AsyncDistributedSystem(**options, handler=slow):
            earlier = asyncio.all_tasks()
            await asyncio.to_thread(wait_for, lambda: runs)
            for task in asyncio.all_tasks() - earlier:
                task.cancel()
            await asyncio.to_thread(wait_for, lambda: not caller.locks)
            resume.set()
            await asyncio.to_thread(wait_for, lambda: errors or caller.read("other"))

    with synod.DistributedSystem(**options, handler="remote") as caller:
        worker = threading.Thread(target=asyncio.run, args=[serve()])
        worker.start()
        wait_for(lambda: [node for node in caller.nodes if node.running == 0])
        try:
            with pytest.raises(NodeLost):
                caller.process_request(Request("write", "k"))
        finally:
            worker.join()
        assert (runs, len(errors), caller.items()) == (["k"], 1, [])


ENDED_LOOP = """
import asyncio, threading, synod

started, ended = threading.Event(), threading.Event()

def handler(request, system):
    started.set()
    ended.wait()
    try:
        system.read("k")
    except synod.NotApplied:
        print("refused")

async def main():
    system = synod.AsyncDistributedSystem(["node1"], join=False, handler=handler)
    await system.start()
    call = asyncio.create_task(system.process_request(synod.Request("read")))
    await asyncio.to_thread(started.wait)

asyncio.run(main())
ended.set()
"""

ENDED_MAIN_THREAD = """
import threading, synod

started, finished = threading.Event(), threading.Event()
system = synod.DistributedSystem(["node1"], join=False, handler=lambda r, _: r.value and (started.set(), finished.wait()))

def call_until_refused():
    try:
        while True:
            system.process_request(synod.Request("read"), 0)
    except synod.NotApplied:
        print("refused")
    finally:
        finished.set()

threading.Thread(target=system.process_request, args=[synod.Request("read", value=True)]).start()
started.wait()
threading.Thread(target=call_until_refused).start()
"""


@pytest.mark.parametrize("program", [ENDED_LOOP, ENDED_MAIN_THREAD], ids=["loop", "main thread"])
def test_a_program_that_forgets_to_close_ends(program):
    """Python waits for the handler's thread. That thread's calls must fail, and further requests must be declined."""
    command = [sys.executable, "-c", program]
    assert subprocess.check_output(command, env=clean_environment(), text=True, timeout=PATIENCE_S) == "refused\n"


FORKING_WORKER = """
import multiprocessing, os, signal, sys, time, synod

def handler(request, system):
    child = multiprocessing.get_context("fork").Process(target=time.sleep, args=[600])
    child.start()
    if request.value == "terminate":
        while child.is_alive():  # Python drops a signal that arrives right after the fork
            child.terminate()
            child.join(0.1)
        return child.exitcode
    print(child.pid, flush=True)
    os.kill(os.getpid(), signal.SIGKILL)

options = {"namespace": sys.argv[2], "session_timeout_ms": 60_000}
synod.DistributedSystem(["a"], sys.argv[1], handler=handler, **options).serve_forever()
"""


def test_a_child_of_a_handler_keeps_neither_the_workers_sockets_nor_its_sigterm(local_hosts, unique):
    command = [sys.executable, "-c", FORKING_WORKER, local_hosts, unique]
    with (
        subprocess.Popen(command, env=clean_environment(), stdout=subprocess.PIPE) as worker,
        synod.DistributedSystem(NODES, local_hosts, namespace=unique, handler="remote") as caller,
        contextlib.ExitStack() as cleanup,
    ):
        cleanup.callback(worker.kill)
        wait_for(lambda: caller.nodes)
        assert caller.process_request(Request("read", value="terminate"), PATIENCE_S).value == -signal.SIGTERM
        try:
            with pytest.raises(NodeLost, match="or the worker has crashed"):  # and not only at the end of its session
                caller.process_request(Request("read"), idempotent=False)
        finally:
            orphan = psutil.Process(int(worker.stdout.readline()))
            cleanup.callback(orphan.kill)
        wait_for(lambda: not orphan.net_connections("tcp"))


@pytest.mark.slow
async def test_a_stopping_worker_waits_for_a_slow_download(local_hosts, unique, monkeypatch):
    """The caller reads 8 MB per second, so its download takes longer than the limit for silence."""
    monkeypatch.setattr(_worker, "_DOWNLOAD_WAIT_S", 1.5)
    receive, loop, started = Channel.data_received, asyncio.get_running_loop(), asyncio.Event()

    def receive_slowly(channel, data):
        receive(channel, data)
        if len(data) > 10_000 and channel.is_open:
            channel.transport.pause_reading()
            loop.call_later(len(data) / 8e6, channel.transport.resume_reading)

    async def large(*_):
        started.set()
        return bytes(32 << 20)

    monkeypatch.setattr(Channel, "data_received", receive_slowly)
    options = {"nodes": NODES, "cell": local_hosts, "namespace": unique}
    async with synod.AsyncDistributedSystem(**options, handler="remote") as caller:
        async with synod.AsyncDistributedSystem(**options, handler=large):
            call = asyncio.create_task(caller.process_request(Request("write", "k")))
            await started.wait()
        assert len((await call).value) == 32 << 20
