"""Turns the other spellings of a value that a model loads into the one that synod stores, in Python and in PostgreSQL.

    type        examples
    ----------  --------------------------------------------------------------------------------------
    int, float  " 5", "+5", "1_000", "5.00", ".5", true
    bool        "yes", "OFF", "t", 1
    uuid        capitals, braces, "urn:uuid:", no hyphens
    datetime    nine decimals, a comma, "t" and "z", "+0530", seconds or milliseconds since 1970
    date        the same, at midnight
    time        "10:00", "10:00:00,5Z", seconds since midnight
    duration    "PT1H30M", "1 day, 10:00:00"

The spelling "bytes" has no SQL function. It makes the object that holds binary data comparable, as `Base64`.

Imports and writes through the dict store such spellings. Any other text stays as it is. `respell` and `SPELLING_FUNCTIONS` must
agree. Indexes depend on the results of `SPELLING_FUNCTIONS`, which therefore follow the rules in `postgres_views._view_postgres_sql`.
"""

import datetime as dt
import math
import re
from collections.abc import Callable
from decimal import Decimal
from fractions import Fraction
from typing import Final
from uuid import UUID

from synod.framework.conversion import base64_in

_LENGTH_MAX: Final = 400
"""With an exponent of three digits, this keeps a number within PostgreSQL's `numeric`."""

# Both engines read these patterns in the same way.
_IGNORED: Final = r"^[ \t-\r\u00a0]+|[ \t-\r\u00a0]+$|_"
_NUMBER: Final = "[+-]?(?:[0-9]+(?:[.][0-9]*)?|[.][0-9]+)(?:[eE][+-]?[0-9]{1,3})?"
_TRUE: Final = "true|t|yes|y|on|1|1[.]0"
_FALSE: Final = "false|f|no|n|off|0|-?0[.]0"
_AROUND_UUID: Final = "^urn:uuid:|[{}-]"
_DATE: Final = "([0-9]{4})-?([0-9]{2})-?([0-9]{2})(?:[Tt _](.+))?"
_TIME: Final = (
    "([0-9]{2})(?::?([0-9]{2})(?::?([0-9]{2})(?:[.,]([0-9]+))?)?)?"
    r"(?:[Zz]|([+\u2212-])([0-9]{2})(?::?([0-9]{2})(:[0-9]{2})?)?)?"
)
_DAY: Final = "[0-9]{4}-[0-9]{2}-[0-9]{2}"
_SECOND: Final = "[0-9]{2}:[0-9]{2}:[0-9]{2}"
_STORED_TIME: Final = _DAY + "T" + _SECOND + "(?:[.][0-9]{6})?(?:[+-][0-9]{2}:[0-9]{2})?"
_DURATION: Final = (
    "[+-]?(?:p(?:#y)?(?:#m)?(?:#w)?(?:#d)?(?:t(?:#h)?(?:#m)?(?:#s)?)?"
    "|(?:# ?d(?:ays?)?[.]? ?)?(?:#:#(?::([0-9]{2}(?:[.][0-9]{1,6})?)[0-9]*)?)?)"
).replace("#", "([0-9]+(?:[.][0-9]+)?)")
_UNITS_S: Final = [365 * 86_400, 30 * 86_400, 7 * 86_400, *(86_400, 3600, 60, 1) * 2]

_SECONDS_MAX: Final = 20_000_000_000
"""pydantic takes a larger number for milliseconds."""
_FIRST_US: Final = -62_135_596_800_000_000
_END_US: Final = 253_402_300_800_000_000
"""The years 1 to 9999."""


class Base64(str):
    """Binary data in a column with the spelling "bytes". It equals no stored text."""

    __slots__ = ()


def respell(spelling: str, stored: object) -> object:
    """Return a JSON value as one that `column_value` reads. `spelling` is a type from the table above."""
    if spelling == "bytes":
        return stored if (encoded := base64_in(stored)) is None else Base64(encoded)
    if not isinstance(stored, str | int | float) or (type(stored) is int and spelling in ("int", "float")):
        return stored
    text = stored if isinstance(stored, str) else str(stored).lower()
    return (len(text) <= _LENGTH_MAX and _READERS[spelling](text)) or stored


def respell_text(spelling: str, given: object) -> object:
    """Do the same for the value of a filter, where "2026" is more likely a mistake than seconds since 1970."""
    return respell(spelling, given) if isinstance(given, str) and not re.fullmatch(_NUMBER, given) else given


