"""A child of `multiprocessing` that only imports the program serves nothing, and its parent does not wait forever."""

import contextlib
import os
import signal
import subprocess
import sys
import textwrap

import pytest

import synod
from _waiting import PATIENCE_S, wait_for
from framework.service.service_world import local_hosts  # noqa: F401 -- a fixture
from synod import Request

pytestmark = pytest.mark.slow

NODES = ["a", "b", "c"]
GUARD = '`if __name__ == "__main__":`'

START = """
import asyncio, multiprocessing, os, threading
from concurrent.futures import ProcessPoolExecutor
import synod
from synod.framework.distributed_system.workers.serving._worker import Worker
from synod.runtime import child_imports

def record(event):
    with open("events", "a") as events:
        print(event, file=events)

async def recorded_open(*args, open=Worker.open, **options):
    record("worker")
    await open(*args, **options)

Worker.open = recorded_open  # a registration may be too short to observe from outside
context = multiprocessing.get_context(os.environ["METHOD"])
OPTIONS = {"nodes": ["a", "b", "c"], "namespace": os.environ["NAMESPACE"]}

def multiply(n):
    return n * n

def square(request, system):
    if request.path == "Pool":
        with context.Pool(1) as pool:
            return pool.apply(multiply, [3])
    with ProcessPoolExecutor(1, context) as pool:
        return pool.submit(multiply, 3).result()

def try_pool():
    try:
        record(square(synod.Request("read"), None))
    except Exception:
        record("failed")
"""

UNGUARDED = {
    "blocking": """
        with synod.DistributedSystem(**OPTIONS, handler=square) as system:
            system.serve_forever()
    """,
    "asyncio": """
        async def main():
            async with synod.AsyncDistributedSystem(**OPTIONS, handler=square) as system:
                await system.serve_forever()

        asyncio.run(main())
    """,
}

both_methods = pytest.mark.parametrize("method", ["forkserver", "spawn"])


class Program:
    def __init__(self, hosts, directory):
        self.hosts, self.directory = hosts, directory
        (directory / "events").touch()

    @contextlib.contextmanager
    def running(self, code, method, main="program.py"):
        (self.directory / "program.py").write_text(START + textwrap.dedent(code))
        variables = {"SYNOD_CELL": self.hosts, "NAMESPACE": self.directory.name, "METHOD": method}
        with (self.directory / "log").open("w") as log:
            options = {"cwd": self.directory, "env": os.environ | variables, "stderr": log, "start_new_session": True}
            with subprocess.Popen([sys.executable, main], **options) as process:
                try:
                    yield
                finally:
                    with contextlib.suppress(ProcessLookupError):
                        os.killpg(process.pid, signal.SIGKILL)

    def result(self, pool):
        options = {"cell": self.hosts, "namespace": self.directory.name, "handler": "remote"}
        with synod.DistributedSystem(NODES, **options) as system:
            try:
                return system.process_request(Request("read", path=pool), timeout=PATIENCE_S).value
            except synod.HandlerFailed:
                return "failed"

    def events(self, count=0):
        file = self.directory / "events"
        wait_for(lambda: len(file.read_text().split()) >= count, f"{count} events")
        return file.read_text().split()

    @property
    def log(self):
        return (self.directory / "log").read_text()


@pytest.fixture
def program(local_hosts, tmp_path):  # noqa: F811
    return Program(local_hosts, tmp_path)


@both_methods
@pytest.mark.parametrize("kind", UNGUARDED)
def test_without_the_guard_a_request_ends_and_there_is_one_worker(program, kind, method):
    with program.running(UNGUARDED[kind], method):
        assert program.result("executor") == "failed"
        assert GUARD in program.log
        assert program.result("Pool") == 9
        assert program.events() == ["worker"]


@both_methods
def test_a_system_at_module_level_needs_the_guard_only_for_serve_forever(program, method):
    code = """
        system = synod.DistributedSystem(**OPTIONS, handler=square)

        def multiply(n):
            return system.update("factor", lambda _: n) * n

        if __name__ == "__main__":
            system.serve_forever()
    """
    with program.running(code, method):
        assert [program.result("executor"), program.result("Pool")] == [9, 9]
        assert (program.events(), program.log) == (["worker"], "")


