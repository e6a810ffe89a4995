"""The examples of the README, the home page, the quickstart and the tour run when they are pasted."""

import contextlib
import os
import queue
import re
import subprocess
import sys
import threading
import tomllib
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import uvicorn
from fastapi.testclient import TestClient
from paste_readme import STEPS

import synod
from _docs import README, ROOT, blocks, example, page, paste, printed, without_variation
from _waiting import PATIENCE_S, wait_for
from synod.testing import CellFixture
from synod.tools.cli._app import app

HOME = page("index")
QUICKSTART = page("start/quickstart")
TOUR = page("start/distributed-system")
Terminal = Callable[[str], subprocess.Popen[str]]


@pytest.fixture
def lines() -> queue.Queue[str]:
    """What the programs in all terminals have printed."""
    return queue.Queue()


@pytest.fixture
def terminal(tmp_path: Path, synod_cell: CellFixture, lines: queue.Queue[str]) -> Iterator[Terminal]:
    """Start a pasted program, with `SYNOD_CELL` set."""
    with contextlib.ExitStack() as stack:

        def start(code: str) -> subprocess.Popen[str]:
            (tmp_path / "program.py").write_text(code)
            environment = {**os.environ, "SYNOD_CELL": synod_cell.hosts}
            command = [sys.executable, "-u", "program.py"]
            process = subprocess.Popen(command, cwd=tmp_path, env=environment, stdout=subprocess.PIPE, text=True)
            stack.enter_context(process)
            reader = threading.Thread(target=lambda: [lines.put(line.strip()) for line in process.stdout])
            reader.start()
            stack.callback(reader.join)
            stack.callback(process.kill)
            return process

        yield start


def test_the_readme_begins_with_two_commands() -> None:
    """A fresh machine: what to install, what runs the main job, what passes the tests."""
    first = README[: README.index("```sh")]
    assert f"Python {(ROOT / '.python-version').read_text().strip()} " in first
    assert "apt-get install make " in first
    assert blocks("sh")[0].splitlines() == ["make demo", "make test"]


def test_every_summary_is_the_first_line_of_the_readme() -> None:
    summary = README.split("**")[1].removesuffix(".")
    package, site = (
        tomllib.loads((ROOT / name).read_text())["project"] for name in ("pyproject.toml", "zensical.toml")
    )
    for text in (package["description"], site["site_description"], synod.__doc__, app.help, HOME):
        assert summary in text


def test_ci_runs_every_command_of_the_readme() -> None:
    """`.ci/run` has the packages and the commands of make, and `make readme` pastes all other blocks."""
    ci = (ROOT / ".ci" / "run").read_text()
    fence = re.compile(r"```(\w*)\n(.*?)```", flags=re.DOTALL)
    shown = [code for language, code in fence.findall(README) if language not in ("python", "text")]
    assert shown == [example(README, name) for name in ("make", *STEPS)]
    for line in (*shown[0].splitlines(), "make readme"):
        assert re.search(rf"^(beside \w+ )?{re.escape(line)}( 2>|$)", ci, re.MULTILINE), line
    for program in blocks("python"):
        name = re.match(r"# (\w+)\.py\n", program)[1]
        assert re.search(rf"python {name}\.py|synod run {name}:", "".join(shown)), name

    prose = re.sub("<!--.*?-->", "", fence.sub("", README))
    first, proxy, activate, others, pip = [span for span in re.findall("`([^`]+)`", prose) if len(span.split()) > 1]
    assert proxy in example(README, "proxy")
    for command in activate.split(" && "):
        assert command in example(README, "install")
    assert pip in example(README, "install")
    for apt, group in ((first, "first"), (others, "others")):
        [installed] = re.findall(rf"^{group}=\((.*)\)", ci, re.MULTILINE)
        assert set(apt.removeprefix("apt-get install ").split()) <= set(installed.split())


def test_the_home_page_has_the_programs_of_the_readme() -> None:
    assert blocks("python") == [example(HOME, "home-nodes"), example(HOME, "home-bank")]
    responses = [example(README, f"{name}-output") for name in STEPS if name.startswith("call")]
    assert blocks("text") == [example(HOME, "home-nodes-output"), *responses]


@pytest.mark.usefixtures("synod_cell")
def test_the_bank_responds_as_the_quickstart_shows() -> None:
    names = {}
    exec(compile(example(HOME, "home-bank"), "bank.py", "exec", dont_inherit=True), names)
    with TestClient(names["app"]) as client:
        for name in ("quickstart-transfer", "quickstart-transfer-again"):
            command, response = example(QUICKSTART, name).splitlines()
            assert client.post(command.partition(":8000")[2].rstrip("'")).text == response


