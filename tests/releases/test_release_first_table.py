"""A service of 0.5.0 is upgraded, gets its first table and loses it again, one instance at a time and under load."""

# ruff: noqa: F401, F811 -- imported fixtures

import itertools
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

from framework.state.state_databases import server, url
from releases.fleet import Fleet, under_load
from releases.processes import NEW, PATIENCE_S, thorough
from releases.stores import POSTGRES, site

pytestmark = [pytest.mark.slow, pytest.mark.requires("pure"), pytest.mark.timeout(600)]

OLD = "0.5.0"
SERVICE = Path(__file__).with_name("service_first_table.py")
NAMES = "abc"
CALLERS = 4
DEPOSIT = "/accounts/{}/deposit"
WRITES = list(itertools.product([DEPOSIT, "/bonuses?name={}"], NAMES))


def refusal(site, version, **variables):
    """Return the log of an instance that must not start."""
    words = ["-m", "uvicorn", f"{SERVICE.stem}:app", f"--app-dir={SERVICE.parent}", "--port=0"]
    options = site.options(version, **variables)
    done = subprocess.run([sys.executable, *words], capture_output=True, timeout=PATIENCE_S, check=False, **options)
    assert done.returncode != 0
    return done.stderr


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
        with fleet.balanced(number // 7) as http:  # 0.5.0 can fail a write without a key while it owns no shard
            response = http.post((DEPOSIT if fleet.versions[http] == OLD else route).format(name))
        assert response.is_success, response.text
        balances[name].append(response.json())

    def replace(version, **variables):
        """Start an instance, and stop the oldest. Each mixture serves some writes."""
        fleet.start(version, **variables)
        wait_for_calls(12)
        fleet.stop_oldest()
        wait_for_calls(12)

    with Fleet(site, SERVICE) as fleet:
        fleet.start(OLD)
        fleet.start(OLD)
        with under_load(*(partial(call, first) for first in range(CALLERS))) as wait_for_calls:
            replace(NEW)
            assert "First upgrade all instances" in refusal(site, NEW, TABLES="1")
            replace(NEW)
            replace(NEW, TABLES="1")
            replace(NEW, TABLES="1")
            assert "upgrade this program to synod 0.6.0" in refusal(site, OLD)
            for _ in range(3):  # the third instance is the first that starts without a table beside it
                replace(NEW)
            replace(OLD)
        with fleet.balanced() as http:
            for name in NAMES:
                assert sorted(balances[name]) == list(range(1, http.get(f"/accounts/{name}").json() + 1))
