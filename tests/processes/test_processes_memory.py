"""A memory limit is found in each layout of cgroups, and only the kernel's victim is said to have run out of memory."""

import sys

import pytest

from _cgroups import MIB, Cgroups
from _waiting import wait_for
from synod.processes import ChildProcess
from synod.runtime import memory
from synod.runtime.memory import OomWatch, limited_memory

both_versions = pytest.mark.parametrize("version", [1, 2])


@pytest.fixture
def imitate(tmp_path, monkeypatch):
    def start(version: int = 2, **layout: str) -> Cgroups:
        cgroups = Cgroups(tmp_path, version, **layout)
        monkeypatch.setattr(memory, "PROC", cgroups.proc)
        return cgroups

    return start


@both_versions
@pytest.mark.parametrize(
    ("layout", "group"),
    [
        ({}, ""),
        ({"own": "/docker/1f", "top": "/docker/1f"}, ""),
        ({"own": r"/lxc/a\x2db/shop.service", "top": r"/lxc/a\x2db"}, "shop.service"),
        ({"own": "/system.slice/shop:1.service"}, "system.slice/shop:1.service"),
        ({"controllers": "cpuset,memory,pids"}, ""),
    ],
    ids=["a namespace", "no namespace", "a unit in a container", "a unit", "joint controllers"],
)
def test_the_limit_is_found(imitate, version, layout, group):
    imitate(version, **layout).set(group, limit=100, anon=80)
    assert limited_memory() == (80 * MIB, 100 * MIB)
    assert limited_memory().is_low


@both_versions
def test_a_tmpfs_counts_and_the_caches_do_not(imitate, version):
    imitate(version).set(limit=100, anon=50, shmem=29, cache=20)
    assert limited_memory() == (79 * MIB, 100 * MIB)
    assert not limited_memory().is_low


@both_versions
def test_the_fullest_limit_counts(imitate, version):
    """Other containers can fill the limit of a pod, although this container's own limit is lower."""
    cgroups = imitate(version, own="/pod/shop")
    cgroups.set("pod/shop", limit=100, anon=50)
    cgroups.set("pod", limit=200, anon=190)
    assert limited_memory() == (190 * MIB, 200 * MIB)
    cgroups.set("pod", limit=200, anon=60)
    assert limited_memory() == (50 * MIB, 100 * MIB)


@pytest.mark.parametrize(
    ("limit", "high", "lowest"), [(None, 100, 100), (200, 100, 100), (90, 100, 90), (90, None, 90)]
)
def test_a_limit_that_stalls_counts_like_one_that_kills(imitate, limit, high, lowest):
    cgroups = imitate()
    cgroups.set(limit=limit, anon=80)
    cgroups.set_high(high)
    assert limited_memory() == (80 * MIB, lowest * MIB)


def test_a_kill_is_not_blamed_on_a_limit_that_only_stalls(imitate):
    cgroups, watch = imitate(), OomWatch()
    cgroups.set(limit=256, anon=80)
    cgroups.set_high(100)
    cgroups.set_kills(1)
    assert "(256 MiB)" in watch.explain(-9)


def test_growth_fills_a_small_limit_before_a_fuller_large_one(imitate):
    cgroups = imitate(own="/pod/shop")
    cgroups.set("pod/shop", limit=100, anon=50)
    cgroups.set("pod", limit=1000, anon=600)
    assert limited_memory(40 * MIB) == (50 * MIB, 100 * MIB)


def test_the_limit_of_a_slice_applies_to_a_unit_without_the_controller(imitate):
    cgroups = imitate(own="/shop.slice/shop.service")
    cgroups.set("shop.slice", limit=100, anon=90)
    assert limited_memory() == (90 * MIB, 100 * MIB)


@both_versions
def test_there_may_be_no_limit(imitate, version):
    imitate(version).set(limit=None, anon=90)
    assert limited_memory() is None


@pytest.mark.parametrize("layout", [{"own": "/../other"}, {"own": "/other", "top": "/docker/1f"}])
def test_the_limit_of_another_group_does_not_count(imitate, layout):
    imitate(**layout).set(limit=100, anon=90)
    assert limited_memory() is None


@both_versions
@pytest.mark.parametrize("name", ["proc/self/cgroup", "proc/self/mountinfo", "c group/memory.stat"])
@pytest.mark.parametrize("content", [None, b"", b"\xff\x00 -1\n"])
def test_a_file_that_cannot_be_read_fails_nothing(imitate, tmp_path, version, name, content):
    imitate(version).set(limit=100, anon=90)
    if content is None:
        (tmp_path / name).unlink()
    else:
        (tmp_path / name).write_bytes(content)
    assert limited_memory() is None
    assert OomWatch().explain(-9) == ""


@both_versions
def test_a_kill_is_explained_with_the_limit(imitate, version):
    cgroups = imitate(version)
    cgroups.set(limit=256)
    cgroups.set_kills(3)
    watch = OomWatch()
    assert watch.explain(-9) == "", "a kill by hand"
    cgroups.set_kills(4)
    assert watch.explain(1) == watch.explain(-15) == ""
    assert "lack of memory. Raise the memory limit of its container or systemd unit (256 MiB)" in watch.explain(-9)


def test_a_victim_that_is_still_exiting_has_not_survived(imitate):
    """There is no limit here, as when the whole machine runs out of memory."""
    cgroups, watch = imitate(), OomWatch()
    cgroups.set_kills(1)
    cgroups.show(7, is_dying=True)
    watch.note_alive(7)
    assert "add memory to the machine" in watch.explain(-9)


def test_a_kill_by_hand_is_not_confused_with_the_kills_before_and_after_it(imitate, tmp_path):
    cgroups = imitate()
    child = ChildProcess([sys.executable, "-c", "import time; time.sleep(600)"], tmp_path / "log")
    cgroups.show(child.pid)
    cgroups.set_kills(1)
    assert child.is_running
    child.send_signal(9)
    wait_for(lambda: not child.is_running, "the exit")
    cgroups.set_kills(2)
    assert (child.poll(), child.oom_kill) == (-9, "")
