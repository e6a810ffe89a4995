"""The command `synod torment`: output, exit codes and error messages."""

import json
import os
import signal
import socket
import subprocess
from pathlib import Path

import pytest
from torment_world import good_history

from _cells import STEADY, SYNOD, RealCell, sentence, synod
from _forks import started
from _waiting import PATIENCE_S, wait_for
from synod.client import BlockingCell
from synod.tools.torment import FAULTS, draw_plan

RUN_S = 280
"""Longest time for one run; on an idle machine each takes less than a quarter of it."""


def written(path: Path, records: list[dict], tail: str = "") -> str:
    path.write_text("".join(json.dumps(record) + "\n" for record in records) + tail)
    return str(path)


# -- judging a file ------------------------------------------------------------------------------------------


def test_a_recorded_history_can_be_checked_again(tmp_path) -> None:
    """The exit code is 0, and the result is printed as text."""
    done = synod("torment", "--check", written(tmp_path / "h.jsonl", good_history()))
    assert done.returncode == 0, done.stderr
    assert done.stderr == ""
    assert "BROKEN" not in done.stdout
    assert "every guarantee holds" in done.stdout


def test_a_broken_promise_ends_with_1_and_is_explained(tmp_path) -> None:
    """With --json, it prints one document."""
    records = good_history()
    records.insert(-1, {"at": 9, "event": "stuck", "what": "client 3 (locks)", "seconds": 30.0})
    path = written(tmp_path / "h.jsonl", records)
    done = synod("torment", "--check", path)
    assert done.returncode == 1
    assert "client 3 (locks) had no success within 30 s" in done.stdout
    assert "GUARANTEES WERE VIOLATED" in done.stdout
    found = json.loads(synod("torment", "--check", path, "--json").stdout)
    assert found["holds"] is False
    assert [finding["what"][:8] for finding in found["findings"]] == ["client 3"]
    assert found["history"] == path


def test_an_incomplete_last_line_is_ignored_with_a_note(tmp_path) -> None:
    """The lines before it are checked, and a note says that the run was not completed."""
    records = good_history()
    done = synod("torment", "--check", written(tmp_path / "h.jsonl", records[:-40], '{"at": 12, "id'))
    assert done.returncode == 0, done.stderr
    number = len(records) - 40 + 1
    assert f"the last line, number {number}, is incomplete, and was ignored" in done.stdout
    assert "was not completed" in done.stdout


@pytest.mark.parametrize(
    ("content", "says"),
    [
        (None, "cannot be read: No such file"),
        ("", "is not a history from `synod torment`"),
        ('{"at": 1, "event": "else"}\n', "is not a history from `synod torment`"),
        ('{"at": 1, "event": "torment", "format": 99}\n', "has the format 99, but this version reads 1"),
        (
            '{"at": 1, "event": "torment", "format": 1}\nx\n{"at": 2, "event": "end"}\n',
            "line 2 is not a valid history record",
        ),
        ('{"at": 1, "event": "torment", "format": 1}\n[]\n', "line 2 is not a valid history record"),
        ("\xff\xfe\n", "line 1 is not a valid history record"),
    ],
)
def test_a_file_that_is_not_a_history_is_refused(tmp_path, content: str | None, says: str) -> None:
    """One sentence, exit code 2."""
    path = tmp_path / "h.jsonl"
    if content is not None:
        path.write_bytes(content.encode("latin-1"))
    done = synod("torment", "--check", str(path))
    assert done.returncode == 2
    assert says in sentence(done.stderr)
    assert done.stdout == ""


# -- mistakes ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (("--faults", "kill,earthquake"), "unknown fault 'earthquake'. The faults are: kill, pause"),
        (("--faults", ","), "--faults is empty"),
        (("--network", "namespaces", "--faults", "delay"), "--network namespaces is not available here"),
        (("--network", "namespaces", "--cell", "127.0.0.1:1"), "cannot be combined with --cell"),
        (("--tls", "--cell", "127.0.0.1:1"), "your client config file decides whether TLS is used"),
        (("--seconds", "1", "--history", "/dev/null/h"), "the history /dev/null/h cannot be written: Not a dir"),
    ],
)
def test_a_usage_error_is_one_sentence(arguments: tuple[str, ...], says: str) -> None:
    """The exit code is 2, and no process is started."""
    namespaces = says.startswith("--network namespaces")
    # Without the tools, namespaces are impossible.
    environment = {"PATH": "/nowhere"} if namespaces else None
    done = synod("torment", *arguments, environment=environment)
    assert done.returncode == 2, done.stderr
    assert says in sentence(done.stderr)


def test_a_requested_fault_that_is_impossible_here_is_refused() -> None:
    """If it was not requested, it is omitted, and the report says so (`NOT HERE`)."""
    done = synod("torment", "--faults", "slow-disk", environment={"PATH": "/nowhere"})
    assert done.returncode == 2
    assert "slow-disk is not available here" in sentence(done.stderr)