def _float(text: str) -> str | None:
    text = {"true": "1", "false": "0"}.get(text) or re.sub(_IGNORED, "", text)
    return str(Decimal(text)) if re.fullmatch(_NUMBER, text) else None


def _int(text: str) -> str | None:
    return str(number) if (real := _float(text)) and (number := Fraction(real)).denominator == 1 else None


def _bool(text: str) -> str | None:
    return "true" if re.fullmatch(_TRUE, text.lower()) else "false" if re.fullmatch(_FALSE, text.lower()) else None


def _uuid(text: str) -> str | None:
    digits = re.sub(_AROUND_UUID, "", text.lower())
    return str(UUID(digits)) if re.fullmatch("[0-9a-f]{32}", digits) else None


def _microseconds(seconds: Fraction) -> int:
    return math.floor(seconds * 10**6 + Fraction(1, 2))


def _since_1970(text: str) -> str | None:
    number = Fraction(Decimal(text))
    if not _FIRST_US <= (count := _microseconds(number / 1000 if abs(number) > _SECONDS_MAX else number)) < _END_US:
        return None
    return (dt.datetime.fromtimestamp(0, dt.UTC) + dt.timedelta(microseconds=count)).isoformat()


def _clock(text: str) -> str | None:
    if not (parts := re.fullmatch(_TIME, text)):
        return None
    hour, minute, second, fraction, sign, hours, minutes, seconds = parts.groups("")
    fraction = f".{fraction:0<6.6}".removesuffix(".000000")
    zone = f"{'+' if sign == '+' else '-'}{hours}:{minutes or '00'}{seconds}" if sign else "+00:00" * (text[-1] in "Zz")
    return f"{hour}:{minute or '00'}:{second or '00'}{fraction}{zone.replace('-00:00', '+00:00', not seconds)}"


def _time(text: str) -> str | None:
    if re.fullmatch(_NUMBER, text):
        moment = _since_1970(text) or ""
        return moment[11:] if moment.startswith("1970-01-01") else None
    return _clock(text)


def _datetime(text: str) -> str | None:
    if re.fullmatch(_STORED_TIME, text):
        return text
    if re.fullmatch(_NUMBER, text):
        return _since_1970(text)
    parts = re.fullmatch(_DATE, text)
    return f"{parts[1]}-{parts[2]}-{parts[3]}T{clock}" if parts and (clock := _clock(parts[4] or "00")) else None


def _duration(text: str) -> str | None:
    if not (parts := re.fullmatch(_DURATION, text.lower().replace(",", "."))) or not any(parts.groups()):
        return None
    seconds = sum((Fraction(part) * unit for part, unit in zip(parts.groups("0"), _UNITS_S, strict=True)), Fraction())
    return f"{'-' * text.startswith('-')}{_microseconds(seconds)}e-6"


_READERS: Final[dict[str, Callable[[str], str | None]]] = {
    "int": _int,
    "float": _float,
    "bool": _bool,
    "uuid": _uuid,
    "datetime": _datetime,
    "date": lambda text: moment[:10] if "T00:00:00" in (moment := _datetime(text) or "") else None,
    "time": _time,
    "duration": _duration,
}


def _pattern(pattern: str) -> str:
    """Return a literal that does not depend on the setting `standard_conforming_strings`."""
    return "E'" + pattern.replace("\\", "\\\\") + "'"


def _whole(pattern: str) -> str:
    return _pattern(f"^(?:{pattern})$")


_LOWER: Final = 'lower(t COLLATE "C")'
_BARE: Final = f"regexp_replace(t, {_pattern(_IGNORED)}, '', 'g')"
_REAL: Final = (
    f"CASE WHEN t = 'true' THEN 1 WHEN t = 'false' THEN 0 WHEN {_BARE} ~ {_whole(_NUMBER)} THEN {_BARE}::numeric END"
)
_DIGITS: Final = f"regexp_replace({_LOWER}, {_pattern(_AROUND_UUID)}, '', 'g')"

_ITEMS: Final = {
    "int": f"CASE WHEN t ~ '^-?[1-9][0-9]*$' THEN t WHEN {_REAL} % 1 = 0 THEN trunc({_REAL})::text END",
    "bool": f"CASE WHEN {_LOWER} ~ {_whole(_TRUE)} THEN 'true' WHEN {_LOWER} ~ {_whole(_FALSE)} THEN 'false' END",
    "uuid": f"CASE WHEN {_DIGITS} ~ '^[0-9a-f]{{32}}$' THEN {_DIGITS}::uuid::text END",
}
"""The types that a list can have too. Each is an expression of the text `t`."""

