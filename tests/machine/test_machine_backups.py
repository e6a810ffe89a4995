"""`--backups` takes backups beside a machine's replica, and its failures are findings that stop nothing."""

import contextlib
import json
import queue
import sys
from types import SimpleNamespace

import pytest

from _cells import http, synod
from _waiting import wait_for
from machine.machine_processes import APP, PATIENCE_S, Machines, machines, new_secret  # noqa: F401 -- a fixture
from synod.certs import Keyring
from synod.tools.backup import verify
from synod.tools.runner import _backups


def serves(port: int) -> bool:
    with contextlib.suppress(OSError):
        return http(port, "/")[0] == 200
    return False


@pytest.mark.slow
def test_a_failing_backup_is_a_finding_until_it_succeeds(machines: Machines) -> None:  # noqa: F811 -- the fixture
    """The service serves meanwhile, and a restart takes no second backup."""

    def findings() -> dict[str, dict]:
        login = {"SYNOD_SECRET": machines.secret.reveal()}
        report = json.loads(synod("doctor", "--json", cell=machines.list("0"), environment=login).stdout)
        is_checked = any(one["name"] == "backup" and not one["why"] for one in report["checks"])
        return {one["id"]: one for one in report["findings"] if one["check"] == "backup"} if is_checked else {"": {}}

    directory = machines.path / "mount" / "backups"
    (machines.path / "shop.py").write_text(APP)
    ports = f"--internal-ports={machines.entries[1].port}-{machines.entries[5].port}"
    words = ["shop:app", "--name=shop", "--key=/items/{sku}", f"--port={machines.public_port}", ports, "--linger=0"]
    machines.start(0, "run", *words, "--backups=mount/backups", listed="0")
    machines.says(0, "the backup failed")
    failing = wait_for(lambda: findings().get("backup-failing"), "the finding", PATIENCE_S)
    assert failing["problem"] == "The backups of replica 1 on 127.0.0.1 are failing"
    assert f"{directory} cannot be created" in failing["details"]
    wait_for(lambda: serves(machines.public_port), "a response", PATIENCE_S)
    directory.parent.mkdir()
    machines.says(0, "backed up the cell to")
    wait_for(lambda: not findings(), "the end of the findings", PATIENCE_S)
    [backup] = directory.iterdir()
    assert verify(str(backup)).damage == []
    machines.stop(0)

    changed_ns = directory.stat().st_mtime_ns
    machines.start(0, "up", f"--backups={directory}", listed="0")
    wait_for(lambda: directory.stat().st_mtime_ns != changed_ns, "a round", PATIENCE_S)
    wait_for(lambda: [*directory.iterdir()] == [backup], "the end of the round", PATIENCE_S)
    machines.stop(0)


@pytest.mark.parametrize(
    ("command", "limit_s", "failure"),
    [
        ((sys.executable, "-c", "import os; os.kill(os.getpid(), 9)"), PATIENCE_S, "exited with code -9"),
        ((sys.executable, "-c", "import signal; signal.pause()"), 0.1, "has not finished within 0.1 s"),
        (("/missing/python",), PATIENCE_S, "cannot run the backup process"),
    ],
    ids=["crash", "hang", "no process"],
)
def test_a_broken_backup_process_is_reported_and_retried(monkeypatch, tmp_path, command, limit_s, failure) -> None:
    for name, value in {"SYNOD": command, "ROUND_S_MAX": limit_s, "RETRY_S": 0, "RETRY_FACTOR": 0}.items():
        monkeypatch.setattr(_backups, name, value)
    reports = queue.SimpleQueue()
    machine = SimpleNamespace(own_replica=(0, "unused"), hosts="unused", report_backup=reports.put)
    with _backups.Backups(str(tmp_path), machine, Keyring((new_secret(),))).running():
        for _ in range(3):
            assert failure in reports.get(timeout=PATIENCE_S)


def test_a_hanging_directory_is_reported_before_its_round_is_killed(monkeypatch, tmp_path) -> None:
    monkeypatch.setattr(_backups, "SYNOD", (sys.executable, "-c", "import signal; signal.pause()"))
    monkeypatch.setattr(_backups, "HANGS_S", 0.1)
    reports = queue.SimpleQueue()
    machine = SimpleNamespace(own_replica=(0, "unused"), hosts="unused", report_backup=reports.put)
    with _backups.Backups(str(tmp_path), machine, Keyring((new_secret(),))).running():
        assert f"the backup to {tmp_path} is still running" in reports.get(timeout=PATIENCE_S)


@pytest.mark.parametrize(
    ("words", "error"),
    [
        (("up", "--backups=b"), "--backups needs --join"),
        (("run", "shop:app", "--backups=b"), "--backups needs --join"),
        (("run", "shop:app", "--edge=site.edge", "--backups=b"), "--backups cannot be combined with --edge"),
        (("up", "--join=127.0.0.1", "--backups="), "is not the name of a directory"),
    ],
)
def test_the_option_is_refused_where_it_would_take_no_backups(words, error) -> None:
    done = synod(*words)
    assert (done.returncode, error in done.stderr) == (2, True)
