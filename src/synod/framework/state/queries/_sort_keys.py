"""Sort keys: texts whose order is that of numbers of any size, or of times of day with any offset.

    number    as 0.digits * 10**exponent    its key
    --------  ----------------------------  -------------------------------------------------------------
    120       0.12 * 10**3                  ">", the exponent, "12"
    0                                       "="
    -120      -0.12 * 10**3                 "<", the negated exponent, the complement "87", and "~"

The "~" puts -0.12 behind -0.123. An exponent up to `_SHORT_EXPONENT_MAX` in size is one character, and any other has 21.

A time of day has its microseconds since the midnight of UTC, plus a day. As in Python, they do not wrap around. A time without an
offset counts as UTC, but equals no time with an offset.

The Python functions and `SORT_KEY_FUNCTIONS` must agree. Indexes depend on the results of `SORT_KEY_FUNCTIONS`, which therefore
follow the rules in `postgres_views._view_postgres_sql`.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final

_SHORT_EXPONENT_MAX: Final = 40
_EXPONENT_ZERO: Final = ord("P")
_EXPONENT_SHIFT: Final = 5 * 10**19
"""With this added, every exponent of a `Decimal` has 20 digits."""

_PLAIN_END: Final = 10**_SHORT_EXPONENT_MAX
_COMPLEMENT: Final = str.maketrans("0123456789", "9876543210")

# Both engines read these patterns in the same way.
_INTEGER: Final = "-?[0-9]+(?:[.]0)?"
_DECIMAL: Final = "-?[0-9]+(?:[.][0-9]+)?(?:[eE][+-]?[0-9]{1,19})?"
_MINUTE: Final = "(?:[01][0-9]|2[0-3]):[0-5][0-9]"
_CLOCK: Final = f"{_MINUTE}:[0-5][0-9](?:[.][0-9]{{6}})?(?:Z|[+-]{_MINUTE}(?::[0-5][0-9])?)?"

_DAY_US: Final = 86_400_000_000


def key_of_int(number: int) -> str:
    """Return the key of an integer."""
    digits = str(number)
    if 0 < number < _PLAIN_END:  # for speed
        return f">{chr(_EXPONENT_ZERO + len(digits))}{digits.rstrip('0')}"
    return key_of_number(digits)


def key_of_number(text: str) -> str:
    """Return the key of a text that is known to be a number."""
    mantissa, _, power = text.lower().partition("e")
    whole, _, fraction = mantissa.removeprefix("-").partition(".")
    if not (digits := (whole + fraction).lstrip("0")):
        return "="
    exponent = int(power or 0) + len(digits) - len(fraction)
    if text.startswith("-"):
        return f"<{_exponent(-exponent)}{digits.rstrip('0').translate(_COMPLEMENT)}~"
    return f">{_exponent(exponent)}{digits.rstrip('0')}"


def _exponent(exponent: int) -> str:
    if abs(exponent) <= _SHORT_EXPONENT_MAX:
        return chr(_EXPONENT_ZERO + exponent)
    return f"{'!' if exponent < 0 else 'z'}{_EXPONENT_SHIFT + exponent}"


def _integer(text: str) -> str | None:
    return key_of_number(text) if re.fullmatch(_INTEGER, text) else None


def _decimal(text: str) -> str | None:
    return key_of_number(text) if re.fullmatch(_DECIMAL, text) else None


def _microseconds(clock: str) -> int:
    return (int(clock[:2]) * 3600 + int(clock[3:5]) * 60 + int(clock[6:8] or 0)) * 10**6 + int(clock[9:] or 0)


def _clock(text: str) -> str | None:
    if not re.fullmatch(_CLOCK, text):
        return None
    local, sign, offset = text.replace("Z", "+00:00").partition("-" if "-" in text else "+")
    offset_us = _microseconds(offset) * (-1 if sign == "-" else 1) if sign else 0
    return f"{_DAY_US + _microseconds(local) - offset_us:012d}{'Z' if sign else ''}"


SORT_KEYS: Final[dict[str, Callable[[str], str | None]]] = {"integer": _integer, "decimal": _decimal, "clock": _clock}
"""By the kind of a column. Each function returns None for a text that does not fit the kind."""

_PLAIN_SQL: Final = f"""IF t ~ '^[1-9][0-9]*$' AND length(t) <= {_SHORT_EXPONENT_MAX} THEN
    RETURN '>' || chr({_EXPONENT_ZERO} + length(t)) || rtrim(t, '0'); END IF;"""
_NUMBER_SQL: Final = f"""DECLARE
        mantissa text := split_part(translate(ltrim(t, '-'), 'E', 'e'), 'e', 1);
        digits text := ltrim(replace(mantissa, '.', ''), '0');
        exponent numeric := coalesce(nullif(split_part(translate(t, 'E', 'e'), 'e', 2), '')::numeric, 0)
            + length(digits) - length(split_part(mantissa, '.', 2));
        sign text := '>';
    BEGIN
        IF digits = '' THEN RETURN '='; END IF;
        digits := rtrim(digits, '0');
        IF left(t, 1) = '-' THEN
            sign := '<'; exponent := -exponent; digits := translate(digits, '0123456789', '9876543210') || '~';
        END IF;
        IF abs(exponent) <= {_SHORT_EXPONENT_MAX} THEN RETURN sign || chr({_EXPONENT_ZERO} + exponent::int) || digits; END IF;
        RETURN sign || CASE WHEN exponent < 0 THEN '!' ELSE 'z' END || ({_EXPONENT_SHIFT} + exponent)::text || digits;
    END"""
_CLOCK_SQL: Final = f"""DECLARE zone text := ltrim(t, '0123456789:.'); BEGIN
        RETURN lpad(({_DAY_US} + 1000000 * extract(epoch FROM left(t, length(t) - length(zone))::interval
            - CASE WHEN length(zone) > 1 THEN zone ELSE '0' END::interval))::int8::text, 12, '0')
            || CASE zone WHEN '' THEN '' ELSE 'Z' END;
    END"""

SORT_KEY_FUNCTIONS: Final = {
    "integer(t text)": ("text", f"{_PLAIN_SQL} IF t ~ '^{_INTEGER}$' THEN {_NUMBER_SQL}; END IF; RETURN NULL"),
    "decimal(t text)": ("text", f"IF t ~ '^{_DECIMAL}$' THEN {_NUMBER_SQL}; END IF; RETURN NULL"),
    "clock(t text)": ("text", f"IF t ~ '^{_CLOCK}$' THEN {_CLOCK_SQL}; END IF; RETURN NULL"),
}
"""The result's type and the body of each function `synod_v4_*`, whose result goes to `synod_v1_text`."""