def test_an_unreachable_cell_is_reported_in_bounded_time() -> None:
    """One sentence, exit code 3."""
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))  # bound, but not listening
        done = synod("torment", "--cell", f"127.0.0.1:{unused.getsockname()[1]}")
    assert done.returncode == 3
    assert "127.0.0.1" in sentence(done.stderr)


# -- real cells ----------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.timeout(RUN_S + 20)
def test_a_users_own_cell_is_checked_and_left_unchanged(tmp_path) -> None:
    """`--cell` injects no faults, and deletes all its znodes."""
    with RealCell(tmp_path / "cell", settings=STEADY) as cell:
        cell.wait_settled()
        with BlockingCell(cell.hosts) as client:
            client.create("/theirs", b"1")
        kept = tmp_path / "h.jsonl"
        done = torment("--cell", cell.hosts, "--seconds", "3", "--json", "--history", str(kept))
        assert done.returncode == 0, done.stdout + done.stderr
        found = json.loads(done.stdout)
        assert found["holds"]
        assert found["faults"] == {}
        assert found["answered"] > 50
        assert synod("torment", "--check", str(kept)).returncode == 0
        with BlockingCell(cell.hosts) as client:
            assert sorted(client.children("/")) == ["theirs", "zookeeper"]


@pytest.mark.thorough
@pytest.mark.timeout(RUN_S + 20)
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_stopped_run_leaves_nothing_behind(tmp_path, number: int) -> None:
    """No process, mount, directory or traceback is left; the history can be checked as far as it goes."""
    kept = tmp_path / "h.jsonl"
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    arguments = ("--seconds", "60", "--seed", "11", "--history", str(kept))
    with started([*SYNOD, "torment", *arguments], stderr=subprocess.PIPE, env=environment) as running:
        assert b"seed 11" in running.stderr.readline()
        wait_for(lambda: '"event":"fault"' in kept.read_text(), "the first fault")
        running.send_signal(number)
        said = running.stderr.read().decode()
        assert running.wait(timeout=PATIENCE_S) == 130
    assert "Traceback" not in said
    assert [path.name for path in tmp_path.iterdir()] == ["h.jsonl"]
    assert str(tmp_path) not in Path("/proc/mounts").read_text()
    assert synod("torment", "--check", str(kept)).returncode == 0


@pytest.mark.thorough
@pytest.mark.timeout(RUN_S + 20)
def test_a_short_run_holds() -> None:
    """It includes a fault of every class that is possible on this machine."""
    done = torment("--seconds", "15", "--seed", "11", "--json")
    found = held(done)
    assert set(found["faults"]) | set(found["not_here"]) == set(FAULTS)
    # Some may find no replica: all are down, or there is no leader.
    assert sum(found["faults"].values()) > len(draw_plan(11, 15, list(found["faults"]))) / 2
    assert found["elections"] > 1


@pytest.mark.thorough
@pytest.mark.timeout(RUN_S + 20)
def test_a_short_run_includes_emptied_disks_and_power_cuts() -> None:
    """Each fault waits for its turn, and all replicas run at the end."""
    faults = ("emptied-disk", "older-disk", "power-cut")
    found = held(torment("--seconds", "6", "--seed", "1", "--faults", ",".join(faults), "--json"))
    assert found["faults"].keys() == set(faults)
    assert min(found["faults"].values()) > 0


@pytest.mark.thorough
@pytest.mark.timeout(RUN_S + 20)
@pytest.mark.requires("namespaces")
def test_a_short_run_with_lost_packets_holds() -> None:
    """Only network faults, in namespaces, where a lost connection shows only by silence."""
    faults = ("partition", "one-way", "isolate", "chain", "loss", "answers", "kill")
    done = torment("--network", "namespaces", "--seconds", "10", "--seed", "4", "--faults", ",".join(faults), "--json")
    assert held(done)["network"] == "namespaces"


@pytest.mark.thorough
@pytest.mark.timeout(RUN_S + 20)
def test_a_short_run_over_tls_holds() -> None:
    """Replicas, clients and the operator use certificates, which are replaced during the run."""
    faults = ("kill", "partition", "delay", "members", "clock")
    found = held(torment("--tls", "--seconds", "6", "--seed", "4", "--faults", ",".join(faults), "--json"))
    assert found["tls"]


def torment(*arguments: str, environment: dict[str, str] | None = None) -> subprocess.CompletedProcess[str]:
    """Do a complete run."""
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with started([*SYNOD, "torment", *arguments], env={**os.environ, **(environment or {})}, **pipes) as process:
        try:
            out, err = process.communicate(timeout=RUN_S)
        finally:
            process.kill()
    return subprocess.CompletedProcess(process.args, process.returncode, out.decode(), err.decode())


def held(done: subprocess.CompletedProcess[str]) -> dict:
    """Return the report of a run in which every promise must hold."""
    assert done.returncode == 0, done.stdout + done.stderr
    found = json.loads(done.stdout)
    assert found["holds"], found["findings"]
    assert found["answered"] > 100
    return found
