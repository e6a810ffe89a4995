"""`synod demo` as users run it: processes, kills and the audit, which must be able to fail."""

import json
import os
import random
import shlex
import signal
import subprocess
import sys
import urllib.request
from itertools import takewhile
from pathlib import Path
from typing import Any

import pytest

from _cells import synod
from _forks import started
from _waiting import wait_for

pytestmark = pytest.mark.slow

SYNOD = [sys.executable, "-m", "synod", "demo"]


def stream(path: Path, requests: int, writes: float, keys: int) -> Path:
    rng = random.Random(7)
    with path.open("w") as out:
        for number in range(requests):
            wanted: dict[str, Any] = {"id": f"r-{number}", "type": "read", "key": f"sku-{rng.randrange(keys)}"}
            if rng.random() < writes:
                wanted |= {"type": "write", "op": "restock", "quantity": rng.randrange(1, 9)}
            out.write(json.dumps(wanted) + "\n")
    return path


def demo(path: Path, *options: str, **variables: str) -> tuple[int, dict[str, Any], str]:
    environment = os.environ | {"TMPDIR": str(path.parent)} | variables
    done = subprocess.run(
        [*SYNOD, "--requests", str(path), "--json", *options],
        capture_output=True, text=True, timeout=150, check=False, env=environment,
    )  # fmt: skip
    assert done.stdout, done.stderr
    return done.returncode, json.loads(done.stdout), done.stderr


def broken(document: dict[str, Any]) -> set[str]:
    return {check["promise"] for check in document["checks"] if not check["holds"]}


def test_the_demo_survives_a_restart_and_two_kills_without_loss(tmp_path: Path) -> None:
    """An instance is restarted in order, the leader and another instance are killed; every promise holds.

    With `--keep`, the demo then prints two commands for another terminal, which work as printed.
    """
    path, report = stream(tmp_path / "in.jsonl", 600, 1 / 3, 50), tmp_path / "report"
    odd = ["a", "a/", "a//b", "a/b", "/", "库存 %2F?#", "\x01" * 1_000]  # some share a key; JSON escapes the last one
    with path.open("a") as lines:
        for text in odd * 2:  # the second request with an id is a retry
            lines.write(json.dumps({"id": text, "type": "write", "key": text, "op": "restock", "quantity": 1}) + "\n")
    with (
        report.open("wb") as out,
        started(
            [*SYNOD, "--requests", str(path), "--json", "--keep"],
            stdout=out, stderr=subprocess.PIPE, env=os.environ | {"TMPDIR": str(tmp_path)},
        ) as process,
    ):  # fmt: skip
        assert process.stderr is not None
        lines = map(bytes.decode, process.stderr)
        said = list(takewhile(lambda line: not line.startswith("still serving"), lines))
        commands = [shlex.split(line) for line in said if line.startswith("curl ")]
        assert commands, "".join(said)
        get, put = commands
        before, after = ask("GET", get[-1]), ask(*put[2:3], put[-1], put[4])
        assert put[:4] == ["curl", "-X", "PUT", "-d"]
        assert before["stock"] == after["stock"] + 2 * after["accepted"]
        assert after["version"] == before["version"] + 1
        process.send_signal(signal.SIGINT)
        process.communicate(timeout=60)
    assert process.returncode == 130

    document = json.loads(report.read_text())
    assert (document["holds"], broken(document)) == (True, set()), document
    assert document["requests"]["distinct"] == 600 + len(odd)
    assert document["requests"]["never_answered"] == 0
    assert [answer["id"] for answer in document["answers"]] == [f"r-{number}" for number in range(600)] + odd
    assert {(answer["stock"], answer["version"]) for answer in document["answers"][600:]} == {(1, 1)}
    assert set(document["answers"][-1]) == {
        "id", "type", "key", "accepted", "stock", "version", "token", "replayed", "instance"
    }  # fmt: skip
    assert all("stock" in answer for answer in document["answers"])
    # In this order, unless the search for the leader takes very long on a busy machine.
    assert sorted("leader" in kill["what"] for kill in document["kills"]) == [False, True]
    assert [restart["what"] for restart in document["restarts"]] == ["instance c"]
    assert set(document["instances"]) == {"a", "b", "c"}
    assert all(check["examined"] > 0 for check in document["checks"])
    assert len(document["checks"]) == 6
    assert any("is serving again" in line for line in said)
    assert not list(tmp_path.glob("synod-demo-*")), "nothing is left behind"