def test_the_module_of_a_task_starts_no_worker(program):
    main = 'if __name__ == "__main__":\n    import program\n    program.system.serve_forever()'
    (program.directory / "main.py").write_text(main)
    with program.running("system = synod.DistributedSystem(**OPTIONS, handler=square)", "spawn", "main.py"):
        assert [program.result("executor"), program.result("Pool"), *program.events()] == [9, 9, "worker"]


@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_a_module_that_a_running_task_imports_starts_no_worker(program, method):
    shared = """
        import os, synod
        system = synod.DistributedSystem(["a", "b", "c"], namespace=os.environ["NAMESPACE"], handler=lambda *_: 0)
    """
    (program.directory / "shared.py").write_text(textwrap.dedent(shared))
    code = """
        lazy import shared

        def multiply(n):
            return shared.system.update("factor", lambda _: n) * n

        if __name__ == "__main__":
            with synod.DistributedSystem(**OPTIONS, handler=square) as system:
                system.serve_forever()
    """
    with program.running(code, method):
        assert [program.result("executor"), program.result("Pool"), *program.events()] == [9, 9, "worker"]


@both_methods
def test_a_helper_process_and_a_manager_take_no_requests(program, method):
    code = """
        system = synod.DistributedSystem(**OPTIONS, handler=lambda *_: multiprocessing.current_process().name)

        def help_parent():
            record("helper")
            threading.Event().wait()

        if __name__ == "__main__":
            with context.Manager():
                context.Process(target=help_parent).start()
                system.serve_forever()
    """
    with program.running(code, method):
        program.events(2)
        assert {program.result("executor") for _ in range(6)} == {"MainProcess"}
        assert program.events() == ["worker", "helper"]


@both_methods
def test_a_child_serves_once_it_asks_to(program, method):
    code = """
        system = synod.DistributedSystem(**OPTIONS, handler=square)

        def serve():
            system.serve_forever()

        if __name__ == "__main__":
            system.close()
            record("closed")
            child = context.Process(target=serve)
            child.start()
            child.join()
    """
    with program.running(code, method):
        assert program.events(3) == ["worker", "closed", "worker"]
        assert program.result("executor") == 9


@both_methods
def test_a_child_that_waits_in_its_import_exits(program, method):
    code = """
        child_imports.IMPORT_S_MAX = 0.5
        system = synod.DistributedSystem(**OPTIONS, handler=square)
        threading.Event().wait()
    """
    with program.running(code, method):
        assert [program.result("executor"), *program.events()] == ["failed", "worker"]
        assert GUARD in program.log


def test_a_child_does_not_repeat_the_requests_of_the_program(program):
    code = """
        def handle(request, system):
            try_pool()

        with synod.DistributedSystem(**OPTIONS, handler=handle) as system:
            system.process_request(synod.Request("read"))
    """
    with program.running(code, "spawn"):
        assert program.events(2) == ["worker", "failed"]
        assert GUARD in program.log


@both_methods
@pytest.mark.parametrize(("data_dir", "result"), [(None, "9"), ("data", "failed")])
def test_nodes_inside_the_process(program, method, data_dir, result):
    code = f"""
        os.environ.pop("SYNOD_CELL", None)
        system = synod.DistributedSystem(**OPTIONS, join=False, data_dir={data_dir!r}, handler=lambda *_: try_pool())
        if __name__ == "__main__":
            system.process_request(synod.Request("read"))
    """
    with program.running(code, method):
        wait_for(lambda: {*program.events()} - {"worker"}, "the result")
        assert program.events()[-1] == result
        assert (GUARD in program.log) == bool(data_dir)


@pytest.mark.parametrize(
    ("start", "result"),
    [("jobs.run()", "failed"), ("with jobs:\n    if __name__ == '__main__': threading.Event().wait()", "9")],
)
def test_a_child_runs_no_job(program, start, result):
    code = f"""
@synod.once(revision="1", name="prepare")
def prepare():
    try_pool()

jobs = synod.Jobs(OPTIONS["namespace"], prepare)
{start}
"""
    with program.running(code, "spawn"):
        assert program.events(1) == [result]
        assert (GUARD in program.log) == (result == "failed")


def test_a_child_starts_no_instance_of_a_service(program):
    code = """
        async def main():
            async with synod.Service(OPTIONS["namespace"]):
                record("instance")
                try_pool()

        asyncio.run(main())
    """
    with program.running(code, "spawn"):
        assert program.events(2) == ["instance", "failed"]
        assert GUARD in program.log
