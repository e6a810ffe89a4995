"""A clone does not run the replica of its original, and no other machine is mistaken for a clone."""

import shutil

import pytest

from _waiting import wait_for
from machine.machine_processes import PATIENCE_S, machines  # noqa: F401 -- a fixture
from machine.machine_steps import CELL, DISK, VOTES, members, step, waits
from synod.certs import Keyring
from synod.machine import Machine, _clone
from synod.machine._clone import CHECK_S, CloneCheck

ORIGINAL = {"cell_id": CELL.id, "id": DISK.id, "uptime_ms": 9_000}


@pytest.fixture(autouse=True)
def addresses(monkeypatch) -> list[str]:
    """What this machine's entry resolves to."""
    resolved = ["foreign"]
    monkeypatch.setattr(_clone, "addresses_of", lambda _: resolved)
    monkeypatch.setattr(_clone, "is_own_address", lambda address: address == "own")
    return resolved


@pytest.mark.parametrize(
    ("listed", "is_running", "is_clone"),
    [
        pytest.param(ORIGINAL, False, True, id="a clone starts"),
        pytest.param(ORIGINAL | {"uptime_ms": 5}, True, True, id="the original starts later"),
        pytest.param(None, False, False, id="a restart behind NAT, or at a new address"),
        pytest.param(ORIGINAL | {"uptime_ms": 150}, True, False, id="NAT leads back"),
        pytest.param(ORIGINAL | {"id": 1}, False, False, id="another replica has the old address"),
    ],
)
def test_only_another_process_of_the_same_replica_makes_a_clone(listed, is_running, is_clone):
    """In each case, the entry's address is not on this machine."""
    own = (ORIGINAL | {"uptime_ms": uptime_ms} for uptime_ms in (100, 200))
    check = CloneCheck(lambda _, address: listed if address == "c:8101" else next(own))
    assert check.is_clone(DISK, is_running=is_running, now_s=0) == is_clone


def test_a_clone_waits_until_the_name_is_its_own(addresses):
    """A restart of the original does not cost it its seat."""
    responses = iter([ORIGINAL])
    check = CloneCheck(lambda *_: next(responses, None))
    assert check.is_clone(DISK, is_running=False, now_s=0)
    assert check.is_clone(DISK, is_running=False, now_s=CHECK_S)
    addresses[:] = ["own"]
    assert not check.is_clone(DISK, is_running=False, now_s=2 * CHECK_S)


def test_a_clone_stops_its_replica():
    """The cell cannot tell the two disks apart, so the replica may even vote."""
    assert waits(step(disk=DISK, members=members(), is_running=True, own=VOTES, is_clone=True), "is a clone")


@pytest.mark.slow
def test_a_machine_with_copied_data_finds_its_original(machines, tmp_path):  # noqa: F811 -- a fixture
    """The original is a real process."""
    machines.start(0, listed="0")
    machines.ready(0)
    machines.stop(0)
    shutil.copytree(tmp_path / "data-0", tmp_path / "copy")
    machines.start(0, listed="0")
    machines.ready(0)
    clone = Machine(machines.list("0"), Keyring((machines.secret,)), data_dir=tmp_path / "copy")
    clone.start()
    try:
        wait_for(lambda: "is a clone" in clone.waits_for, "the clone's refusal", PATIENCE_S)
    finally:
        clone.stop()
