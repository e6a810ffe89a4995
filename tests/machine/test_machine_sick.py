"""One sick machine of three harms no write, timer or job, and `synod doctor` names it."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixture

import signal
import socket
import time

import pytest

from _waiting import wait_for
from machine.sick_machines import PATIENCE_S, shop

pytestmark = [pytest.mark.slow, pytest.mark.requires("preload"), pytest.mark.timeout(600)]

in_each_role = pytest.mark.parametrize("role", ["leader", "follower"])


def names(finding, machine):
    return finding["subject"] == str(machine.id) and machine.entry.partition(":")[0] in finding["problem"]


@in_each_role
def test_a_wrong_clock_moves_no_timer_or_job(shop, role):
    sick, *_ = shop.by_role(role)
    for ahead_s in (8 * 3_600, -365 * 86_400):
        with sick.sick("clock", ahead_s):
            shop.works_on(*shop.machines)
            began_ms = 1_000 * time.time()
            shop.command("create", f"/stamp{ahead_s}", "")
            assert (
                began_ms - 1_000 < shop.command("get", f"/stamp{ahead_s}")["stat"]["ctime"] < 1_000 * (time.time() + 1)
            )
            findings = shop.findings("clock-skew", "service-clock-skew")
            assert names(findings["clock-skew"], sick)
            assert findings["service-clock-skew"]["subject"] == socket.gethostname()
            assert not [name for name in findings if name.startswith(("job", "state"))]
    shop.audit(*shop.machines)
    assert "so timers and jobs use the cell's time" in sick.log.read_text()


@in_each_role
def test_a_machine_that_boots_in_1970_moves_no_timer_or_job(shop, role):
    """Not even after another machine has failed, when only two clocks are left."""
    sick, failing, healthy = shop.by_role(role)
    sick.kill()
    with sick.sick("clock", 1_000 - int(time.time())):
        sick.start()
        shop.works_on(*shop.machines)
        failing.kill()
        shop.works_on(sick, healthy)
    shop.audit(sick, healthy)


@in_each_role
def test_a_hanging_disk_is_reported_and_loses_nothing(shop, role):
    sick, *others = shop.by_role(role)
    with sick.sick("disk"):
        wait_for(lambda: "the disk has finished no write" in sick.log.read_text(), "the warning", PATIENCE_S)
        assert names(shop.findings("disk-hanging")["disk-hanging"], sick)
        shop.works_on(*others)
    shop.audit(*shop.machines)
    assert "disk-hanging" not in shop.findings()


@pytest.mark.parametrize("role", ["follower", "leader"])
def test_a_full_log_does_not_turn_a_failure_into_an_outage(shop, role):
    sick, failing, healthy = shop.by_role(role)
    with sick.with_full_log():
        failing.kill()
        shop.works_on(sick, healthy)
        assert names(shop.findings("log-stalled")["log-stalled"], sick)
    shop.audit(sick, healthy)
    assert all(f"POST /orders/{number} " in sick.log.read_text() for number in sick.acknowledged[:-1])


@pytest.mark.parametrize(("role", "timeout_s"), [("follower", 0), ("leader", 30)])
def test_a_machine_without_dns_returns_after_an_interruption(shop, role, timeout_s):
    sick, *others = shop.by_role(role)
    with sick.sick("dns", timeout_s):
        assert names(shop.findings("dns-failing")["dns-failing"], sick)
        sick.signal(signal.SIGSTOP)
        wait_for(lambda: shop.instances() == 2, "its expiry", PATIENCE_S)
        shop.works_on(*others)
        sick.signal(signal.SIGCONT)
        shop.audit(*shop.machines)
