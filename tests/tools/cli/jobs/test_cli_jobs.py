"""`synod once`, `synod cron`, `synod jobs`: of several hosts with the same command, one runs it."""

import contextlib
import json
import re
import signal
import subprocess
import threading
import time
from pathlib import Path

import pytest

import _forks
from _cells import SYNOD, clean_environment, sentence
from _waiting import PATIENCE_S, wait_for
from synod.base import UserError
from synod.client import BlockingCell
from synod.client._internal import SystemClock
from synod.formats.jobs import JobRecord, _schedule
from synod.tools.cli._crontab import read_crontab
from synod.tools.guarded._job_names import NAME_CHARS_MAX, job_path, name_of, shown, znode_of
from synod.wire import validate_path
from tools.cli.jobs.job_commands import Run, lines
from tools.cli.jobs.job_commands import app as app
from tools.cli.jobs.job_commands import hosts as hosts
from tools.cli.jobs.job_commands import run as run

# -- synod once --------------------------------------------------------------------------------------------------------


def test_a_command_runs_once_within_a_time(run: Run, app: str) -> None:
    """In the crontabs of several hosts: the first one runs it. The others print nothing, which cron would mail."""
    command = ("once", "--app", app, "--name", "./nightly.sh")
    assert run(*command, "--within", "1h", "--", "sh", "-c", "echo one; exit 4") == (4, "one\n", "")
    assert run(*command, "--within", "1h", "--", "echo", "two") == (0, "", "")
    assert run(*command, "--within", "0.001", "--", "echo", "three") == (0, "three\n", "")


def test_a_revision_is_done_once(run: Run, app: str) -> None:
    """An old release that starts again during a rollout finds its own revision done. One that failed is tried again."""

    def once(revision: str, code: int) -> tuple[int, str, str]:
        return run(
            "once", "--app", app, "--name", "x", "--revision", revision, "--", "sh", "-c", f"echo ran; exit {code}"
        )

    assert once("a", 4) == (4, "ran\n", "")
    assert once("a", 0) == (0, "ran\n", "")
    assert once("b", 0) == (0, "ran\n", "")
    code, out, err = once("a", 0)
    assert (code, out) == (0, "")
    assert "x has already run for revision a" in sentence(err)


def test_a_command_that_cannot_be_run_leaves_the_turn_to_others(run: Run, app: str) -> None:
    """One host may lack the script."""
    command = ("once", "--app", app, "--name", "x", "--within", "1h", "--")
    code, _, err = run(*command, "no-such-command-anywhere")
    assert (code, "command not found" in sentence(err)) == (127, True)
    assert run(*command, "echo", "ran") == (0, "ran\n", "")


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("once -- true", "needs exactly one of --revision and --within"),
        ("once --revision a --within 1h -- true", "exactly one of"),
        ("once --within 0 -- true", "--within must be greater than 0"),
        ("once --revision= -- true", "the command that prints the revision failed"),
        ("once --within 1h --name= -- true", "--name must not be empty"),
        ("once --within 1h --app a/b -- true", "--app"),
        ("once --within 1w -- true", "--within"),
        ("cron", "needs a SCHEDULE and a COMMAND"),
        ("cron @daily", "COMMAND is missing"),
        ("cron @reboot -- true", "from the host's own crontab"),
        ("cron @never -- true", "'@never' is not a valid schedule"),
        ("cron @daily --tz Mars -- true", "tz='Mars' is not a time zone"),
        ("cron @daily --file x -- true", "--file cannot be combined"),
        ("cron --file /no/file", "/no/file cannot be read: No such file"),
        ("jobs --app a forget b", "put the options after `synod jobs forget`"),
    ],
)
def test_mistakes_are_refused_before_anything_runs(run: Run, words: str, said: str) -> None:
    """An empty revision is the most dangerous one: the command that prints it has failed."""
    code, out, err = run(*words.split())
    assert (code, out) == (2, "")
    assert said in sentence(err)


