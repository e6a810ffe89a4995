"""Two processes either share their locks, or are told that they do not. Two runs of one file never hold the same lock."""

import contextlib
import os
import re
import subprocess
import sys
import uuid

import pytest

from _cells import PATIENCE_S, clean_environment, wait_for
from _docs import example, page
from synod import DistributedSystem
from synod.base import DataDirError
from synod.client.connection import _outage
from synod.testing import CellFixture

WARNING = "another process on this machine also runs"
HOLD = "import os, sys, synod; system = synod.DistributedSystem({names}, data_dir={data_dir!r}); system.get_lock('k')\n"
WAIT = "print('ready', flush=True); sys.stdin.read()"


@pytest.fixture
def names():
    return [f"node{uuid.uuid4().int}"]


@pytest.fixture
def terminal(tmp_path):
    """Start programs as a user does, outside pytest. `output` of the result returns what one has printed."""
    with contextlib.ExitStack() as stack:

        def start(code, until, *, file=None, **variables):
            if file is not None:
                (tmp_path / file).write_text(code)
            command = [sys.executable, "-u", *(["-c", code] if file is None else [tmp_path / file])]
            environment = clean_environment(TMPDIR=str(tmp_path), **variables)
            environment.pop("PYTEST_CURRENT_TEST", None)
            path = tmp_path / uuid.uuid4().hex
            with path.open("w") as output:
                process = subprocess.Popen(
                    command, env=environment, stdin=subprocess.PIPE, stdout=output, stderr=output
                )
            stack.enter_context(process)
            stack.callback(process.kill)
            process.output = path.read_text
            wait_for(lambda: until in process.output(), until, 3 * PATIENCE_S)
            return process

        yield start


def crash(process):
    process.kill()
    process.wait()


@pytest.mark.slow
def test_a_process_is_warned_only_while_another_runs_the_same_nodes(terminal, names, caplog, monkeypatch):
    def is_warned(nodes=names, **options):
        caplog.clear()
        with DistributedSystem(nodes, **options):
            return WARNING in caplog.text

    first, second = (terminal(HOLD.format(names=names, data_dir=None) + WAIT, "ready") for _ in range(2))
    assert first.output() == "ready\n"
    assert WARNING in second.output()
    assert "SYNOD_CELL" in second.output()
    assert not is_warned(), "tests may run in parallel"
    monkeypatch.delenv("PYTEST_CURRENT_TEST")
    assert not is_warned(join=False)
    assert not is_warned([names[0] + "0"])
    crash(first)
    assert is_warned()
    crash(second)
    assert not is_warned()


def test_the_systems_of_one_process_are_not_warned(names, caplog, monkeypatch):
    monkeypatch.delenv("PYTEST_CURRENT_TEST")
    for _ in range(2):
        with DistributedSystem(names), DistributedSystem(names):
            assert WARNING not in caplog.text


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
@pytest.mark.parametrize("end", ["system.close()\n", "os.fork() and os._exit(0)\nwhile os.getppid() == parent: pass\n"])
def test_nodes_that_have_stopped_cause_no_warning_while_a_process_remains(terminal, names, caplog, monkeypatch, end):
    terminal(HOLD.format(names=names, data_dir=None) + "parent = os.getpid()\n" + end + WAIT, "ready")
    monkeypatch.delenv("PYTEST_CURRENT_TEST")
    with DistributedSystem(names):
        assert WARNING not in caplog.text


@pytest.mark.slow
def test_a_second_process_with_the_same_data_dir_is_told_how_to_share(terminal, names, tmp_path):
    terminal(HOLD.format(names=names, data_dir=str(tmp_path / "data")) + WAIT, "ready")
    with pytest.raises(DataDirError, match=r"in use.*cannot share.*SYNOD_CELL"):
        DistributedSystem(names, data_dir=tmp_path / "data").start()


@pytest.mark.slow
def test_the_tutorials_second_terminal_gets_the_lock_after_a_crash(terminal):
    code = example(page("start/distributed-system"), "system-terminals")
    with CellFixture() as cell:
        first = terminal(code, "holding", SYNOD_CELL=cell.hosts)
        second = terminal(code, "waiting", SYNOD_CELL=cell.hosts)
        assert "holding" not in second.output()
        crash(first)
        wait_for(lambda: "holding" in second.output(), "the lock", 3 * PATIENCE_S)
    before, after = (int(process.output().split("token ")[1].split()[0]) for process in (first, second))
    assert after > before
    assert WARNING not in second.output()