@pytest.mark.parametrize(
    ("code", "output"),
    [(example(HOME, "home-nodes"), example(HOME, "home-nodes-output")), (example(TOUR, "system-basic"), "5")],
    ids=["home", "tour"],
)
def test_the_basic_program_prints_what_it_says_and_exits_quietly(code: str, output: str) -> None:
    """The program needs no cell, and never closes its system."""
    command = [sys.executable, "-W", "error::ResourceWarning", "-c", code]
    done = subprocess.run(command, capture_output=True, text=True, timeout=2 * PATIENCE_S, check=False)
    assert (done.returncode, without_variation(done.stdout), done.stderr) == (0, without_variation(output), "")


def test_a_node_of_the_tour_fails_and_recovers(capsys: pytest.CaptureFixture[str]) -> None:
    code = example(TOUR, "system-failure")
    exec(code, {})
    assert capsys.readouterr().out.splitlines() == printed(code) != []


@pytest.mark.slow
def test_the_nodes_of_the_tour_grow_and_shrink(capsys: pytest.CaptureFixture[str]) -> None:
    code = example(TOUR, "system-growth")
    exec(code, {})
    assert capsys.readouterr().out.splitlines() == printed(code) != []


@pytest.mark.slow
def test_the_second_holder_of_the_quickstart_gets_a_higher_token(terminal: Terminal, lines: queue.Queue[str]) -> None:
    code = example(QUICKSTART, "quickstart-holder")
    first = terminal(code)
    assert lines.get(timeout=PATIENCE_S) == "waiting for the lock"
    held = lines.get(timeout=PATIENCE_S)
    assert held.startswith(f"process {first.pid} holds the lock")
    second = terminal(code)
    assert lines.get(timeout=PATIENCE_S) == "waiting for the lock"
    first.kill()
    taken_over = lines.get(timeout=PATIENCE_S)
    assert taken_over.startswith(f"process {second.pid} holds the lock")
    assert int(taken_over.split()[-1]) > int(held.split()[-1])


@pytest.mark.slow
def test_another_worker_of_the_quickstart_takes_over(terminal: Terminal, lines: queue.Queue[str]) -> None:
    code = example(QUICKSTART, "quickstart-worker")
    workers = {worker.pid: worker for worker in (terminal(code), terminal(code))}
    workers.pop(int(lines.get(timeout=PATIENCE_S).split()[-1])).terminate()
    [other] = workers
    assert lines.get(timeout=PATIENCE_S) == f"report sent by process {other}"


def test_the_lock_of_the_home_page_has_a_token(
    hosts: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    code = example(HOME, "home-lock")
    monkeypatch.setenv("SYNOD_CELL", hosts)
    paste("async def write_report(token):\n    print(token)\n" + code, hosts)
    assert int(capsys.readouterr().out) > 0


@pytest.mark.usefixtures("synod_cell")
def test_the_guide_sends_one_write_to_each_server(capsys: pytest.CaptureFixture[str]) -> None:
    guide = page("guide/functions-and-urls")
    names = {}
    exec(example(guide, "system-node"), names)
    code = example(guide, "system-urls")
    [expected] = blocks("text", guide)
    with contextlib.ExitStack() as stack:
        for documented in re.findall(r":(800\d)", code):
            server = uvicorn.Server(uvicorn.Config(names["app"], port=0, log_config=None, ws="none", lifespan="off"))
            thread = threading.Thread(target=server.run)
            thread.start()
            stack.callback(thread.join)
            stack.callback(setattr, server, "should_exit", True)
            wait_for(lambda server=server: server.started, "the server")
            port = str(server.servers[0].sockets[0].getsockname()[1])
            code, expected = code.replace(f":{documented}", f":{port}"), expected.replace(f" {documented}", f" {port}")
        exec(code, {})
    assert sorted(capsys.readouterr().out.splitlines()) == sorted(expected.splitlines())


def test_the_fixture_of_the_tour_ignores_a_configured_cell(synod_cell: CellFixture) -> None:
    """Each test starts empty, and neither reads nor changes the cell in `SYNOD_CELL`."""
    assert os.environ["SYNOD_CELL"] == synod_cell.hosts
    names = {"contextlib": contextlib}
    exec(example(TOUR, "system-test").replace("pytest.fixture", "contextlib.contextmanager"), names)
    with synod.DistributedSystem(["node1"]) as configured:
        configured.write("visits", 70)
        for _ in range(2):
            with names["system"]() as system:
                names["test_the_first_visit"](system)
        assert configured.read("visits") == 70


@pytest.mark.usefixtures("synod_cell")
def test_get_lock_locks_the_path_that_the_guide_names() -> None:
    path = re.search("The path of the key above is `(.+?)`", page("guide/locks"))[1]
    with synod.DistributedSystem(["node1"]) as system, synod.BlockingCell() as cell:
        with system.get_lock("report"):
            assert not cell.lock(path).acquire(timeout=0)
        with cell.lock(path):
            assert system.get_lock("report", timeout=0) is None