# These statements set `r`. They use the number `n`, the groups `m`, and the text `c` of a time of day.
_SINCE_1970: Final = f"""n := floor(t::numeric * CASE WHEN abs(t::numeric) > {_SECONDS_MAX} THEN 1e3 ELSE 1e6 END + 0.5);
    IF n >= {_FIRST_US} AND n < {_END_US} THEN c := to_json(timestamp 'epoch' + make_interval(
        days => div(n, 864e8)::int, secs => (n % 864e8 / 1e6)::float8)) #>> '{{}}'; END IF;"""
_CLOCK: Final = rf"""m := regexp_match(c, {_whole(_TIME)});
    r := m[1] || ':' || coalesce(m[2], '00') || ':' || coalesce(m[3], '00')
        || coalesce('.' || nullif(rpad(m[4], 6, '0'), '000000'), '')
        || CASE WHEN m[5] IS NOT NULL THEN regexp_replace(CASE m[5] WHEN '+' THEN '+' ELSE '-' END || m[6] || ':'
            || coalesce(m[7], '00') || coalesce(m[8], ''), '^-00:00$', '+00:00') WHEN c ~ '[Zz]$' THEN '+00:00' ELSE '' END;"""
# In PostgreSQL, a pattern with groups takes over ten times as long. So the usual spellings come first, and need none.
_DATETIME: Final = f"""IF t ~ {_whole(_STORED_TIME)} THEN r := t; ELSIF t ~ {_whole(_DAY)} THEN r := t || 'T00:00:00';
    ELSIF t ~ {_whole(f"{_DAY}T{_SECOND}(?:[.][0-9]+)?Z")} THEN
        r := left(t, 19) || coalesce('.' || nullif(rpad(rtrim(substr(t, 21), 'Z'), 6, '0'), '000000'), '') || '+00:00';
    ELSIF t ~ {_whole(_NUMBER)} THEN {_SINCE_1970} r := c;
    ELSE DECLARE d text[] := regexp_match(t, {_whole(_DATE)}); BEGIN c := coalesce(d[4], '00'); {_CLOCK}
        r := d[1] || '-' || d[2] || '-' || d[3] || 'T' || r; END; END IF;"""
_STATEMENTS: Final = {
    **{name: f"r := {expression};" for name, expression in _ITEMS.items()},
    "float": f"r := {_REAL};",
    "datetime": _DATETIME,
    "date": f"{_DATETIME} r := CASE WHEN strpos(r, 'T00:00:00') > 0 THEN left(r, 10) END;",
    "time": f"""IF t ~ {_whole(_SECOND)} THEN RETURN t; END IF; IF t ~ {_whole(_NUMBER)} THEN {_SINCE_1970}
        c := CASE WHEN left(c, 10) = '1970-01-01' THEN substr(c, 12) || 'Z' END; ELSE c := t; END IF; {_CLOCK}""",
    "duration": f"""m := regexp_match(replace({_LOWER}, ',', '.'), {_whole(_DURATION)});
        r := CASE left(t, 1) WHEN '-' THEN '-' ELSE '' END || (SELECT floor(sum(part::numeric * unit) * 1e6 + 0.5)
            FROM unnest(m, ARRAY{_UNITS_S}) AS parts (part, unit)) || 'e-6';""",  # noqa: S608 -- only constants
}

SPELLING_FUNCTIONS: Final = {
    **{
        f"{name}_list(j json)": (
            "json",
            f"""IF json_typeof(j) <> 'array' THEN RETURN j; END IF;
            RETURN (SELECT coalesce(json_agg(coalesce(CASE WHEN length(t) <= {_LENGTH_MAX} THEN {expression} END, t)), '[]')
                FROM json_array_elements(j) AS item, LATERAL (SELECT CASE WHEN json_typeof(item) NOT IN ('array', 'object')
                    THEN item #>> '{{}}' END) AS scalar (t));
            EXCEPTION WHEN data_exception OR program_limit_exceeded THEN RETURN '[]'""",  # noqa: S608 -- only constants
        )
        for name, expression in _ITEMS.items()
    },
    **{
        f"{name}(t text)": (
            "text",
            f"""DECLARE r text; c text; m text[]; n numeric; BEGIN
            IF length(t) <= {_LENGTH_MAX} THEN {statements} END IF; RETURN coalesce(r, t); END""",
        )
        for name, statements in _STATEMENTS.items()
    },
}
"""The result's type and the body of each function `synod_v2_*`, whose result goes to a function `synod_v1_*`."""
