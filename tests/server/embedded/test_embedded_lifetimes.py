"""With a `data_dir`, lifetimes pass between runs, never end early, and pause during an outage within a run."""

import subprocess
import sys
import time

import pytest

import synod
from _waiting import PATIENCE_S, wait_for
from synod.client import ACL, PERM_CREATE, PERM_READ
from synod.server.embedded import LocalReplicas

pytestmark = pytest.mark.requires("pure")

NAMES = ["a", "b", "c"]
HOUR_S = 3_600
DAY_S = 24 * HOUR_S


class Clock:
    """The wall clock of the replicas. Moving it within a run looks like an outage, because cell time does not follow."""

    def __init__(self, monkeypatch):
        self.ahead_s, self._real_ns = 0, time.time_ns
        for name in ("time.time_ns", "synod.server._host.time_ns"):
            monkeypatch.setattr(name, lambda: self._real_ns() + self.ahead_s * 10**9)


@pytest.fixture
def clock(monkeypatch):
    return Clock(monkeypatch)


@pytest.fixture
def run(tmp_path, clock):
    """A function that starts a run with a clock that is so many seconds ahead."""

    def start(ahead_s, names=("a",), **options):
        clock.ahead_s = ahead_s
        return synod.DistributedSystem(list(names), data_dir=tmp_path, join=False, **options)

    return start


@pytest.fixture
def only_cell_time(monkeypatch):
    """Switch off the deletions at the start, which would hide a cell time that has not advanced."""

    async def keep(*_):
        pass

    monkeypatch.setattr(LocalReplicas, "delete_expired", keep)


def test_a_daily_script_finds_its_keys_expired(run):
    with run(0, NAMES, state_ttl_s=HOUR_S) as system:
        system.write("by default", 1)
        system.write("week", 1, ttl_s=7 * DAY_S)
    for day in (1, 2):
        with run(day * DAY_S, NAMES, state_ttl_s=HOUR_S) as system:
            assert system.keys() == ["week"]
            system.write("hour", day, ttl_s=HOUR_S)


@pytest.mark.usefixtures("only_cell_time")
@pytest.mark.slow
def test_a_lifetime_that_began_in_an_earlier_run_ends_during_this_run(run):
    with run(0) as system:
        system.write("key", 1, ttl_s=HOUR_S)
    with run(HOUR_S - 2) as system:
        wait_for(lambda: system.read("key") is None, "the expiry")


@pytest.mark.usefixtures("only_cell_time")
def test_the_time_that_each_start_takes_does_not_add_up(run, clock, monkeypatch):
    """Here a start takes ten minutes, and each run writes a newer key, which limits the next run's jump."""
    start = LocalReplicas.open

    async def start_slowly(replicas):
        clock.ahead_s += 600
        await start(replicas)

    monkeypatch.setattr(LocalReplicas, "open", start_slowly)
    for number in range(5):
        with run(number * 600) as system:
            if number == 0:
                system.write("key", 1, ttl_s=2_100)
            system.write("newer", number, ttl_s=DAY_S)
            assert system.read("key") == (1 if number < 4 else None)


@pytest.mark.slow
@pytest.mark.parametrize("stopped", ["leader", "all"])
def test_an_outage_within_a_run_pauses_lifetimes(run, clock, stopped):
    """Whether the next leader is a node that has kept running, or a node that has restarted."""
    with run(0, NAMES) as system:
        system.write("key", 1, ttl_s=HOUR_S)
        names = NAMES if stopped == "all" else [system.leader]
        clock.ahead_s = DAY_S
        for name in names:
            system.stop_node(name)
        if stopped == "all":
            for name in names:
                system.start_node(name)
        assert system.leader is not None
        system.write("other", 1)
        assert system.read("key") == 1


def test_a_key_that_was_renewed_after_an_outage_keeps_its_time(run, clock):
    with run(0) as system:
        for key in ("renewed", "old"):
            system.write(key, 1, ttl_s=HOUR_S)
        system.stop_node("a")
        clock.ahead_s = DAY_S
        system.start_node("a")
        system.write("renewed", 2, ttl_s=HOUR_S)
    with run(DAY_S + HOUR_S - 300) as system:
        assert system.keys() == ["renewed"]
    with run(DAY_S + HOUR_S + 300) as system:
        assert system.keys() == []


def test_a_clock_that_goes_back_ends_no_lifetime(run):
    with run(0) as system:
        system.write("key", 1, ttl_s=HOUR_S)
    for ahead_s in (-400 * DAY_S, -DAY_S, 2_400, -DAY_S, 2_400):
        with run(ahead_s) as system:
            system.write("other", 1, ttl_s=60)
            assert system.read("key") == 1


def test_one_run_with_a_clock_that_was_ahead_does_not_stop_later_lifetimes(run):
    with run(400 * DAY_S) as system:
        system.write("week", 1, ttl_s=7 * DAY_S)
    with run(0) as system:
        system.write("hour", 1, ttl_s=HOUR_S)
    with run(DAY_S) as system:
        assert system.keys() == ["week"]


@pytest.mark.slow
def test_a_start_deletes_more_keys_than_a_cell_does_in_a_second(run):
    with run(0) as system:
        for part in range(25):
            system.update([f"{part}/{number}" for number in range(100)], lambda *_: (1,) * 100, ttl_s=HOUR_S)
    with run(DAY_S) as system:
        assert system.keys() == []


def test_an_expired_znode_that_an_acl_protects_does_not_fail_the_start(run):
    with run(0) as system:
        system.cell.create("/audit", acl=[ACL(PERM_READ | PERM_CREATE, "world", "anyone")])
        system.cell.run(system.cell.cell.create("/audit/entry", ttl_ms=HOUR_S * 1_000))
    with run(DAY_S) as system:
        wait_for(lambda: system.cell.exists("/audit/entry") is None, "the expiry by cell time")


KILLED = """
import os, sys, synod
system = synod.DistributedSystem(["a", "b", "c"], data_dir=sys.argv[1], join=False)
system.write("hour", 1, ttl_s=3600)
system.write("year", 1, ttl_s=365 * 86400)
with system.lock("held"):
    os._exit(0)
"""


@pytest.mark.slow
def test_a_killed_run_leaves_neither_its_expired_keys_nor_its_locks(run, tmp_path):
    """The gap is longer than the timeout of a session."""
    subprocess.run([sys.executable, "-c", KILLED, tmp_path], check=True, timeout=PATIENCE_S)
    with run(100 * DAY_S, NAMES) as system, system.lock("held"):
        assert system.keys() == ["year"]


async def test_a_local_cell_pauses_as_a_real_cell_does(tmp_path, clock):
    async with synod.local(tmp_path) as cell:
        await cell.create("/key", ttl_ms=HOUR_S * 1_000)
    clock.ahead_s = DAY_S
    async with synod.local(tmp_path) as cell:
        assert await cell.exists("/key")
