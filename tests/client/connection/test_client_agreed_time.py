"""A process leaves its machine's clock only if the cell has shown that clock to be wrong."""

import time
from datetime import UTC, datetime
from unittest import mock

import freezegun
import pytest
import time_machine

import synod
from synod.base import SECOND
from synod.client import boot_clock
from synod.client.connection._agreed_time import AgreedTime, agreed_time


def tell(clock, ahead_s, *, took_s=0, ago_s=0):
    now = boot_clock() - ago_s * SECOND
    clock.note(round((time.time() + ahead_s - ago_s) * 1_000), now - took_s * SECOND, now)


@pytest.mark.parametrize(
    ("ahead_s", "took_s", "ago_s", "expected_min"),
    [(3, 0, 0, 0), (-600, 600, 0, 0), (-600, 0, 0, -10), (600, 0, 0, 10), (600, 0, 500, 10), (600, 0, 601, 0)],
)
def test_a_small_difference_and_a_slow_or_old_response_prove_nothing(caplog, ahead_s, took_s, ago_s, expected_min):
    clock = AgreedTime()
    for _ in range(2):
        tell(clock, ahead_s, took_s=took_s, ago_s=ago_s)
    assert [round((now - time.time()) / 60) for now in (clock.time(), clock.wall_ms() / 1_000)] == [expected_min] * 2
    assert caplog.text.count("timedatectl") == bool(clock.error_ms()) == bool(expected_min)


@pytest.mark.parametrize(("ahead_s", "words"), [(600, "600 s behind"), (-600, "600 s ahead of")])
def test_the_warning_says_that_either_side_may_be_wrong(caplog, ahead_s, words):
    """A majority of wrong replicas looks the same as one wrong machine."""
    tell(AgreedTime(), ahead_s)
    assert f"this machine's clock is {words} the cell's, so timers and jobs use the cell's time" in caplog.text
    assert "Either this clock or the replicas' clocks are wrong" in caplog.text


@pytest.mark.parametrize(
    "travel",
    [
        lambda to: time_machine.travel(to, tick=False),
        freezegun.freeze_time,
        lambda to: mock.patch("time.time_ns", return_value=int(to.timestamp()) * 10**9),
    ],
    ids=["time-machine", "freezegun", "mock"],
)
@pytest.mark.filterwarnings("ignore")  # freezegun reads each attribute of every module
def test_a_test_can_set_the_time(travel):
    clock, later = AgreedTime(), datetime(2090, 1, 1, tzinfo=UTC)
    tell(clock, 0)
    with travel(later):
        assert clock.wall_ms() == 1_000 * later.timestamp()


def test_nodes_inside_the_process_do_not_overrule_a_real_cell(monkeypatch):
    told = []
    monkeypatch.setattr(agreed_time, "note", lambda *arguments: told.append(arguments))
    with synod.DistributedSystem(["a", "b", "c"]) as system:
        system.write("key", 1)
    assert told == []
