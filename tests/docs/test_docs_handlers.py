"""The guide's worker, caller and recipes work as it says, also through crashes."""

import asyncio
import contextlib
import re
import subprocess
import sys
import threading
from pathlib import Path

import httpx
import psutil
import pytest

import synod
from _cells import FEW_SHARDS, clean_environment, free_ports
from _docs import blocks, example, page
from _waiting import PATIENCE_S, wait_for, wait_until

GUIDE = page("guide/handlers")
UNIT = example(GUIDE, "handler-unit")


def definitions(function: str) -> str:
    """Return the example that defines a function, up to where it opens its system."""
    [code] = [code for code in blocks("python", GUIDE) if f"\ndef {function}(" in code]
    return code.partition("if __name__")[0]


COMPRESS = definitions("compress")

GATED_WORKER = f"""{definitions("search")}
import os, time

def gated(request: synod.Request[Document], system) -> Indexed:
    open(f"entered-{{os.getpid()}}", "w").close()
    while not os.path.exists("proceed"):
        time.sleep(0.02)
    if request.is_abandoned:  # so only a repeated request can finish the work
        return None
    return ingest(request, system)

with synod.DistributedSystem(nodes, namespace="docs", handler={{"ingest": gated}}) as system:
    system.serve_forever()
"""


def kill_with_children(process: subprocess.Popen[bytes]) -> None:
    if process.poll() is None:
        parent = psutil.Process(process.pid)
        for member in (parent, *parent.children(recursive=True)):
            with contextlib.suppress(psutil.NoSuchProcess):
                member.kill()
    process.wait()


@pytest.mark.slow
def test_the_caller_reaches_the_worker_which_exits_at_sigterm(hosts: str, tmp_path: Path) -> None:
    """As the guide says for a configured cell, the programs leave out `join=True`."""
    serving, calling = (
        [sys.executable, "-c", code.replace("join=True, ", "")]
        for code in (COMPRESS + example(GUIDE, "handler-worker"), example(GUIDE, "handler-caller"))
    )
    options = {"cwd": tmp_path, "env": clean_environment(SYNOD_CELL=hosts), "text": True}
    with subprocess.Popen(serving, **options) as worker:
        try:
            node, _, *rows = subprocess.check_output(calling, timeout=PATIENCE_S, **options).splitlines()
            assert node.endswith(f"/{worker.pid}")
            assert [row.split()[0] for row in rows] == [node]
            worker.terminate()
            assert worker.wait(PATIENCE_S) == 0
        finally:
            worker.kill()


@pytest.mark.requires("systemd-analyze")
def test_systemd_accepts_the_unit(tmp_path: Path) -> None:
    unit = tmp_path / "archive@1.service"
    unit.write_text(UNIT.replace("/opt/synod/bin/python", sys.executable))
    done = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, text=True, check=False)
    assert (done.returncode, [line for line in done.stderr.splitlines() if "archive" in line]) == (0, [])
    assert {"Restart=always", "StartLimitIntervalSec=0", "KillMode=mixed"} <= set(UNIT.splitlines())


@pytest.mark.slow
@pytest.mark.parametrize("victim", ["service", "worker"])
def test_accepted_work_is_finished_after_a_kill(victim: str, synod_cell, tmp_path: Path) -> None:
    (tmp_path / "intake.py").write_text(FEW_SHARDS + example(GUIDE, "handler-task"))
    (tmp_path / "worker.py").write_text(GATED_WORKER)
    (port,) = free_ports(1)
    commands = {"service": ["-m", "synod", "run", "intake:app", "--port", str(port)], "worker": ["worker.py"]}

    with (
        contextlib.ExitStack() as stack,
        httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=PATIENCE_S, trust_env=False) as http,
    ):

        def start(name: str) -> subprocess.Popen[bytes]:
            environment = clean_environment(SYNOD_CELL=synod_cell.hosts)
            process = subprocess.Popen([sys.executable, *commands[name]], cwd=tmp_path, env=environment)
            stack.callback(kill_with_children, process)
            return process

        def get(path: str) -> httpx.Response | None:
            with contextlib.suppress(httpx.TransportError):
                response = http.get(path)
                return response if response.is_success else None
            return None

        processes = {name: start(name) for name in commands}
        wait_for(lambda: get("/.synod/ready"), "the service")
        accepted = http.post("/documents", params={"text": "Locks are fenced"})
        assert accepted.status_code == 202
        path = f"/documents/{accepted.json()}"
        wait_for(lambda: list(tmp_path.glob("entered-*")), "the handler")
        assert http.get(path).json() is None

        kill_with_children(processes[victim])
        start(victim)
        wait_for(lambda: get("/.synod/ready"), "the service")
        (tmp_path / "proceed").touch()
        words = wait_for(lambda: (response := get(path)) and response.json(), "the result")
        assert words == ["locks", "are", "fenced"]


