"""Reads a point in time that a person has written, and refuses any text that could mean two different times.

    date      2027-01-31, 20270131, 2027-W04-7, today or yesterday
    clock     14:30, 14:30:15, 14:30:15.250; after a date also 14, 1430, 143015 and 143015.250
    offset    Z, +01, +0100 or +01:00; a negative one only after minutes, because `14-05` is 14:05 in a file name
    zone      UTC, or a name such as Europe/Berlin

Only seconds have a fraction: `14.30` is 14:30 in much of Europe, and 14:18 in ISO 8601. `datetime.fromisoformat` is not
used, because it takes that for 14:00:00.3, takes any character for the `T`, and differs between versions of Python.
"""

import re
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from typing import Final
lazy from zoneinfo import ZoneInfo

_TIME: Final = re.compile(
    r"""
    (?P<date> \d{4}-\d\d-\d\d | \d{8} | \d{4}-W\d\d-\d | \d{4}W\d{3} | today | yesterday )?
    (?:
        (?(date) (?P<separator> [Tt_\ ] ) )
        (?P<clock> \d\d?:\d\d (?: :\d\d (?:[.,]\d+)? )? | (?(date) (?: \d\d | \d{4} | \d{6} (?:[.,]\d+)? ) | (?!) ) )
        (?: \ ? (?P<offset> [Zz] | [+-]\d\d (?: :?[0-5]\d )? ) )?
    )?
    (?: \ (?P<zone> [A-Za-z][\w/+-]* ) )?
    """,
    re.VERBOSE | re.ASCII,
)

_USE_COLONS: Final = "Separate hours, minutes and seconds with colons, as in 14:30."

_DAYS_AGO: Final = {None: 0, "today": 0, "yesterday": 1}

_OFFSET_MAX: Final = timedelta(hours=14)
"""No place has a larger offset, so `14:00-15:00` is a range."""

_WINTER_ZONES: Final = {"EST": "America/New_York", "MST": "America/Denver"} | {
    name: name for name in ("CET", "EET", "MET", "WET")
}
"""Abbreviations of standard time, each with a zone that uses it. In summer, people write them for either offset."""


class UnclearTime(ValueError):
    """The text is not exactly one time. The message is a sentence that says why, or empty if the form is unknown."""


def parse_time(text: str, *, now: datetime | None = None) -> datetime:
    """Return the time in a text, with its zone. A date alone means the start of that day.

    Args:
        text: the time.
        now: the present, for a text that was just typed: its date may be relative or missing, and its zone defaults to
            this machine's. None for a stored text, which must mean the same on every day and machine.

    Raises:
        UnclearTime: the text is not a time, or could mean several.
    """
    parts = _TIME.fullmatch(" ".join(text.split()))
    if parts is None:
        lacks_colons = re.search(r"(?<![\d:])\d\d?(:\d\d)?[.,]\d|[Tt_ ]\d\d?[-_]\d", text)
        raise UnclearTime(_USE_COLONS if lacks_colons else "")
    if _has_unclear_hyphen(parts):
        raise UnclearTime(f"{_USE_COLONS} Write an offset in full, as in 14:30-05:00.")
    is_relative = parts["date"] in _DAYS_AGO
    if is_relative and parts["clock"] is None:
        raise UnclearTime("")
    if now is None and (is_relative or not (parts["offset"] or parts["zone"])):
        raise UnclearTime("")
    try:
        moment = _moment(parts, now)
        moment.astimezone(UTC)  # overflows near the years 1 and 9999
    except UnclearTime:
        raise
    except ValueError, OverflowError, OSError:
        raise UnclearTime("The calendar has no such time.") from None
    if now is not None and parts["date"] is None and moment > now:
        raise UnclearTime("That time of today is still to come. Add the date, or `yesterday`.")
    return moment


def is_date_alone(text: str) -> bool:
    """Whether a text that `parse_time` accepts has no time of day."""
    parts = _TIME.fullmatch(" ".join(text.split()))
    return parts is not None and parts["clock"] is None


def _has_unclear_hyphen(parts: re.Match[str]) -> bool:
    """Whether what looks like a negative offset may be minutes, seconds, or a counter in a file name."""
    clock, offset = parts["clock"], parts["offset"] or ""
    if not offset.startswith("-"):
        return False
    if len(clock) == len("14"):
        return True
    return offset == "-00" or (len(offset) == len("-05") and parts["separator"] == "_")


def _moment(parts: re.Match[str], now: datetime | None) -> datetime:
    offset = _offset(parts["offset"]) if parts["offset"] else None
    zone = _zone(parts["zone"]) if parts["zone"] else None
    if now is not None and parts["date"] in _DAYS_AGO:
        day = now.astimezone(offset or zone).date() - timedelta(days=_DAYS_AGO[parts["date"]])
    else:
        day = date.fromisoformat(parts["date"])
    local = datetime.combine(day, time()) + _since_midnight(parts["clock"] or "00")
    if offset is None:
        moment = _only_moment(local, zone)
    else:
        moment = local.replace(tzinfo=offset)
        if zone is not None and moment.astimezone(zone).utcoffset() != moment.utcoffset():
            raise UnclearTime("The offset contradicts the zone. Give only one of them.")
    if parts["zone"] in _WINTER_ZONES and moment.astimezone(zone).dst():
        raise UnclearTime(f"{parts['zone']} is unclear during daylight saving time. Give an offset, or a city's zone.")
    return moment


def _since_midnight(clock: str) -> timedelta:
    """Return the length of a time of day. 24:00 is the end of the day."""
    whole, _, fraction = clock.replace(",", ".").partition(".")
    fields = whole.split(":") if ":" in whole else re.findall("..", whole)
    hours, minutes, seconds = (*map(int, fields), 0, 0)[:3]
    length = timedelta(hours=hours, minutes=minutes, seconds=seconds, microseconds=int(fraction[:6].ljust(6, "0")))
    if minutes > 59 or seconds > 59 or length > timedelta(days=1):
        raise UnclearTime("A day has no such time.")
    return length


def _offset(text: str) -> tzinfo:
    if text in ("Z", "z"):
        return UTC
    digits = text[1:].replace(":", "")
    size = timedelta(hours=int(digits[:2]), minutes=int(digits[2:] or 0))
    if size > _OFFSET_MAX:
        raise UnclearTime(f"No time zone has the offset {text}.")
    return timezone(-size if text[0] == "-" else size)


def _zone(name: str) -> tzinfo:
    if name.upper() in ("UTC", "GMT", "Z"):
        return UTC
    if re.search(r"(GMT|UTC)[+-]0*[1-9]", name, re.IGNORECASE):
        raise UnclearTime(f"The sign in {name} means east to some programs, and west to others. Write it as in +02:00.")
    try:
        return ZoneInfo(_WINTER_ZONES.get(name, name))
    except ValueError, OSError, LookupError:
        raise UnclearTime(
            f"{name:.60} is not a time zone. Use the 24-hour clock, and a zone such as Europe/Berlin."
        ) from None


def _only_moment(local: datetime, zone: tzinfo | None) -> datetime:
    """Return the moment at which the clocks of a zone, or of this machine, show a time."""
    first, second = (local.replace(tzinfo=zone, fold=fold).timestamp() for fold in (0, 1))
    if first != second:
        fate = "show that time twice" if first < second else "skip that time"
        raise UnclearTime(f"The clocks {fate}, because they are changed on that day. Give an offset, or use UTC.")
    return local.astimezone() if zone is None else local.replace(tzinfo=zone)
