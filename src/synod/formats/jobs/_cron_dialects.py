"""Translate the cron dialects of other schedulers into standard fields, or explain why that is not possible.

An expression that is already standard stays the same character for character, because processes compare schedules as text.
Ambiguous forms are not translated: they fail to parse, and `advice` says what to write.
"""

import re
from collections.abc import Sequence
from typing import Final

_FULL_NAME: Final = re.compile(
    r"\b(?:(?:sun|mon|tues|wednes|thurs|fri|satur)day|tues|thurs?"
    r"|january|february|march|april|june|july|august|sept|september|october|november|december)\b",
    re.IGNORECASE,
)
_UNTIL_SUNDAY: Final = re.compile(r"\b([1-6]|mon|tue|wed|thu|fri|sat)-(?:sun|0)\b", re.IGNORECASE)
_WEEKDAYS: Final = ("sun", "mon", "tue", "wed", "thu", "fri", "sat")
_MONTHS: Final = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")


def standard_fields(words: Sequence[str]) -> list[str]:
    """Return the fields with full names shortened, ranges such as `sat-sun` made ascending, and `?` replaced by `*`."""
    fields = [_FULL_NAME.sub(lambda name: name[0][:3], word) for word in words]
    if _has_quartz_weekday(fields):
        return fields
    if len(fields) == 7 and fields[-1] == "*":  # every year
        fields.pop()
    if len(fields) in (5, 6):
        fields[-1] = _UNTIL_SUNDAY.sub(r"\1-7", fields[-1])
        for place in (-3, -1):
            if fields[place] == "?":
                fields[place] = "*"
    return fields


def _has_quartz_weekday(fields: Sequence[str]) -> bool:
    """Whether a weekday is a number in a form that may come from Quartz, where Sunday is 1 rather than 0."""
    may_be_quartz = len(fields) == 7 or (len(fields) == 6 and fields[3] == "?")
    return may_be_quartz and re.search(r"(?:^|[,-])\d", fields[5]) is not None


def _descends(word: str) -> bool:
    """Whether a field has a range that wraps around, such as `22-2` or `fri-mon`."""
    numbers = {name: number for names in (_WEEKDAYS, ("", *_MONTHS)) for number, name in enumerate(names)}
    for ends in re.findall(r"([0-9]{1,2}|[a-z]{3})-([0-9]{1,2}|[a-z]{3})", word.lower()):
        first, last = (int(end) if end.isdigit() else numbers.get(end, 0) for end in ends)
        if first > last:
            return True
    return False


def advice(words: Sequence[str]) -> str:
    """Return what to write instead of an expression that cannot be parsed."""
    text = " ".join(words)
    cures = (
        (
            text.lower() == "@reboot",
            "@reboot applies to one host, so start that command from the host's own crontab or service manager",
        ),
        (text.lower().startswith("@every"), "write an interval as a step, such as '*/5 * * * *', or use @synod.every"),
        (text.startswith("@"), "the named schedules are @hourly, @daily, @midnight, @weekly, @monthly and @yearly"),
        (text.startswith(("TZ=", "CRON_TZ=")), "give the time zone separately, with tz= or --tz"),
        (
            re.search(r"~|\b[HR]\b", text),
            "a random time (~, H or R) would differ between hosts, so write a fixed number instead",
        ),
        (_has_quartz_weekday(words), "Quartz and cron number the weekdays differently, so write names such as MON-FRI"),
        (
            len(words) == 7 or (len(words) == 6 and ("?" in (words[2], words[4]) or re.match(r"\d{4}", words[5]))),
            "a schedule has no field for the year, so remove it (with six fields, the first field is the seconds)",
        ),
        (
            any(map(_descends, standard_fields(words))),
            "a range must ascend, so split it, as in 22-23,0-2 or fri-sat,sun-mon",
        ),
    )
    return next(
        (cure for applies, cure in cures if applies), "write minute, hour, day, month and weekday, as in '0 3 * * *'"
    )
