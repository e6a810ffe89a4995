"""A cell of real processes grows from one machine, which then loses its disk."""

import asyncio
import signal
import time

import pytest

from _cells import synod
from machine.machine_processes import PATIENCE_S, Machines, machines
from synod.certs import Keyring
from synod.client import SessionInfo, Unavailable, connect

__all__ = ["machines"]


def grow(machines: Machines) -> None:
    machines.start(0, listed="0")
    machines.ready(0)
    for number in (1, 2):
        machines.start(number)
    machines.ready(1, 2)
    machines.says(1, "serves, but does not vote yet")
    machines.command("create", "/kept", "value", done_if="exists")


def hurry(machines: Machines, *numbers: int) -> None:
    """Stop machines without their wait for a majority."""
    for number in numbers:
        machines.running[number].send_signal(signal.SIGINT)
    machines.stop(*numbers)


@pytest.mark.slow
def test_a_second_cell_from_a_rolled_back_list_halts(machines: Machines) -> None:
    """New machines vote after the deploy. The second cell stays halted and keeps its data, and its machine then rejoins."""
    grow(machines)
    said = synod("doctor", cell=machines.list(), environment={"SYNOD_SECRET": machines.secret.reveal()}).stdout
    assert "list-outdated" in said
    hurry(machines, 0)
    machines.start(0)
    machines.members()
    hurry(machines, 0, 1, 2)
    directory = machines.path / "data-0"
    directory.rename(machines.path / "lost")
    machines.start(0, listed="0")
    machines.ready(0)
    for number in (1, 2):
        machines.start(number)
    for _ in ("when the cells meet", "after a restart"):
        machines.says(0, "has halted its replica")
        machines.stop(0)
        assert (directory / "halted").exists()
        machines.start(0, listed="0")
    machines.ready(1, 2)
    machines.says(0, "has halted its replica")
    machines.stop(0)
    assert synod("backup", "--from-dir", str(directory), str(machines.path / "second.synod")).returncode == 0
    directory.rename(machines.path / "aside")
    machines.start(0)
    machines.ready(0)
    assert "value" in machines.command("get", "/kept")


@pytest.mark.slow
def test_an_empty_cell_halts_although_its_machine_had_another_id(machines: Machines) -> None:
    """The other replicas reject its certificate, and send no hello. Until it halts, it refuses their clients."""
    machines.begin()
    tls = Keyring((machines.secret,)).context()

    async def detached(session: SessionInfo | None, wait_s: float) -> SessionInfo:
        async with connect(machines.list(), tls=tls, session=session, timeout=wait_s) as client:
            return await client.detach()

    session = asyncio.run(detached(None, PATIENCE_S))
    hurry(machines, 0, 1, 2)
    (machines.path / "data-1").rename(machines.path / "lost")
    machines.start(1, listed="1")
    machines.ready(1)
    with pytest.raises(Unavailable):
        asyncio.run(detached(session, 5))
    machines.says(1, "comes from a larger cell")
    for number in (0, 2):
        machines.start(number)
    machines.says(1, "has halted its replica")
    assert "value" in machines.command("get", "/kept")


@pytest.mark.thorough
def test_a_learner_has_the_data_when_the_only_voter_is_lost(machines: Machines) -> None:
    """The other learner keeps calling the recovered cell of one machine, and does not stop it."""
    grow(machines)
    login = {"SYNOD_SECRET": machines.secret.reveal()}
    assert synod("get", "/kept", cell=machines.list("1"), environment=login).returncode == 0
    machines.stop(0, wipe=True)
    machines.says(1, "had no vote yet")
    machines.stop(1)
    rescued = str(machines.path / "rescued.synod")
    assert synod("backup", "--from-dir", str(machines.path / "data-1"), rescued).returncode == 0
    machines.secret = machines.secret.for_restore(time.time())
    machines.start(0, "up", "--restore", rescued, listed="0")
    machines.says(0, "--restore is still set")
    machines.says(2, "has been restored as a new cell")
    assert "value" in machines.command("get", "/kept")
