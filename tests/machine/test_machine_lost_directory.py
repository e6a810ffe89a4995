"""Machines whose data directories are deleted while they run."""

import json
import shutil

import pytest

from _cells import synod
from _waiting import wait_for
from machine.machine_processes import PATIENCE_S, Machines, machines  # noqa: F401 -- a fixture
from synod.certs import Keyring, Secret
from synod.machine import Machine, _machine

pytestmark = pytest.mark.slow


def recover(cell: Machines, listed: str) -> None:
    """Follow docs/operations/recovery.md."""
    numbers, positions = [*map(int, listed)], {}
    cell.stop(*numbers)
    for number in numbers:
        data, file = cell.path / f"data-{number}", str(cell.path / f"{number}.synod")
        positions[file] = json.loads(synod("backup", "--from-dir", str(data), file, "--json").stdout)["position"]
        data.rename(cell.path / f"aside-{number}")
    derived = synod("secret", "--for-restore", environment={"SYNOD_SECRET": cell.secret.reveal()})
    cell.secret = Secret.parse(derived.stdout.strip())
    for number in numbers:
        cell.start(number, "up", "--restore", max(positions, key=positions.__getitem__), listed=listed)
    cell.ready(*numbers)


def test_a_single_machine_waits_for_recovery(machines: Machines) -> None:  # noqa: F811
    """Its secret may still create a cell. It creates none, not even after a restart."""
    machines.start(0, listed="0")
    machines.ready(0)
    machines.command("create", "/kept", "value", done_if="exists")
    shutil.rmtree(machines.path / "data-0")
    machines.says(0, "creates no new cell")
    assert "is in use" in synod("backup", "--from-dir", str(machines.path / "data-0"), str(machines.path / "f")).stderr
    machines.stop(0)
    machines.start(0, listed="0")
    machines.says(0, "creates no new cell")
    recover(machines, "0")
    assert machines.command("get", "/kept") == "value\n"


@pytest.mark.parametrize("lost", ["012", pytest.param("01", marks=pytest.mark.thorough)])
def test_a_minority_is_replaced_and_a_majority_is_recovered(machines: Machines, lost: str) -> None:  # noqa: F811
    """The replaced machine keeps the file that it has saved."""
    machines.begin()
    shutil.rmtree(machines.path / "data-0")
    wait_for(lambda: machines.members().member(1).incarnation > 1, "the replacement", PATIENCE_S)
    assert any(machines.path.glob("data-0/refused-*/data/rescued-*.synod"))
    machines.command("set", "/kept", "later")
    for number in lost:
        shutil.rmtree(machines.path / f"data-{number}")
    for number in lost:
        machines.says(int(number), "creates no new cell")
    recover(machines, "012")
    assert machines.command("get", "/kept") == "later\n"


def test_a_stopping_machine_lets_its_replica_save_the_last_copy(machines: Machines, monkeypatch) -> None:  # noqa: F811
    """The replica needs longer to save than the machine waits for a replica that has its directory."""
    monkeypatch.setattr(_machine, "STOP_S", 0.0)
    data = machines.path / "data-0"
    machine = Machine(machines.list("0"), Keyring((machines.secret,)), data_dir=data)
    machine.start()
    try:
        assert machine.wait_ready(PATIENCE_S)
        created = ("create", "/kept", "value", "--cell", machines.entries[0].address("client"))
        assert (
            synod(*created, "--timeout", "60", environment={"SYNOD_SECRET": machines.secret.reveal()}).returncode == 0
        )
        data.rename(machines.path / "moved")  # a deletion could race with the files that the machine still writes
    finally:
        machine.hurry()
        machine.stop()
    (rescued,) = data.rglob("rescued-*.synod")
    assert synod("verify", str(rescued)).returncode == 0
