"""Operators learn of a memory limit before it is reached, and each supervisor names a kill for lack of memory."""

import json
import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from _cells import SYNOD, Replica, clean_environment, free_ports, http, synod
from _cgroups import MIB, Cgroups
from _edge_sites import Headquarters, headquarters  # noqa: F401 -- a fixture
from _waiting import wait_for
from machine.machine_processes import Machines, machines  # noqa: F401 -- a fixture
from synod import BlockingCell
from tools.runner.runner_process import Running

pytestmark = pytest.mark.slow

EXPLANATION = (
    "The kernel killed it for lack of memory. Raise the memory limit of its container or systemd unit (256 MiB)"
)


@pytest.fixture
def cgroups(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Cgroups:
    """The limit of all processes that the test starts."""
    cgroups = Cgroups(tmp_path / "kernel")
    cgroups.set(limit=256, anon=50)
    for name, value in cgroups.environment().items():
        monkeypatch.setenv(name, value)
    return cgroups


@pytest.fixture
def replica(tmp_path: Path, cgroups: Cgroups) -> Iterator[Replica]:
    with Replica(tmp_path) as replica:
        yield replica


def replica_of(supervisor: int) -> int:
    [pid] = [child.pid for child in psutil.Process(supervisor).children() if "serve" in child.cmdline()]
    return pid


def findings(replica: Replica) -> dict[str, dict]:
    return {one["id"]: one for one in json.loads(synod("doctor", "--json", cell=replica.hosts).stdout)["findings"]}


def test_the_doctor_the_metrics_and_the_log_warn_and_a_restart_is_allowed(cgroups: Cgroups, replica: Replica) -> None:
    assert "memory-low" not in findings(replica)
    cgroups.set(limit=256, anon=205)
    assert findings(replica)["memory-low"]["level"] == "warning"
    metrics = dict(line.rsplit(" ", 1) for line in http(replica.http_port, "/metrics")[1].splitlines())
    assert float(metrics["synod_memory_used_bytes"]) == 205 * MIB
    assert float(metrics["synod_memory_catch_up_bytes"]) == 0
    assert float(metrics["synod_memory_limit_bytes"]) == 256 * MIB
    assert [http(replica.http_port, path)[0] for path in ("/readyz", "/stoppable")] == [200, 200]
    assert synod("status", cell=replica.hosts).returncode == 0
    wait_for(lambda: "memory is low" in replica.output(), "the warning")
    cgroups.set(limit=None, anon=205)
    assert "memory-low" not in findings(replica)


def test_a_replica_with_peers_warns_while_a_second_copy_of_its_data_still_fits(
    cgroups: Cgroups,
    machines: Machines,  # noqa: F811 -- the fixture
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The usual memory is at 78% of the limit, and the data needs another 3%."""
    cgroups.set(limit=256, anon=200)
    machines.begin()
    monkeypatch.setenv("SYNOD_SECRET", machines.secret.reveal())

    def doctor() -> str:
        return synod("doctor", cell=machines.list(), environment={"SYNOD_SECRET": machines.secret.reveal()}).stdout

    assert "low on memory" not in doctor()
    with BlockingCell(machines.list()) as cell:
        for number in range(16):
            cell.create(f"/large-{number}", bytes(MIB // 2))
    wait_for(lambda: "snapshot, it needs about 8 MiB more" in " ".join(doctor().split()), "the finding")
    machines.says(0, "memory is low for catching up from a peer's snapshot")


def test_the_only_replica_needs_no_memory_for_a_second_copy(cgroups: Cgroups, replica: Replica) -> None:
    cgroups.set(limit=256, anon=200)
    with BlockingCell(replica.hosts) as cell:
        for number in range(16):
            cell.create(f"/large-{number}", bytes(MIB // 2))
    assert "memory-low" not in findings(replica)


def test_an_instance_warns_and_its_kills_do_not_suggest_a_rollback(
    tmp_path, cgroups: Cgroups, replica: Replica
) -> None:
    running = Running(tmp_path, 1, flags=("--linger", "0", "--cell", replica.hosts))
    try:
        running.wait_said("1 instance at")
        cgroups.set(limit=256, anon=250)
        wait_for(lambda: "service-memory-low" in findings(replica), "the warning")

        (tmp_path / "closed").touch()  # no further instance finishes its start
        [serving] = running.children()
        cgroups.kill(serving)
        running.wait_said(f"instance {serving} has exited. {EXPLANATION}")
        [starting] = wait_for(lambda: running.children() - {serving}, "the next instance")
        cgroups.kill(starting)
        running.wait_said(f"instance {starting} has exited. {EXPLANATION}")
        finding = json.dumps(wait_for(lambda: findings(replica).get("service-not-running"), "the finding"))
        assert "Raise the memory limit" in finding
        assert "roll" not in finding

        [third] = wait_for(lambda: running.children() - {serving, starting}, "the third instance")
        os.kill(third, signal.SIGKILL)
        running.wait_said(f"instance {third} exited during its start (SIGKILL)")
    finally:
        running.end()


@pytest.mark.parametrize("victim", ["old", "new"])
def test_a_reload_reports_a_kill(tmp_path: Path, cgroups: Cgroups, victim: str) -> None:
    """The kernel usually picks the old instance, which is larger. The reload then succeeds, but has lost requests."""
    running = Running(tmp_path, 1)
    try:
        running.wait_said("1 instance at")
        [old] = running.children()
        (tmp_path / "closed").touch()
        command = [*SYNOD, "reload", str(running.process.pid)]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as reload:
            [new] = wait_for(lambda: running.children() - {old}, "the new instance")
            cgroups.kill(old if victim == "old" else new)
            (tmp_path / "closed").unlink()
            assert EXPLANATION in reload.communicate(timeout=60)[0]
    finally:
        running.end()


def test_a_machine_explains_the_kill_of_its_replica(cgroups: Cgroups, machines: Machines) -> None:  # noqa: F811 -- the fixture
    machines.start(0, listed="0")
    machines.ready(0)
    cgroups.kill(replica_of(machines.running[0].pid))
    machines.says(0, f"the replica exited with code -9. {EXPLANATION}")


def test_an_edge_site_explains_the_kill_of_its_replica(cgroups: Cgroups, headquarters: Headquarters) -> None:  # noqa: F811 -- the fixture
    headquarters.start()
    site = headquarters.add()
    site.launch("run", "shop:app", f"--edge={site.file}", f"--port={site.port}", "--linger=0")
    site.ready()
    cgroups.kill(replica_of(site.process.pid))
    site.says(f"restarting it. {EXPLANATION}")


def test_synod_up_explains_the_kill_of_its_replica(tmp_path: Path, cgroups: Cgroups) -> None:
    command = [
        *SYNOD,
        "up",
        "--replicas",
        "1",
        "--client-port",
        str(free_ports(3)[0]),
        "--data-dir",
        tmp_path / "data",
        "--json",
    ]
    with subprocess.Popen(
        command, env=clean_environment(), stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as up:
        try:
            cgroups.kill(json.loads(up.stdout.readline())["replicas"][0]["pid"])
            assert f"replica 1 exited with code -9: {EXPLANATION}" in up.communicate(timeout=60)[1]
        finally:
            up.kill()
