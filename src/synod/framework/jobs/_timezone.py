"""Recognize a time zone setting that a user may expect schedules to follow. Schedules default to UTC on every machine."""

import re
import time


def is_utc(zone: str) -> bool:
    """Whether a value of the variable `TZ` is empty or names UTC."""
    if zone.removeprefix(":") in ("", "/etc/localtime"):
        return not zone or not (time.timezone or time.altzone)
    return re.fullmatch(r":?(.*/)?((UTC|UCT|GMT)([+-]?0+)?|Universal|Zulu|Greenwich)", zone, re.IGNORECASE) is not None
