"""Queries stay serializable while narrow guards begin and end beside 0.6.0, which knows only the guards of tables."""

# ruff: noqa: F401, F811 -- imported fixtures

import itertools
from pathlib import Path

import pytest

from _waiting import wait_for
from releases.fleet import Fleet
from releases.processes import NEW, PATIENCE_S, state_command
from releases.stores import site
from synod.framework.state.commit import guard_of

pytestmark = [pytest.mark.slow, pytest.mark.requires("pure"), pytest.mark.timeout(600)]

OLD = "0.6.0"
SERVICE = Path(__file__).with_name("service_0_6_0.py")
GUARDS = "/state/bank/guards"


@pytest.mark.parametrize("store", ["cell"])
def test_a_value_has_one_holder_through_an_upgrade_and_a_rollback(site, synod_cell):
    """The instance of 0.6.0 joins a writer that has not heard of it. Its command then deletes the narrow guards too."""
    cell, numbers = synod_cell.connect_blocking(), itertools.count()

    def check(slow, fast):
        """`fast` takes an address between the query and the commit of `slow`."""
        email = f"{next(numbers)}@x"
        rival = f"{fast.base_url}/accounts/fast-{email}/open?email={email}"
        assert slow.post(f"/accounts/slow-{email}/open", params={"email": email, "rival": rival}).status_code == 409
        assert slow.get("/holders", params={"email": email}).json() == [f"fast-{email}"]

    def is_narrow(http):
        before = table_guard()
        http.post(f"/accounts/{next(numbers)}/open").raise_for_status()
        return table_guard() == before

    def table_guard():
        return cell.exists(f"{GUARDS}/{guard_of('/accounts'):03x}").version

    with Fleet(site, SERVICE) as fleet:
        old, new = fleet.start(OLD), fleet.start(NEW)
        check(old, new)
        check(new, old)
        assert not is_narrow(new)

        fleet.stop_oldest()
        wait_for(lambda: is_narrow(new), "narrow guards", PATIENCE_S)
        check(new, new)
        assert is_narrow(new)

        old = fleet.start(OLD)
        check(old, old)  # it knows the version of the table's guard now, and repeats no query while that stands still
        old.post("/reports/first", params={"branch": "none"}).raise_for_status()
        check(old, new)
        check(new, old)
        fleet.stop_oldest()
        check(old, old)

    assert any(name.startswith("n") for name in cell.children(GUARDS))
    state_command(site, OLD, "--delete", "--yes")
    assert not cell.exists(GUARDS)
