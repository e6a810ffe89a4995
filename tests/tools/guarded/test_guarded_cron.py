"""`synod cron` and `synod once` with real crontabs, reloads, time limits and several environments."""

import json
from pathlib import Path

import pytest

from _cells import sentence
from _waiting import wait_for
from synod.base import UserError
from synod.client import BlockingCell
from synod.formats.jobs import _schedule
from synod.framework.jobs import MEMBERS, Jobs, cron
from synod.tools.cli import _crontab
from synod.tools.cli._crontab import load_crontab, read_crontab
from synod.tools.guarded import _time_limit
from tools.cli.jobs.job_commands import Run, app, hosts, lines, run  # noqa: F401 -- fixtures

# ruff: noqa: F811 -- the imported fixtures are arguments


@pytest.fixture(autouse=True)
def _every_second(monkeypatch: pytest.MonkeyPatch) -> None:
    """A crontab has no seconds, so `@hourly` stands for every second here."""
    monkeypatch.setitem(_schedule.NAMED, "@hourly", "* * * * * *")
    monkeypatch.setenv("TZ", "UTC")


@pytest.mark.parametrize(
    ("line", "cure"),
    [
        ("*/2 * * * * * * echo tick", "sixth schedule field"),
        ("0 30 3 * * MON-FRI ./report", "Bad hour"),
        ("0 0 12 * * MON-FRI ./report", "sixth schedule field"),
        ("0 0 12 * * ? ./report", "sixth schedule field"),
        ("0 3 * * * 2030 ./report", "sixth schedule field"),
        ("0 3 * * * root /usr/bin/backup", "remove that column"),
        ("@daily www-data php cron.php", "remove that column"),
        ("@reboot ./warm-up", "host's own crontab"),
        ("~ 3 * * * ./report", "fixed number"),
        ("TZ=Asia/Tokyo 0 3 * * * ./report", "on a line of its own"),
        ("CRON_TZ=Mars", "no time zone"),
        ("export A=b", "without `export`"),
        ("SYNOD_TIME_LIMIT=soon", "such as 30m"),
    ],
)
def test_a_line_that_would_be_misread_is_refused_with_its_number(line: str, cure: str) -> None:
    """Otherwise the mistake would show only when the job is due, or never."""
    with pytest.raises(UserError, match=f"line 2 .*{cure}"):
        read_crontab(f"# jobs\r\n{line}\r\n", None)


@pytest.mark.parametrize(
    ("line", "warning"),
    [
        ("0 0 31 2 * ./disabled", "never due"),
        ("0 3 * * * deploy-user ./report", "If it is a user"),
        ("0 3 * * * ./report\u00a0--full", "U+00A0"),
        ("0 3 * * * ./report \\", "backslash"),
        ("MAILTO=ops@example.com", "sends no mail"),
        ("PATH=$PATH:/opt/bin", "does not expand"),
        ("TZ=Asia/Shanghai\n0 3 * * * ./report", "schedules are in UTC"),
    ],
)
def test_a_suspicious_line_gets_a_warning(line: str, warning: str) -> None:
    """The other lines still run."""
    warnings: list[str] = []
    entries = read_crontab(f"*/5 * * * * ./tidy\n{line}", None, warn=warnings.append)
    assert entries[0].name == "./tidy"
    assert [said.startswith("line ") and warning in said for said in warnings] == [True]


def test_an_ordinary_crontab_gets_no_warning() -> None:
    """Neither shell syntax nor a `TZ` next to an explicit zone is a false alarm."""
    text = """
    MAILTO=""
    TZ=Asia/Shanghai
    SCHEDULE=run 0 3 * * *
    CRON_TZ=Asia/Shanghai
    0 3 * * sat-sun  cd /srv && ./report > /dev/null 2>&1
    0 3 * * *        LANG=C ./report "\u201cquoted\u201d"  # root's report
    0 3 * * *        2>/dev/null test -x ./a && ./a
    0 3 * * *        find /tmp -exec rm {} \\;
    """
    warnings: list[str] = []
    assert len(read_crontab(text, None, warn=warnings.append)) == 4
    assert warnings == []