@pytest.mark.thorough
def test_without_the_duplicate_check_the_audit_fails(tmp_path: Path) -> None:
    """Repeated writes are applied twice, and the audit finds that."""
    code, document, said = demo(stream(tmp_path / "in.jsonl", 700, 1.0, 50), "--without", "duplicates")
    assert code == 1
    assert "every acknowledged write applied exactly once" in broken(document)
    assert "are kept in" in said
    assert list(tmp_path.glob("synod-demo-*/history.jsonl")), "for whoever wants to look"


@pytest.mark.thorough
def test_without_the_guard_the_audit_fails(tmp_path: Path) -> None:
    """A paused owner overwrites the writes of the next owner, and the audit finds that."""
    code, document, _ = demo(stream(tmp_path / "in.jsonl", 300, 1.0, 3), "--without", "guard")
    assert code == 1
    assert "every acknowledged write applied exactly once" in broken(document)
    assert any("one is lost" in problem for problem in document["checks"][0]["first_problems"])


@pytest.mark.thorough
def test_with_the_guard_a_paused_owner_does_no_harm(tmp_path: Path) -> None:
    """The same pause as in `--without guard`: the late write is rejected, and its retry is applied once."""
    _, document, _ = demo(stream(tmp_path / "in.jsonl", 300, 1.0, 3), SYNOD_DEMO_PAUSE_ON="sku-0")
    assert broken(document) <= {"no request failed while an instance was restarted"}  # the pause may fall into it


def ask(method: str, url: str, body: str | None = None) -> dict[str, Any]:
    request = urllib.request.Request(url, None if body is None else body.encode(), method=method)
    with urllib.request.urlopen(request, timeout=20) as answer:
        return json.load(answer)


def test_ctrl_c_stops_all_processes_of_the_demo(tmp_path: Path) -> None:
    """The exit code is 130, without a traceback; no processes or files are left."""
    path = stream(tmp_path / "in.jsonl", 20_000, 0.5, 500)
    environment = os.environ | {"TMPDIR": str(tmp_path)}
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with started([*SYNOD, "--requests", str(path)], env=environment, **pipes) as process:
        assert process.stderr is not None
        assert b"cell" in process.stderr.readline()
        children = children_of(process.pid)
        assert len(children) >= 4, "a cell and three instances"
        process.send_signal(signal.SIGINT)
        _, said = process.communicate(timeout=60)
    assert process.returncode == 130, said
    assert said is not None
    assert b"Traceback" not in said
    # A child that outlives its parent for a moment is reaped by process 1.
    wait_for(lambda: not [pid for pid in children if Path(f"/proc/{pid}").exists()], "the end of all of them")
    assert not list(tmp_path.glob("synod-demo-*"))


def test_an_invalid_request_line_is_a_usage_error(tmp_path: Path) -> None:
    """Exit code 2 and one sentence, before anything is started."""
    path = tmp_path / "in.jsonl"
    path.write_text('{"id": "a", "type": "read", "key": "k"}\n{"id": "b", "typ\n')
    done = synod("demo", "--requests", str(path))
    assert done.returncode == 2
    assert done.stderr.startswith(f"synod: line 2 of {path} is not a request: it is not JSON")
    assert done.stderr.count("\n") == 1


def test_without_an_http_client_the_demo_says_what_to_install() -> None:
    """`pip install synod` alone installs none. The demo prints one sentence before it starts anything; exit code 2."""
    script = "import sys; sys.modules |= {'httpx2': None, 'httpx': None}; from synod.tools.cli import main; main()"
    done = subprocess.run([sys.executable, "-c", script, "demo"], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (2, "")
    assert done.stderr.startswith("synod: ")
    assert "pip install httpx2" in done.stderr
    assert done.stderr.count("\n") == 1


def children_of(pid: int) -> list[int]:
    """Return the descendants of a process."""
    found = []
    for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
        found += [int(child), *children_of(int(child))]
    return found
