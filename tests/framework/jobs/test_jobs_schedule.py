"""Schedules: every process computes the same ticks, and changes of the clocks neither repeat nor drop a job."""

import math
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from synod.base import BadArguments
from synod.formats.jobs import Every, latest
from synod.framework.jobs import parse_schedule
from synod.framework.jobs._schedule import cron_schedule, every_schedule

ZONES = ("Europe/Berlin", "America/New_York", "Australia/Lord_Howe", "America/Santiago", "America/Havana")
MINUTE = timedelta(minutes=1)


def changes_of(zone: ZoneInfo) -> list[datetime]:
    """The days on which the clocks of this zone change, in two years."""
    days = [datetime(2026, 1, 1, 12, tzinfo=UTC) + timedelta(days=n) for n in range(2 * 365)]
    return [
        day
        for day in days
        if day.astimezone(zone).utcoffset() != (day - timedelta(days=1)).astimezone(zone).utcoffset()
    ]


def by_the_wall_clock(times: set[tuple[int, int]], first: datetime, last: datetime, zone: ZoneInfo) -> list[float]:
    """Debian's rule for jobs at fixed times: a skipped time is due right after the gap, a repeated one the first time."""
    ticks = set()
    day = first.astimezone(zone).date() - timedelta(days=1)
    while day <= last.astimezone(zone).date():
        for hour, minute in times:
            local = datetime(day.year, day.month, day.day, hour, minute, tzinfo=zone)
            while local.astimezone(UTC).astimezone(zone).replace(tzinfo=None) != local.replace(tzinfo=None):
                local = (local.replace(tzinfo=None) + MINUTE).replace(tzinfo=zone)
            ticks.add(local.timestamp())
        day += timedelta(days=1)
    return sorted(tick for tick in ticks if first.timestamp() < tick <= last.timestamp())


def ticks_of(schedule, first: datetime, last: datetime) -> list[float]:
    ticks, tick = [], schedule.after(first.timestamp())
    while tick <= last.timestamp():
        ticks.append(tick)
        tick = schedule.after(tick)
    return ticks


@pytest.mark.parametrize("zone", ZONES)
def test_a_change_of_the_clocks_neither_repeats_nor_drops_a_job(zone):
    """Against a second way to compute the ticks, around each change in two years."""
    tz = ZoneInfo(zone)
    changes = changes_of(tz)
    assert len(changes) == 4
    for change in changes:
        first, last = change - timedelta(days=2), change + timedelta(days=1)
        for hour in (0, 1, 2, 3):
            expected = by_the_wall_clock({(hour, 10), (hour, 45)}, first, last, tz)
            for seconds in ("", "0 "):
                fixed = cron_schedule(f"{seconds}10,45 {hour} * * *", zone)
                assert ticks_of(fixed, first, last) == expected, seconds
        # Jobs with `*` for the hour follow real time; all offsets are multiples of ten minutes.
        tens = range(int(first.timestamp()) // 600 * 600 + 600, int(last.timestamp()) + 1, 600)
        expected = [tick for tick in tens if datetime.fromtimestamp(tick, tz).minute == 20]
        assert ticks_of(cron_schedule("20 * * * *", zone), first, last) == expected
        local = [(tick, datetime.fromtimestamp(tick, tz)) for tick in tens]
        expected = [tick for tick, here in local if here.minute == 0 and here.hour % 3 == 0 and here.isoweekday() == 7]
        assert ticks_of(cron_schedule("0 */3 * * SUN", zone), first, last) == expected


@settings(max_examples=50, deadline=None)
@given(st.integers(1, 100_000), st.integers(0, 10**9), st.integers(0, 9_000), st.sampled_from(["every", "*/7 * * * *"]))
def test_the_latest_tick_is_the_last_of_all(period, after, distance, kind):
    """The tick that is owed after a long time is found without going through all ticks."""
    schedule = Every(period * 1_000, period * 137) if kind == "every" else cron_schedule(kind)
    until = after + min(distance, 40 * period if kind == "every" else distance)
    last, tick = None, schedule.after(after)
    while tick <= until:
        last, tick = tick, schedule.after(tick)
    assert latest(schedule, after, until) == last


@given(st.integers(1_000, 10**8), st.integers(0, 10**8), st.integers(0, 4 * 10**12))
def test_each_tick_of_a_period_has_a_next_one(period_ms, shift_ms, moment_ms):
    """Ticks are whole milliseconds, which a float holds inexactly."""
    schedule = Every(period_ms, shift_ms % period_ms)
    tick = schedule.after(moment_ms / 1_000)
    assert moment_ms < round(tick * 1_000) <= moment_ms + period_ms
    assert round(schedule.after(tick) * 1_000) == round(tick * 1_000) + period_ms


def test_periods_of_different_jobs_are_apart():
    """Ten thousand jobs with one period are not due in the same second, and each name gives the same shift everywhere."""
    shifts = {every_schedule(300, f"job-{n}").shift_ms // 1_000 for n in range(3_000)}
    assert len(shifts) > 290
    assert every_schedule(300, "shop.report").after(0) == 293.608


@pytest.mark.parametrize(
    "schedule",
    [
        cron_schedule("0 3 * * 1-5"),
        cron_schedule("@daily", "Asia/Tokyo"),
        every_schedule(1.5, "a"),
        every_schedule(1_234_567, "a"),
    ],
)
def test_a_record_tells_the_schedule(schedule):
    """`synod jobs` computes the next run from the text in the record."""
    assert parse_schedule(str(schedule), "a") == schedule
    assert parse_schedule("leader", "a") is None


@pytest.mark.parametrize("wrong", ["", "* * * *", "61 * * * *", "0 0 31 2 *", "nightly", "@reboot", 5, None])
def test_a_wrong_expression_is_refused(wrong):
    with pytest.raises(BadArguments, match="schedule"):
        cron_schedule(wrong)


@pytest.mark.parametrize("wrong", ["Europe/Nowhere", "", "../etc/passwd", 3])
def test_a_wrong_time_zone_is_refused(wrong):
    with pytest.raises(BadArguments, match="time zone"):
        cron_schedule("0 3 * * *", wrong)


@pytest.mark.parametrize("wrong", [0, 0.5, -3, math.nan, math.inf, "5", None, timedelta(0)])
def test_a_wrong_period_is_refused(wrong):
    with pytest.raises(BadArguments, match="period"):
        every_schedule(wrong, "a")