def test_one_line_may_stand_under_many_zones() -> None:
    """The first two keep the names under which they were released. An empty CRON_TZ restores the default."""
    text = "".join(f"CRON_TZ={zone}\n0 8 * * * true\n" for zone in ("Asia/Tokyo", "Europe/Berlin", '""'))
    assert [(entry.name, entry.tz) for entry in read_crontab(text, "America/Lima")] == [
        ("true", "Asia/Tokyo"),
        ("true (0 8 * * *)", "Europe/Berlin"),
        ("true (0 8 * * *, 2)", "America/Lima"),
    ]


def test_files_are_read_as_editors_save_them(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A byte order mark and a Latin-1 comment are harmless; UTF-16 and a huge file are refused."""
    file = tmp_path / "crontab"

    def load(data: bytes) -> list[str]:
        file.write_bytes(data)
        return [entry.name for entry in load_crontab(str(file), "UTC", time_limit=None, warn=pytest.fail)]

    assert load(b"\xef\xbb\xbf@daily echo \xc3\xbc\r\n# gr\xfc\xdfe") == ["echo \u00fc"]
    with pytest.raises(UserError, match="line 2 is not UTF-8"):
        load(b"@daily true\n" + "@daily false".encode("utf-16-le"))
    monkeypatch.setattr(_crontab, "BYTES_MAX", 100)
    with pytest.raises(UserError, match="is larger than"):
        load(b"#" * 101)


def test_check_shows_the_next_run_and_warns_of_tz(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    """An explicit zone silences the warning."""
    monkeypatch.setenv("TZ", "Asia/Shanghai")
    code, out, err = run("cron", "--check", "0 3 * * *", "--", "true")
    assert (code, out[10:]) == (0, "T03:00:00+00:00  0 3 * * *  true\n")
    assert "TZ is Asia/Shanghai" in sentence(err)
    assert run("cron", "--check", "--tz", "UTC", "0 3 * * *", "--", "true")[2] == ""


@pytest.mark.parametrize("name", ["HUP", "USR2"])
def test_sighup_reloads_and_lets_commands_finish(run: Run, app: str, tmp_path: Path, name: str) -> None:
    """The old command outlives the reload and gets no signal; the new one runs while it waits."""
    file, new, log = tmp_path / "crontab", tmp_path / "new", tmp_path / "log"
    new.write_text(f"@hourly echo new >> {log}\n")
    wait = f"for i in $(seq 600); do [ -s {log} ] && break; sleep 0.1; done"
    file.write_text(f"@hourly mv {new} {file}; kill -{name} $PPID; {wait}; echo old >> {log}; kill $PPID\n")
    code, _, err = run("cron", "--file", str(file), "--app", app)
    assert (code, lines(log)[0], lines(log).count("old")) == (0, "new", 1)
    assert "reloaded the crontab, which has 1 job" in err


def test_a_bad_file_keeps_the_old_schedule(run: Run, app: str, tmp_path: Path) -> None:
    """The command breaks the file in its first run, and ends `synod cron` in its second."""
    file = tmp_path / "crontab"
    file.write_text(f"@hourly if grep -qx bad {file}; then kill $PPID; else echo bad > {file}; kill -HUP $PPID; fi\n")
    code, _, err = run("cron", "--file", str(file), "--app", app)
    assert (code, err.count("starting the run") > 1) == (0, True)
    assert f"the old schedule stays in effect: {file}: line 1" in err


def test_cron_stops_a_hung_command_and_runs_the_next(run: Run, app: str, tmp_path: Path) -> None:
    """The limit stops that command only, not `synod cron`."""
    file, flag = tmp_path / "crontab", tmp_path / "flag"
    file.write_text(f"SYNOD_TIME_LIMIT=0.5s\n@hourly [ -e {flag} ] && kill $PPID && exit; : > {flag}; sleep 600\n")
    code, _, err = run("cron", "--file", str(file), "--app", app)
    assert code == 0
    assert "failed: TimeoutError: the command was stopped at its time limit of 0.5 s" in err


@pytest.mark.parametrize("trap", ["exit 0", ""])
def test_once_fails_at_its_time_limit(run: Run, app: str, monkeypatch: pytest.MonkeyPatch, trap: str) -> None:
    """Even if the command ignores SIGTERM, or exits with 0 on it: the revision is not done."""
    monkeypatch.setattr(_time_limit, "KILL_AFTER_S", 0.3)
    once = ("once", "--app", app, "--name", "x", "--revision", "a")
    assert run(*once, "--time-limit", "0.2", "--", "sh", "-c", f"trap '{trap}' TERM; sleep 600 & wait")[0] == 124
    assert "time limit" in json.loads(run("jobs", "--app", app, "--json")[1])["jobs"][0]["error"]
    assert run(*once, "--time-limit", "1h", "--", "echo", "ran") == (0, "ran\n", "")


def test_once_reports_a_run_that_hangs_on_another_host(run: Run, hosts: str, app: str) -> None:
    """Cron mails this line; without it, every later run would be skipped in silence."""
    with BlockingCell(hosts) as cell:
        claim = cell.claim(f"/jobs/{app}/true", due=1e9, by="web-1")
        assert claim is not None
        with claim:
            code, _, err = run("once", "--app", app, "--within", "1h", "--", "true")
    assert (code, "web-1" in err, "is still running" in sentence(err)) == (0, True, True)


def test_staging_does_not_take_the_migration_of_production(
    run: Run, hosts: str, app: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Production is refused until it has a chroot, or adopts the record."""
    once = ("--app", app, "--revision", "a", "--", "echo", "ran")
    monkeypatch.setenv("SYNOD_ENV", "staging")
    assert run("once", *once)[:2] == (0, "ran\n")
    monkeypatch.setenv("SYNOD_ENV", "production")
    code, out, err = run("once", *once)
    assert (code, out) == (2, "")
    assert f"SYNOD_ENV=production synod jobs adopt --app {app}" in err
    assert run("once", "--cell", f"{hosts}/{app}", *once)[:2] == (0, "ran\n")
    assert run("jobs", "adopt", "--app", app)[0] == 0
    assert run("once", *once)[:2] == (0, "")


def test_staging_cannot_adopt_the_jobs_of_a_production_that_is_up(
    run: Run, hosts: str, app: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Staging's error suggests the command, and production would run no job afterward."""

    @cron("0 3 * * *", name="report")
    def report() -> None: ...

    monkeypatch.setenv("SYNOD_ENV", "production")
    with Jobs(app, report, cell=hosts):
        wait_for(lambda: run("jobs", "adopt", "--app", app)[0] == 0, "a record, which its owner may adopt")
        wait_for(lambda: run("ls", f"/jobs/{app}/{MEMBERS}")[1], "the process is listed")
        monkeypatch.setenv("SYNOD_ENV", "staging")
        code, out, err = run("jobs", "adopt", "--app", app)
        assert (code, out, "'production' would lose their jobs" in sentence(err)) == (1, "", True)
        assert run("jobs", "adopt", "--app", app, "--force")[0] == 0


def test_the_commands_work_with_the_local_cell(run: Run) -> None:
    """For development. Both say that this cell coordinates nothing."""
    code, out, err = run("once", "--cell", "local", "--revision", "a", "--", "echo", "ran")
    assert (code, out, "runs every time" in sentence(err)) == (0, "ran\n", True)
    code, _, err = run("cron", "--cell", "local/team", "@hourly", "--", "sh", "-c", "kill $PPID")
    assert (code, "an in-process cell" in err) == (0, True)


def test_a_crontab_may_set_the_environment(run: Run, app: str, tmp_path: Path) -> None:
    """The variable is often in the file, and not in the process."""
    file = tmp_path / "crontab"
    for environment, expected in (("staging", 0), ("production", 2)):
        file.write_text(f"SYNOD_ENV={environment}\n@hourly kill $PPID\n")
        assert run("cron", "--file", str(file), "--app", app)[0] == expected
