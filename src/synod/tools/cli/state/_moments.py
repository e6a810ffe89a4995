"""The times that `--at` accepts."""

from __future__ import annotations

import re
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from typing import Final
from zoneinfo import ZoneInfo

from synod.base import UserError

_UNIT_S: Final = {"s": 1, "m": 60, "h": 3600, "d": 86_400, "w": 604_800}
_PART: Final = r"(\d+(?:\.\d+)?) ?(s(?:ec(?:ond)?s?)?|m(?:in(?:ute)?s?)?|h(?:(?:ou)?rs?)?|d(?:ays?)?|w(?:eeks?)?) ?"
_ZONE: Final = re.compile(r"(.+) ([A-Za-z][\w/+-]*)")


def moment_of(text: str, now: datetime) -> datetime:
    """Return the time that a person means. Without a zone, it is this machine's local time."""
    try:
        return _parsed(" ".join(text.split()), now)
    except (ValueError, OverflowError, OSError, LookupError):  # the last is for an unknown zone
        raise UserError(
            f"--at must be a time such as '2027-01-31 14:00', '2027-01-31 14:00 Europe/Berlin', 2027-01-31T14:00Z, "
            f"'yesterday 14:00' or '2h ago', got {text!r:.60}. Nothing was changed."
        ) from None


def _parsed(text: str, now: datetime) -> datetime:
    if re.fullmatch(rf"-?(?:{_PART})+(?:ago)?|now", text):
        return now - timedelta(seconds=sum(float(count) * _UNIT_S[unit[0]] for count, unit in re.findall(_PART, text)))
    zone: tzinfo | None = None
    if named := _ZONE.fullmatch(text):
        text, zone = named[1], UTC if named[2].upper() in ("UTC", "GMT", "Z") else ZoneInfo(named[2])
    if clock := re.fullmatch(r"(?:(today|yesterday) )?(\d\d?):(.*)", text):
        day: date = now.astimezone(zone).date() - timedelta(days=clock[1] == "yesterday")
        moment = datetime.combine(day, time.fromisoformat(f"{clock[2]:0>2}:{clock[3]}"))
    else:
        moment = datetime.fromisoformat(text)
    return moment if moment.tzinfo else moment.replace(tzinfo=zone) if zone else moment.astimezone()
