"""Cron and interval schedules: pure functions that compute when a job is due.

All processes must compute the same ticks without communicating. So a schedule has its own time zone instead of the
machine's, and `every` counts from 1970 instead of from the start of the process.

Daylight saving time is handled as in Debian's cron. A time in the skipped hour is due right after that hour, and a time
in the repeated hour is due once. Schedules with `*` for the minute or the hour follow elapsed time. `cronsim` only
computes local wall-clock times, because it implements these rules only for five fields and whole-hour shifts.

Start with `Cron.after`, then `latest`. All times are seconds since 1970.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, tzinfo
from functools import cached_property
from typing import Final, Protocol
lazy from zoneinfo import ZoneInfo

lazy import xxhash
lazy from cronsim import CronSim, CronSimError

from synod.base import BadArguments

from ._cron_dialects import advice, standard_fields

NAMED: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
"""The names that crontabs know for common schedules."""

_STEP_S: Final = 864_000.0
"""Steps in which a change of the clocks is searched: no zone changes them twice in ten days."""

_EVERY: Final = "@every "
_ZONE: Final = "CRON_TZ="


class NeverDue(BadArguments):
    """A schedule names a day that does not exist, such as February 31.

    Correct the expression. To disable a job, remove it.
    """


class Schedule(Protocol):
    """When a job is due. `str` gives the text that `parse_schedule` reads."""

    def after(self, moment: float) -> float:
        """Return the first tick after this moment; infinity if there is none."""
        ...


@dataclass(frozen=True)
class Cron:
    """A schedule of five fields as in a crontab, or of six with the seconds first."""

    expression: str
    zone: str = "UTC"

    @cached_property
    def tz(self) -> tzinfo:
        """The time zone."""
        return UTC if self.zone == "UTC" else ZoneInfo(self.zone)

    @property
    def depends_on_zone(self) -> bool:
        """Whether the schedule restricts the hour or the day, so that it means other times in another zone."""
        return any(field not in ("*", "*/1") for field in self.expression.split()[-4:])

    @property
    def _follows_real_time(self) -> bool:
        minute_and_hour = self.expression.split()[-5:-3]
        return any(field.startswith("*") for field in minute_and_hour)

    def _from(self, local: datetime) -> Iterator[datetime]:
        """Return what the clock on the wall shows at the ticks after a local time, all without a time zone."""
        return CronSim(self.expression, local.replace(tzinfo=None))

    def after(self, moment: float) -> float:
        """Return the first tick after this moment."""
        if not self._follows_real_time:
            ticks = (_first_time(local, self.tz) for local in self._from(datetime.fromtimestamp(moment, self.tz)))
            return next((due for due in ticks if due > moment), math.inf)  # in a repeated hour some have passed
        back = timedelta(0)
        while True:
            here = datetime.fromtimestamp(moment, self.tz)
            local = next(iter(self._from(here.replace(tzinfo=None) - back)), None)
            if local is None:
                return math.inf
            due = (local.replace(tzinfo=UTC) - _offset(here)).timestamp()
            change = _change_of_clocks(self.tz, moment, due)
            if change is None:
                return due
            moment, back = change, timedelta(seconds=1)  # the change itself may be a tick

    def __str__(self) -> str:
        return self.expression if self.zone == "UTC" else f"{_ZONE}{self.zone} {self.expression}"


def _offset(moment: datetime) -> timedelta:
    offset = moment.utcoffset()
    assert offset is not None
    return offset


def _change_of_clocks(tz: tzinfo, begin: float, end: float) -> float | None:
    """Return the first change of the clocks after `begin` and not after `end`; None if there is none."""
    before = _offset(datetime.fromtimestamp(begin, tz))
    while begin < end:
        until = min(begin + _STEP_S, end)
        if _offset(datetime.fromtimestamp(until, tz)) != before:
            early, late = math.floor(begin), math.floor(until)
            while late - early > 1:
                middle = (early + late) // 2
                if _offset(datetime.fromtimestamp(middle, tz)) == before:
                    early = middle
                else:
                    late = middle
            return late
        begin = until
    return None


def _first_time(local: datetime, tz: tzinfo) -> float:
    """Return when the clock on the wall shows a time first, or the end of the gap if it never does."""
    due, other = (local.replace(tzinfo=tz, fold=fold).timestamp() for fold in (0, 1))
    change = _change_of_clocks(tz, other, due) if other < due else None  # so it is in a gap
    return due if change is None else change


@dataclass(frozen=True)
class Every:
    """A tick at each multiple of `period_ms` since 1970, shifted by `shift_ms`.

    The shift follows from the job's name, so that the jobs of an application are not all due in the same second.
    """

    period_ms: int
    shift_ms: int = 0

    def after(self, moment: float) -> float:
        """Return the first tick after this moment."""
        # A tick such as 1.001 is a little less than 1,001 ms when it is multiplied.
        passed = (math.floor(moment * 1_000 + 0.01) - self.shift_ms) // self.period_ms
        return ((passed + 1) * self.period_ms + self.shift_ms) / 1_000

    def __str__(self) -> str:
        return f"{_EVERY}{self.period_ms / 1_000}".removesuffix(".0")


def latest(schedule: Schedule, after: float, until: float) -> float | None:
    """Return the last tick that is later than `after` and not later than `until`; None if there is none.

    Mostly there is one tick or none. After a long time it looks back from `until`, further and further, so that it need
    not go through all ticks.
    """
    tick = schedule.after(after)
    if tick > until:
        return None
    following, back = schedule.after(tick), 1.0
    if following <= until:
        while until - back > tick and schedule.after(until - back) > until:
            back *= 2
        following = schedule.after(max(until - back, tick))
    while following <= until:
        tick, following = following, schedule.after(following)
    return tick


def cron_of(expression: str, tz: str = "UTC") -> Cron:
    """Return the schedule for an expression of a crontab.

    Raises:
        BadArguments: the expression or the time zone is none, or is never due.
    """
    words = expression.split()
    text = NAMED.get(" ".join(words).lower()) or " ".join(standard_fields(words))
    try:
        schedule = Cron(text, tz)
        schedule.tz  # noqa: B018 -- look it up
    except KeyError, ValueError, OSError:  # `ZoneInfoNotFoundError` is a `KeyError`
        raise BadArguments(
            f"tz={tz!r} is not a time zone that this machine knows. Use a name such as 'Europe/Berlin'. If the "
            "system has no time zone database, install the tzdata package."
        ) from None
    try:
        is_due = schedule.after(0.0) < math.inf
    except CronSimError as error:
        if not _has_impossible_day(text.split()):
            raise BadArguments(f"{expression!r} is not a valid schedule ({error}): {advice(words)}") from None
        is_due = False
    if not is_due:
        raise NeverDue(
            f"the schedule {expression!r} is never due, because that day does not exist. Correct the day, or "
            "remove the job to disable it."
        )
    return schedule


def _has_impossible_day(fields: list[str]) -> bool:
    """Whether a rejected expression is valid for every month and valid for every day, so that only the two conflict."""
    try:
        for place in (-3, -2):
            Cron(" ".join([*fields[:place], "*", *fields[place + 1 :]])).after(0.0)
    except CronSimError:
        return False
    return True


def every_of(period: float | timedelta, name: str) -> Every:
    """Return the schedule for a period.

    Args:
        period: in seconds, or as a timedelta; at least one second.
        name: of the job, from which the shift follows.

    Raises:
        BadArguments: the period is none, or too short.
    """
    seconds = period.total_seconds() if isinstance(period, timedelta) else period
    if not 1 <= seconds < 1e10:
        raise BadArguments(f"the period must be at least 1 second and less than 1e10 seconds, got {period!r}")
    period_ms = round(seconds * 1_000)
    return Every(period_ms, xxhash.xxh3_64_intdigest(name.encode(errors="surrogatepass")) % period_ms)


def parse_schedule(text: str, name: str) -> Schedule | None:
    """Return the schedule that a job's record names; None for work that has none, such as a leader's.

    Args:
        text: the field `schedule` of the record.
        name: of the job, which is the last part of the record's path.
    """
    if text.startswith(_EVERY):
        return every_of(float(text.removeprefix(_EVERY)), name)
    if text.startswith(_ZONE):
        zone, _, expression = text.removeprefix(_ZONE).partition(" ")
        return cron_of(expression, zone)
    return cron_of(text) if len(text.split()) in (5, 6) else None