def test_without_a_cell_nothing_runs(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    """The exit code says so, and can be chosen."""
    command = ("--cell", "127.0.0.1:1", "--timeout", "0.1", "-E", "9", "--within", "1h", "--", "echo", "ran")
    code, out, err = run("once", *command)
    assert (code, out) == (9, "")
    assert "echo ran was not run: the cell did not respond after 1 s" in err


def test_a_command_is_stopped_when_its_claim_is_lost(run: Run, hosts: str, app: str, tmp_path: Path) -> None:
    """Here an operator deletes it. The exit code is not the command's, and nothing of the command is left."""
    path = job_path(app, "x")

    def delete() -> None:
        wait_for(lambda: lines(tmp_path / "pid"), "a command that runs")
        with BlockingCell(hosts) as cell:
            cell.delete(f"{path}/run")

    operator = threading.Thread(target=delete)
    operator.start()
    script = f"echo $$ > {tmp_path}/pid; trap '' TERM; while :; do sleep 0.1; done"
    code, _, err = run("once", "--app", app, "--name", "x", "--within", "1h", "--", "sh", "-c", script)
    operator.join(PATIENCE_S)
    assert code == 3
    assert "the command is being stopped" in sentence(err)
    assert not Path(f"/proc/{int((tmp_path / 'pid').read_text())}").exists()


@pytest.mark.parametrize(("days", "said"), [(7, "7d ahead of the cell's"), (-7, "7d behind the cell's")])
def test_a_host_with_a_wrong_clock_runs_nothing(
    run: Run, app: str, monkeypatch: pytest.MonkeyPatch, days: int, said: str
) -> None:
    """A claim that is dated next week would keep all hosts from running the command until then."""
    command = ("once", "--app", app, "--within", "1h", "--", "echo", "ran")
    with monkeypatch.context() as patched:
        patched.setattr(SystemClock, "wall_ms", lambda _: time.time_ns() // 1_000_000 + days * 86_400_000)
        code, out, err = run(*command)
    assert (code, out) == (3, "")
    assert said in sentence(err)
    assert run(*command) == (0, "ran\n", "")


class Hosts:
    """Processes that run the same command, as several hosts do."""

    def __init__(self, hosts: str, count: int, *arguments: str) -> None:
        self.all = [
            _forks.started([*SYNOD, *arguments], stderr=subprocess.PIPE, env=clean_environment(SYNOD_CELL=hosts))
            for _ in range(count)
        ]

    def __enter__(self) -> list[_forks.Forked]:
        return self.all

    def __exit__(self, *_: object) -> None:
        for process in self.all:
            process.kill()
            process.communicate()


def test_three_hosts_with_the_same_crontab_line(hosts: str, app: str, tmp_path: Path) -> None:
    """All are started in the same moment: one runs the command, and all end with 0."""
    command = ("--app", app, "--within", "1h", "--", "sh", "-c", f"echo ran >> {tmp_path}/log")
    with Hosts(hosts, 3, "once", *command) as started:
        assert [process.wait(PATIENCE_S) for process in started] == [0, 0, 0]
    assert lines(tmp_path / "log") == ["ran"]


def test_when_the_wrapper_of_a_migration_is_killed_the_next_host_does_it(hosts: str, app: str, tmp_path: Path) -> None:
    """The command of the first host is dead before the next one begins, and no host goes on before it is done."""
    log, go = tmp_path / "log", tmp_path / "go"
    script = f"echo $PPID $$ >> {log}; until [ -e {go} ]; do sleep 0.05; done; echo done >> {log}"
    command = ("--app", app, "--revision", "a", "--session-timeout", "6s", "--", "sh", "-c", script)
    with Hosts(hosts, 3, "once", *command) as started:
        parent, first = map(int, wait_for(lambda: lines(log), "a host that runs it")[0].split())
        [running] = [process for process in started if process.pid == parent]
        waiting = [process for process in started if process is not running]
        for process in waiting:
            assert process.stderr is not None
            assert "waiting for it to finish" in process.stderr.readline().decode()
        running.send_signal(signal.SIGKILL)
        wait_for(
            lambda: len(lines(log)) == 2 or any(process.poll() is not None for process in waiting),
            "another host that runs it",
        )
        assert [process.poll() for process in waiting] == [None, None]
        assert not Path(f"/proc/{first}").exists()
        go.touch()
        assert [process.wait(PATIENCE_S) for process in waiting] == [0, 0]
    assert lines(log)[2:] == ["done"]


def test_the_wait_for_another_host_can_be_limited(run: Run, hosts: str, app: str) -> None:
    """A start script must not hang because another host does."""
    with BlockingCell(hosts) as cell:
        claim = cell.claim(job_path(app, "true"), revision="a", by="web-1")
        assert claim is not None
        with claim:
            code, _, err = run("once", "--app", app, "--revision", "a", "--timeout", "0.1", "--", "true")
    assert code == 3
    assert "true was not run: another host is still running it after 1 s" in err


def test_hosts_that_waited_do_not_repeat_a_failure(hosts: str, app: str) -> None:
    """Otherwise a migration that breaks would break on every host in turn."""
    with BlockingCell(hosts) as cell:
        run = cell.claim(job_path(app, "echo ran"), revision="a", by="web-1")
        assert run is not None
        with run, Hosts(hosts, 1, "once", "--app", app, "--revision", "a", "--", "echo", "ran") as [process]:
            assert process.stderr is not None
            assert "web-1 is running echo ran for revision a" in process.stderr.readline().decode()
            run.end("failed", error="no such table")
            assert process.wait(PATIENCE_S) == 1
            assert "failed in web-1: no such table" in sentence(process.stderr.read().decode())


# -- synod lock --at-least ---------------------------------------------------------------------------------------------


def test_a_lock_is_held_for_the_time_of_at_least(run: Run, hosts: str, app: str) -> None:
    """A host whose clock is late comes after a short command has ended, and must not run it again."""
    acquired: list[float] = []
    path = f"/locks/{app}"

    def wait_behind() -> None:
        with BlockingCell(hosts) as cell:
            wait_for(lambda: cell.exists(path) and cell.children(path), "a holder")
            with cell.lock(path):
                acquired.append(time.monotonic())

    other = threading.Thread(target=wait_behind)
    other.start()
    began = time.monotonic()
    assert run("lock", path, "--at-least", "0.5s", "--", "sh", "-c", "exit 4") == (4, "", "")
    other.join(PATIENCE_S)
    assert acquired[0] - began >= 0.5


def test_a_signal_ends_the_time_of_at_least(run: Run, app: str) -> None:
    """An operator who ends the wrapper wants the lock free; the exit code stays the command's."""
    code, _, err = run("lock", f"/locks/{app}", "--at-least", "1d", "--", "sh", "-c", "trap '' TERM; kill -TERM $PPID")
    assert code == 0
    assert "released before the --at-least time had passed: a signal was received" in sentence(err)


# -- synod cron --------------------------------------------------------------------------------------------------------


def test_cron_runs_a_command_until_sigterm(run: Run, hosts: str, app: str) -> None:
    """The run that is under way gets the signal and may finish; its outcome is in the record."""
    command = "trap '' TERM; kill -TERM $PPID; echo $SYNOD_DUE"
    code, out, err = run("cron", "* * * * * *", "--tz", "Asia/Tokyo", "--app", app, "--", "sh", "-c", command)
    assert code == 0
    assert out.strip().endswith("+09:00")
    assert "the run scheduled for" in err
    with BlockingCell(hosts) as cell:
        [job] = (name for name in cell.children(f"/jobs/{app}") if not name.startswith("."))
        record = json.loads(cell.get(f"/jobs/{app}/{job}")[0])
    assert (record["state"], shown(job)) == ("done", name_of(["sh", "-c", command]))


def test_cron_runs_the_commands_of_a_crontab(
    run: Run, app: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With the variables of the file; a failed command does not end it."""
    monkeypatch.setitem(_schedule.NAMED, "@hourly", "* * * * * *")
    crontab = tmp_path / "crontab"
    crontab.write_text("WORD=hello\n@hourly trap '' INT; kill -INT $PPID; echo $WORD; exit 7\n")
    code, out, err = run("cron", "--file", str(crontab), "--app", app)
    assert (code, out) == (130, "hello\n")
    assert "was interrupted by the shutdown" in err


def test_a_crontab_is_read_as_cron_reads_it() -> None:
    """Variables hold for the lines behind them, `\\%` is a percent sign, and a repeated command gets a name of its own."""
    text = """
    # comment
    0 3 * * *   ./a --full
    SHELL = "/bin/bash"
    CRON_TZ=Europe/Berlin
    @daily date +\\%F
    30 4 * * 7  ./a --full
    """
    first, second, third = read_crontab(text, "UTC")
    assert (first.name, first.schedule, first.tz) == ("./a --full", "0 3 * * *", "UTC")
    assert first.words == ("/bin/sh", "-c", "./a --full")
    assert (second.schedule, second.tz, second.words) == ("@daily", "Europe/Berlin", ("/bin/bash", "-c", "date +%F"))
    assert second.environment == {"SHELL": "/bin/bash"}
    assert third.name == "./a --full (30 4 * * 7)"


@pytest.mark.parametrize(("line", "said"), [("0 3 * * *", "no command"), ("@daily mail a%hello", "standard input")])
def test_a_line_that_cron_would_read_otherwise_is_refused(line: str, said: str) -> None:
    """Nothing is started with half of a crontab."""
    with pytest.raises(UserError, match=rf"line 2 .*{said}"):
        read_crontab(f"\n{line}", "UTC")


# -- names, and synod jobs ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "name",
    ["./nightly.sh --full", "a/b", "..", ".", "100%", "a%2Fb", "two\nlines", "\udcff", "Grüße \U0001f600"],
)
def test_every_command_has_a_name_that_a_path_can_have(name: str) -> None:
    """And people read it as it was typed."""
    validate_path(job_path("app", name))
    assert not znode_of(name).startswith(".")
    if name.isascii():
        assert shown(znode_of(name)) == name


def test_a_long_command_has_a_short_name_of_its_own() -> None:
    """Two that differ only at their end stay two jobs."""
    long = 1_000 * "a"
    assert znode_of(f"{long}b") != znode_of(f"{long}c")
    assert len(znode_of(long)) == NAME_CHARS_MAX


def test_a_leader_that_works_is_not_forgotten(run: Run, hosts: str, app: str) -> None:
    """The directory of its election stays when it has ended, and is deleted with the record."""
    path = job_path(app, "consume")
    with BlockingCell(hosts) as cell:
        cell.create(path, JobRecord(due=1e9, state="running", schedule="leader", by="web-1").encode(), makepath=True)
        with cell.elect(f"{path}/leader"):
            assert json.loads(run("jobs", "--app", app, "--json")[1])["jobs"][0]["outcome"] == "running"
            assert run("jobs", "forget", "consume")[0] == 1
        assert json.loads(run("jobs", "--app", app, "--json")[1])["jobs"][0]["outcome"] == "interrupted"
        assert run("jobs", "forget", "consume") == (0, "", "")
        assert cell.exists(path) is None


@pytest.mark.parametrize(("schedule", "count"), [("*/5 * * * * *", 2), ("* * * * *", 0)])
def test_jobs_shows_seconds_only_for_a_frequent_job(run: Run, hosts: str, app: str, schedule: str, count: int) -> None:
    """Without seconds, the last and the next run of such a job would look the same."""
    with BlockingCell(hosts) as cell:
        claim = cell.claim(f"/jobs/{app}/tick", due=1e9, schedule=f"CRON_TZ=UTC {schedule}")
        assert claim is not None
        with claim:
            assert len(re.findall(r" \d\d:\d\d:\d\d ", run("jobs", "--app", app)[1])) == count


def test_jobs_are_listed_and_forgotten(run: Run, hosts: str, app: str) -> None:
    """One that runs cannot be forgotten, since another host would begin it then."""
    assert run("once", "--app", app, "--within", "1h", "--", "true")[0] == 0
    with BlockingCell(hosts) as cell:
        claim = cell.claim(f"/jobs/{app}/report", due=1e9, by="web-1", schedule="CRON_TZ=Asia/Tokyo 0 3 * * *")
        assert claim is not None
        with claim, contextlib.suppress(KeyError):
            _, out, _ = run("jobs", "--app", app, "--json")
            report, true = json.loads(out)["jobs"]
            assert (
                " ".join(list(report)[:12]) == "app name schedule next last outcome began took error starts by revision"
            )
            assert (report["app"], report["name"], report["by"], report["starts"]) == (app, "report", "web-1", 1)
            assert (report["outcome"], report["last"]) == ("running", "2001-09-09T01:46:40+00:00")
            assert report["next"].endswith("T18:00:00+00:00")
            assert (true["name"], true["outcome"], true["schedule"], true["next"]) == (
                "true",
                "done",
                "within 1h",
                None,
            )
            code, _, err = run("jobs", "forget", "report")
            assert (code, "is currently running on web-1" in sentence(err)) == (1, True)
    _, out, _ = run("jobs", "--app", app)
    first = out.splitlines()[1].split()
    assert (first[0], first[-1]) == ("CRON_TZ=Asia/Tokyo", f"{app}/report")
    assert run("jobs", "forget", f"{app}/report") == (0, "", "")
    assert run("jobs", "forget", "--app", app, "true", "--json") == (0, f'{{"app": "{app}", "name": "true"}}\n', "")
    assert run("jobs", "--app", app) == (0, "no job has run yet\n", "")
    assert run("jobs", "forget", f"{app}/report")[0] == 1
