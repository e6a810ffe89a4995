"""An instance whose address is gone asks for a restart, but only if that helps, and never in a tight loop."""

from types import SimpleNamespace

import pytest

from synod.formats.services import Instance
from synod.framework.http.serving import AddressWatch, _address_watch, supervisor
from synod.framework.http.serving._address_watch import GONE_CHECKS

OLD, NEW, LOOPBACK = "192.0.2.1", "192.0.2.2", "127.0.0.1"


class Machine:
    """Has three instances at `OLD`. A new instance would get `next_host`."""

    def __init__(self, monkeypatch, address=OLD):
        self.addresses, self.next_host, self.restarts = {LOOPBACK, address}, NEW, []
        monkeypatch.setattr(_address_watch, "is_own_address", lambda host: host in self.addresses)
        monkeypatch.setattr(supervisor, "restart_instances", lambda: self.restarts.append(self.checks))
        entries = [Instance(f"box-{pid}-0000abcd", f"{OLD}:720{pid}") for pid in (1, 2, 3)]
        self.cell, self.checks = SimpleNamespace(state="connected"), 0
        directory = SimpleNamespace(service="shop", cell=self.cell, instances={each.name: each for each in entries})
        self._watches = [AddressWatch(directory, entry, self._find_host) for entry in entries]

    async def _find_host(self):
        return self.next_host

    async def has(self, *addresses, checks=4 * GONE_CHECKS):
        self.addresses = {*addresses}
        for _ in range(checks):
            self.checks += 1
            for watch in self._watches:
                await watch.check()


async def test_one_instance_asks_for_a_restart_at_growing_intervals(monkeypatch):
    machine = Machine(monkeypatch)
    await machine.has(LOOPBACK, NEW, checks=300)
    assert machine.restarts == [5, 40, 110, 250]


async def test_short_losses_do_not_add_up(monkeypatch, caplog):
    machine = Machine(monkeypatch)
    for _ in range(3):
        await machine.has(LOOPBACK, NEW, checks=GONE_CHECKS - 1)
        await machine.has(LOOPBACK, OLD, checks=1)
    assert (machine.restarts, caplog.text) == ([], "")


@pytest.mark.parametrize(
    ("next_host", "state"),
    [(OLD, "connected"), (LOOPBACK, "connected"), ("192.0.2.9", "connected"), (NEW, "suspended")],
)
async def test_the_restart_waits_until_a_new_instance_would_do_better(monkeypatch, caplog, next_host, state):
    machine = Machine(monkeypatch)
    machine.next_host, machine.cell.state = next_host, state
    await machine.has(LOOPBACK, NEW)
    assert not machine.restarts
    assert f"no longer has the address {OLD}" in caplog.text
    machine.next_host, machine.cell.state = NEW, "connected"
    await machine.has(LOOPBACK, NEW)
    assert len(machine.restarts) == 1


async def test_an_address_that_was_never_local_is_not_missed(monkeypatch, caplog):
    machine = Machine(monkeypatch, NEW)
    await machine.has(LOOPBACK, NEW)
    assert (machine.restarts, caplog.text) == ([], "")


async def test_a_lack_of_file_descriptors_is_no_loss(monkeypatch, caplog):
    await Machine(monkeypatch).has()
    assert not caplog.text


async def test_another_server_gets_the_cure_in_its_log(monkeypatch, caplog):
    machine = Machine(monkeypatch)
    monkeypatch.setattr(supervisor, "restart_instances", None)
    await machine.has(LOOPBACK, NEW)
    assert "Restart this process" in caplog.text