@pytest.mark.slow
def test_the_task_accepts_the_result_of_its_operation(hosts: str, tmp_path: Path) -> None:
    """Otherwise the work is saved all the same, but is repeated until the task has used all its attempts."""
    (tmp_path / "intake.py").write_text(re.sub(r"@app\.task.*\n", "", example(GUIDE, "handler-task")))
    program = f"""{definitions("search")}
import asyncio, intake

async def main():
    async with intake.system:
        await intake.ingest("faq", "Locks are fenced")

with synod.DistributedSystem(nodes, namespace="docs", handler=operations):
    asyncio.run(main())
"""
    environment = clean_environment(SYNOD_CELL=hosts)
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, env=environment, timeout=PATIENCE_S, check=True)


async def test_the_handler_stops_after_its_caller_was_canceled() -> None:
    asked, requests, proceed = [], [], threading.Event()
    names = {"ask_model": lambda page: asked.append(page) or proceed.wait(PATIENCE_S)}
    exec(example(GUIDE, "handler-abandoned"), names)

    def handler(request: synod.Request, system: synod.DistributedSystem) -> object:
        requests.append(request)
        return names["summarize"](request, system)

    async with synod.AsyncDistributedSystem(["a"], cell="local", handler=handler) as system:
        call = asyncio.create_task(system.process_request(synod.Request("read", value=[1, 2, 3])))
        await wait_until(lambda: asked)
        call.cancel()
        await wait_until(lambda: requests[0].is_abandoned)
        proceed.set()
    assert asked == [1]


@pytest.mark.parametrize("bug", [lambda _: 1 / 0, lambda system: system.write("k", object())], ids=["own", "synod"])
def test_the_retry_loop_runs_a_bug_once_and_shows_its_cause(bug) -> None:
    """That holds also if the bug makes synod raise one of its own errors in the handler."""
    names = {}
    exec(definitions("send"), names)

    def handler(_request: synod.Request, system: synod.DistributedSystem) -> None:
        system.update("runs", lambda runs: runs + 1, default=0)
        bug(system)

    with synod.DistributedSystem(["a"], cell="local", handler=handler) as system:
        with pytest.raises(synod.HandlerFailed, match=r"ZeroDivisionError|UserError"):
            names["send"](system, synod.Request("write", "transfers/1", []))
        assert system.read("runs") == 1


def test_the_retry_loop_raises_the_last_error_when_it_gives_up() -> None:
    names, sent = {}, []
    exec(definitions("send"), names)

    class NeverKnowsTheOutcome:
        def process_request(self, request: object, **_options: object) -> None:
            sent.append(request)
            raise synod.OutcomeUnknown(f"attempt {len(sent)}")

    with pytest.raises(synod.OutcomeUnknown, match="attempt 5"):
        names["send"](NeverKnowsTheOutcome(), "request")


def test_a_test_can_use_one_local_worker_or_stop_one_of_three() -> None:
    nodes, read = ["node1", "node2", "node3"], synod.Request("read", value=2)

    def double(request: synod.Request, _system: synod.DistributedSystem) -> int:
        return 2 * request.value

    with synod.DistributedSystem(nodes, cell="local", handler=double) as system:
        assert system.process_request(read).value == 4
        assert len(system.nodes) == 1
    with synod.DistributedSystem(nodes, join=False, handler=double) as system:
        system.stop_node("node1")
        assert {system.process_request(read).node for _ in range(4)} == {"node2", "node3"}
