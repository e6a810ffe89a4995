"""The times that `--at` accepts: a time before now, such as `2h ago`, or whatever `parse_time` reads."""

import re
from datetime import datetime, timedelta
from typing import Final

from synod.base import UserError
from synod.formats import UnclearTime, is_date_alone, parse_time
from synod.tools.cli._output import print_error

_UNIT_S: Final = {"s": 1, "m": 60, "h": 3600, "d": 86_400, "w": 604_800}
_PART: Final = r"(\d+(?:\.\d+)?) ?(s(?:ec(?:ond)?s?)?|m(?:in(?:ute)?s?)?|h(?:(?:ou)?rs?)?|d(?:ays?)?|w(?:eeks?)?) ?"


def moment_of(text: str, now: datetime) -> datetime:
    """Return the time that a person means. Without a zone, it is this machine's local time."""
    words = " ".join(text.split())
    try:
        if re.fullmatch(rf"-?(?:{_PART})+(?:ago)?|now", words):
            return now - timedelta(seconds=sum(float(n) * _UNIT_S[unit[0]] for n, unit in re.findall(_PART, words)))
        moment = parse_time(words, now=now)
    except (UnclearTime, OverflowError) as unclear:
        why = f"{unclear} ".lstrip() if isinstance(unclear, UnclearTime) else ""
        raise UserError(
            f"--at must be a time such as '2027-01-31 14:00', '2027-01-31 14:00 Europe/Berlin', 2027-01-31T14:00Z, "
            f"'yesterday 14:00' or '2h ago', got {text!r:.60}. {why}Nothing was changed."
        ) from None
    if is_date_alone(words):
        print_error(
            f"--at has no time of day, so it means the start of that day. For its end, write '{moment:%F} 24:00'"
        )
    return moment
