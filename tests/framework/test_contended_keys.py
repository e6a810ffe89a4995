"""An overloaded key is logged once and remembered for minutes, and contention takes bounded memory."""

from types import SimpleNamespace

import pytest

from synod.base import SECOND
from synod.framework import _contended_keys
from synod.framework._contended_keys import ContendedKeys


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(seconds=1, monotonic=lambda: clock.seconds * SECOND, wall_ms=lambda: clock.seconds * 1_000)
    monkeypatch.setattr(_contended_keys, "clock_here", lambda: clock)
    return clock


def test_an_overload_is_logged_once_and_outlasts_the_rush(clock, caplog):
    keys = ContendedKeys("shop")
    for clock.seconds in range(1, 901):
        keys.note("/items/a\nERROR forged", refusals=1)
    [message] = caplog.messages
    assert "/items/a\\nERROR forged" in message
    clock.seconds += 590
    assert keys.overloads() == (("/items/a\nERROR forged", 5_000),)
    clock.seconds += 20
    assert (keys.overloads(), keys.worst()) == ((), [])


def test_progress_and_rare_refusals_are_no_overload(clock, caplog):
    keys = ContendedKeys("shop")
    for clock.seconds in range(1, 200):
        keys.note("/popular", waits=100, restarts=100)
        keys.note("/rare", refusals=int(clock.seconds % 20 == 0))
    assert (keys.overloads(), caplog.messages) == ((), [])
    assert keys.worst() == [("/rare", 0, 0, 9), ("/popular", 19_900, 19_900, 0)]


def test_delays_are_an_overload_only_if_they_last_and_few_writes_get_through(clock):
    keys = ContendedKeys("shop")
    for _ in range(100):
        keys.note("/paused once", is_delayed=True)
    for clock.seconds in range(1, 20):
        keys.note("/popular", waits=30, is_delayed=True)
        keys.note("/slow", restarts=1, is_delayed=True)
    assert [overload.key for overload in keys.overloads()] == ["/slow"]


def test_many_keys_neither_fill_the_log_nor_hide_the_worst(clock, caplog):
    keys = ContendedKeys("shop")
    keys.note("/worst" + "x" * 1_000, refusals=100)
    for number in range(3 * _contended_keys.KEYS_MAX):
        for _ in range(5):
            keys.note(f"/items/{number}", refusals=1)
    assert len(caplog.messages) == _contended_keys.WARNINGS_MAX
    assert len(keys._current) <= _contended_keys.KEYS_MAX
    assert (len(keys.overloads()), len(keys.worst()), len(keys.worst()[0].key)) == (5, 10, 200)