def test_a_stopped_node_is_not_reported_as_a_lost_cell(caplog, monkeypatch):
    monkeypatch.setattr(_outage, "QUIET", 0)
    retries = []
    retrying = _outage.OutageLog.retrying
    monkeypatch.setattr(_outage.OutageLog, "retrying", lambda *args, **more: retries.append(retrying(*args, **more)))
    with DistributedSystem(["node1", "node2", "node3"]) as system:
        system.stop_node("node3")
        retries.clear()
        wait_for(lambda: len(retries) > 3, "attempts to reconnect")
    assert "lost the connection" not in caplog.text


ASK = """
import os, sys, synod
system = synod.DistributedSystem({arguments}, namespace=os.environ.get("NAMESPACE", "default"))
print("ready")
for line in sys.stdin:
    try:
        print(line.strip(), "gives", bool(eval(line)), end=".\\n")
    except synod.UserError as error:
        print(line.strip(), "gives", error, end=".\\n")
"""
LOCK = "system.get_lock('k')"


def ask(process, expression):
    """Let a process that runs `ASK` evaluate an expression, and return "True", "False" or the error."""
    before = len(process.output())
    process.stdin.write(expression.encode() + b"\n")
    process.stdin.flush()
    result = re.compile(re.escape(expression) + r" gives (.*)\.\n")
    return wait_for(lambda: result.search(process.output(), before), expression)[1]


@pytest.mark.slow
@pytest.mark.parametrize(("nodes", "opt_out"), [("['node1']", "join=False"), ("[bool]", 'cell="local"')])
def test_a_lock_that_another_run_of_the_file_holds_is_refused(terminal, nodes, opt_out):
    first, second = (terminal(ASK.format(arguments=nodes), "ready", file="report.py") for _ in range(2))
    assert ask(first, LOCK) == "True"
    for attempt in (LOCK, "system.lock('k').__enter__()"):
        assert re.search(rf"report\.py holds that lock.*SYNOD_CELL.*pass {opt_out}", ask(second, attempt))
    assert ask(second, "system.locks") == "False"
    assert ask(second, "system.get_lock('other')") == "True"
    assert ask(first, "system.release_lock('k')") == "True"
    assert ask(second, LOCK) == "True"
    assert "holds that lock" in ask(first, LOCK)
    crash(second)
    assert ask(first, LOCK) == "True"

    separate = ASK.format(arguments=f"{nodes}, {opt_out}")
    assert ask(terminal(separate, "ready", file="report.py"), LOCK) == "True"


@pytest.mark.slow
def test_an_asyncio_system_refuses_the_lock_of_another_run_too(terminal):
    code = """
import asyncio, sys, synod
async def main():
    async with synod.AsyncDistributedSystem(["node1"]) as system, system.lock("k"):
        print("result: holding")
        await asyncio.to_thread(sys.stdin.read)
try:
    asyncio.run(main())
except synod.UserError:
    print("result: refused")
"""
    assert "result: holding" in terminal(code, "result:", file="report.py").output()
    assert "result: refused" in terminal(code, "result:", file="report.py").output()


@pytest.mark.slow
def test_other_programs_and_writes_are_not_refused(terminal):
    code = ASK.format(arguments="['node1'], handler=lambda *_: 1")
    others = [{"file": "a.py"}, {"file": "b.py"}, {"file": "a.py", "NAMESPACE": "other"}, {}, {}]
    for options in others:
        assert ask(terminal(code, "ready", **options), LOCK) == "True", options
    same = terminal(code, "ready", file="a.py")
    assert ask(same, "system.update('k', str) and system.process_request(synod.Request('write', 'k'))") == "True"


@pytest.mark.slow
def test_the_systems_of_one_run_hold_a_lock_until_the_last_releases_it(terminal):
    code = ASK.format(arguments="['node1']").replace("print(", "twin = synod.DistributedSystem(['node1'])\nprint(", 1)
    first, second = (terminal(code, "ready", file="report.py") for _ in range(2))
    assert ask(first, f"{LOCK} and twin.get_lock('k') and system.release_lock('k')") == "True"
    assert "holds that lock" in ask(second, LOCK)
    ask(first, "twin.close()")
    assert ask(second, LOCK) == "True"
