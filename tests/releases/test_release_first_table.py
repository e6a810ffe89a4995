"""A service of 0.5.0 is upgraded, gets its first table and loses it again, one instance at a time and under load."""

# ruff: noqa: F401 -- imported fixtures

import contextlib
import itertools
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from _waiting import wait_for
from framework.state.state_databases import server, url
from releases.processes import NEW, PATIENCE_S, Site, thorough

pytestmark = [pytest.mark.slow, pytest.mark.requires("pure"), pytest.mark.timeout(600)]

OLD = "0.5.0"
SERVICE = Path(__file__).with_name("service_first_table.py")
POSTGRES = pytest.mark.requires("postgres")
NAMES = "abc"
CALLERS = 4
DEPOSIT = "/accounts/{}/deposit"


class Fleet:
    """Instances behind a load balancer, and callers that never retry. `balances` has what each account's writes have returned."""

    def __init__(self, site):
        self.site, self.balances, self.failures = site, {name: [] for name in NAMES}, []
        self.is_over, self._old = False, set()
        self._instances, self._busy, self._lock = {}, [], threading.Lock()

    def start(self, version, **variables):
        running = contextlib.ExitStack()
        http = running.enter_context(self.site.instance(version, SERVICE, **variables))
        with self._lock:
            self._instances[http] = running
            if version == OLD:
                self._old.add(http)

    def stop_oldest(self):
        with self._lock:
            running = self._instances.pop(http := next(iter(self._instances)))
        wait_for(lambda: http not in self._busy, "its last response", PATIENCE_S)
        running.close()

    def replace(self, version, **variables):
        """Start an instance, and stop the oldest. Each mixture serves some writes."""
        self.start(version, **variables)
        self._wait_for_writes()
        self.stop_oldest()
        self._wait_for_writes()

    def _wait_for_writes(self):
        wanted = len(self.balances["a"]) + 15
        wait_for(lambda: self.failures or len(self.balances["a"]) >= wanted, "writes", PATIENCE_S)
        assert not self.failures

    def call(self, first):
        routes = itertools.cycle(itertools.product([DEPOSIT, "/bonuses?name={}"], NAMES))
        for number, (route, name) in enumerate(itertools.islice(routes, first, None)):
            with self._lock:
                if self.is_over:
                    return
                self._busy.append(http := [*self._instances][number // 7 % len(self._instances)])
            try:  # 0.5.0 can fail a write without a key while it owns no shard
                response = http.post((DEPOSIT if http in self._old else route).format(name))
                (self.balances[name] if response.is_success else self.failures).append(response.json())
            finally:
                self._busy.remove(http)

    def refusal(self, version, **variables):
        """Return the log of an instance that must not start."""
        words = ["-m", "uvicorn", f"{SERVICE.stem}:app", f"--app-dir={SERVICE.parent}", "--port=0"]
        options = self.site.options(version, **variables)
        done = subprocess.run([sys.executable, *words], capture_output=True, timeout=PATIENCE_S, check=False, **options)
        assert done.returncode != 0
        return done.stderr

    @contextlib.contextmanager
    def under_load(self):
        with ThreadPoolExecutor(CALLERS) as pool:
            callers = [pool.submit(self.call, first) for first in range(CALLERS)]
            try:
                yield
            finally:
                self.is_over = True
        for caller in callers:
            caller.result()

    def stored(self):
        return {name: next(iter(self._instances)).get(f"/accounts/{name}").json() for name in NAMES}

    def close(self):
        while self._instances:
            self.stop_oldest()


@pytest.mark.parametrize(
    ("store", "atomic"),
    [
        ("cell", "1"),
        pytest.param("postgres", "", marks=[POSTGRES, pytest.mark.thorough]),
        thorough("cell", ""),
        pytest.param("postgres", "1", marks=[POSTGRES, pytest.mark.thorough]),
    ],
)
def test_the_first_table_comes_and_goes_without_a_failed_or_lost_write(synod_cell, tmp_path, request, store, atomic):
    database = {"BANK_DATABASE": request.getfixturevalue("url")} if store == "postgres" else {}
    with contextlib.closing(Fleet(Site(tmp_path, SYNOD_CELL=synod_cell.hosts, ATOMIC=atomic, **database))) as fleet:
        fleet.start(OLD)
        fleet.start(OLD)
        with fleet.under_load():
            fleet.replace(NEW)
            assert "First upgrade all instances" in fleet.refusal(NEW, TABLES="1")
            fleet.replace(NEW)
            fleet.replace(NEW, TABLES="1")
            fleet.replace(NEW, TABLES="1")
            assert "upgrade this program to synod 0.6.0" in fleet.refusal(OLD)
            for _ in range(3):  # the third instance is the first that starts without a table beside it
                fleet.replace(NEW)
            fleet.replace(OLD)
        assert not fleet.failures
        for name, balance in fleet.stored().items():
            assert sorted(fleet.balances[name]) == list(range(1, balance + 1))
