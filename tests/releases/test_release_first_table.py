"""A service gets its first table and loses it again, one instance at a time and under load, with both versions mixed."""

import itertools
from functools import partial
from pathlib import Path

import pytest

from releases import PREVIOUS
from releases.fleet import Fleet, under_load
from releases.processes import (
    NEW,
    SIDE_BY_SIDE,
    thorough,
)
from releases.stores import POSTGRES

pytestmark = SIDE_BY_SIDE

SERVICE = Path(__file__).with_name("service_first_table.py")
NAMES = "abc"
CALLERS = 4
WRITES = list(itertools.product(["/accounts/{}/deposit", "/bonuses?name={}"], NAMES))


@pytest.mark.parametrize(
    ("store", "atomic"),
    [
        ("cell", "1"),
        pytest.param("postgres", "", marks=[POSTGRES, pytest.mark.thorough]),
        thorough("cell", ""),
        pytest.param("postgres", "1", marks=[POSTGRES, pytest.mark.thorough]),
    ],
)
def test_the_first_table_comes_and_goes_without_a_failed_or_lost_write(site, atomic):
    """The callers never retry. `balances` has what each account's writes have returned."""
    site.variables["ATOMIC"] = atomic
    balances = {name: [] for name in NAMES}

    def call(first, number):
        route, name = WRITES[(first + number) % len(WRITES)]
        with fleet.balanced(number // 7) as http:
            response = http.post(route.format(name))
        assert response.is_success, response.text
        balances[name].append(response.json())

    def replace(version, **variables):
        """Start an instance, and stop the oldest. Each mixture serves some writes."""
        fleet.start(version, **variables)
        wait_for_calls(12)
        fleet.stop_oldest()
        wait_for_calls(12)

    with Fleet(site, SERVICE) as fleet:
        fleet.start(PREVIOUS)
        fleet.start(NEW)
        with under_load(*(partial(call, first) for first in range(CALLERS))) as wait_for_calls:
            for version in (PREVIOUS, NEW, PREVIOUS):  # each starts beside the other version
                replace(version, TABLES="1")
            for version in (
                NEW,
                PREVIOUS,
                NEW,
            ):  # the third instance is the first that starts without a table beside it
                replace(version)
        with fleet.balanced() as http:
            for name in NAMES:
                assert sorted(balances[name]) == list(range(1, http.get(f"/accounts/{name}").json() + 1))
