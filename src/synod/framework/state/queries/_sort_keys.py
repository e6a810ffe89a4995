"""Turns numbers and times of day into *sort keys*: texts that, compared character by character, have the order of the values.

A query must filter and sort as Python does. But a 64-bit column cannot hold every `int` or `Decimal`, and the stored texts have the
wrong order: "9" follows "100". So the columns of a view hold sort keys for these values. Equal values have equal keys.

A number is first written as 0.digits * 10**exponent, without zeros at either end of the digits. Its key then has the parts in the
order in which they decide a comparison: the sign, the exponent, and the digits.

    number    written as       sign    exponent    digits    key
    --------  ---------------  ------  ----------  --------  -------
    -123      -0.123 * 10**3   <       M (-3)      876~      <M876~
    -120      -0.12 * 10**3    <       M (-3)      87~       <M87~
    0                          =                             =
    9         0.9 * 10**1      >       Q (1)       9         >Q9
    120       0.12 * 10**3     >       S (3)       12        >S12

Negative numbers have the reverse order. So their exponent is negated, and each digit d is replaced by its *complement*, 9 - d. They
end with "~", which follows all digits. Without it, the key of -120 would be a prefix of the key of -123, and would come first.

The key of a *clock*, which is a time of day, has its microseconds since the midnight of UTC in 12 digits. As in Python, an offset does
not wrap a time around midnight. So the count can be negative, and a day is added to prevent that. A time without an offset is sorted
as UTC, but equals no time with an offset, because only the key of a time with an offset ends with "Z".

Each key is computed twice in this module, in Python (`SORT_KEYS`) and in PostgreSQL (`SORT_KEY_FUNCTIONS`), and the two must agree.
Stored indexes contain the keys, so a released SQL function never changes. See `postgres_views._view_postgres_sql` for the rules.
"""

import re
from collections.abc import Callable
from typing import Final

_SHORT_EXPONENT_MAX: Final = 40
"""An exponent from -40 to 40 is *short*: it takes one character of a key, from "(" to "x"."""

_EXPONENT_ZERO: Final = ord("P")
"""The character of the exponent 0. The other short exponents count up and down from it."""

_EXPONENT_SHIFT: Final = 5 * 10**19
"""With this added, every exponent of a `Decimal` is positive and has 20 digits."""

_SHORT_INTEGER_END: Final = 10**_SHORT_EXPONENT_MAX
"""The first positive integer whose exponent is not short."""

_COMPLEMENT: Final = str.maketrans("0123456789", "9876543210")

_DAY_US: Final = 86_400_000_000

# The texts that have a key. These patterns use only syntax that Python and PostgreSQL read in the same way.
_INTEGER: Final = "-?[0-9]+(?:[.]0)?"  # such as -12, or 12.0 if a float was stored
_DECIMAL: Final = "-?[0-9]+(?:[.][0-9]+)?(?:[eE][+-]?[0-9]{1,19})?"  # such as 1.50 or 1.5E-7
_HH_MM: Final = "(?:[01][0-9]|2[0-3]):[0-5][0-9]"
_OFFSET: Final = f"(?:Z|[+-]{_HH_MM}(?::[0-5][0-9])?)"
_CLOCK: Final = f"{_HH_MM}:[0-5][0-9](?:[.][0-9]{{6}})?{_OFFSET}?"  # such as 09:30:00 or 09:30:00.250000+02:00


# -- in Python ------------------------------------------------------------------------------------------


def key_of_int(number: int) -> str:
    """Return the key of an integer."""
    digits = str(number)
    if 0 < number < _SHORT_INTEGER_END:  # a shortcut for the usual case, whose exponent is the count of its digits
        return f">{chr(_EXPONENT_ZERO + len(digits))}{digits.rstrip('0')}"
    return key_of_number(digits)


def key_of_number(text: str) -> str:
    """Return the key of a text that is known to be a number, such as "-1.20e2"."""
    mantissa, _, written_exponent = text.lower().partition("e")
    whole, _, fraction = mantissa.removeprefix("-").partition(".")
    digits = (whole + fraction).lstrip("0")
    if not digits:
        return "="
    exponent = int(written_exponent or 0) + len(digits) - len(fraction)  # moves the point in front of the digits
    digits = digits.rstrip("0")
    if text.startswith("-"):
        return f"<{_encode_exponent(-exponent)}{digits.translate(_COMPLEMENT)}~"
    return f">{_encode_exponent(exponent)}{digits}"


def _encode_exponent(exponent: int) -> str:
    """Return one character for a short exponent, and a marker with 20 digits for any other."""
    if abs(exponent) <= _SHORT_EXPONENT_MAX:
        return chr(_EXPONENT_ZERO + exponent)
    marker = "!" if exponent < 0 else "z"  # before or after the characters of all short exponents
    return f"{marker}{_EXPONENT_SHIFT + exponent}"


def _key_if_integer(text: str) -> str | None:
    return key_of_number(text) if re.fullmatch(_INTEGER, text) else None


def _key_if_decimal(text: str) -> str | None:
    return key_of_number(text) if re.fullmatch(_DECIMAL, text) else None


def _key_if_clock(text: str) -> str | None:
    if not re.fullmatch(_CLOCK, text):
        return None
    text = text.replace("Z", "+00:00")
    sign = "-" if "-" in text else "+"
    local, _, offset = text.partition(sign)
    offset_us = _microseconds(offset) if offset else 0
    if sign == "-":
        offset_us = -offset_us
    utc_us = _microseconds(local) - offset_us
    suffix = "Z" if offset else ""
    return f"{_DAY_US + utc_us:012d}{suffix}"


def _microseconds(text: str) -> int:
    """Return the length of "HH:MM", "HH:MM:SS" or "HH:MM:SS.ffffff"."""
    hours = int(text[0:2])
    minutes = int(text[3:5])
    seconds = int(text[6:8] or 0)
    microseconds = int(text[9:] or 0)
    return (hours * 3600 + minutes * 60 + seconds) * 10**6 + microseconds


SORT_KEYS: Final[dict[str, Callable[[str], str | None]]] = {
    "integer": _key_if_integer,
    "decimal": _key_if_decimal,
    "clock": _key_if_clock,
}
"""The function for each kind of column (see `_columns`). It returns the key of a stored text, or None if the text is of another kind."""


# -- in PostgreSQL --------------------------------------------------------------------------------------
# These are parts of PL/pgSQL functions, whose argument `t` is the stored text.

_SHORT_INTEGER_SQL: Final = f"""
    IF t ~ '^[1-9][0-9]*$' AND length(t) <= {_SHORT_EXPONENT_MAX} THEN
        RETURN '>' || chr({_EXPONENT_ZERO} + length(t)) || rtrim(t, '0');
    END IF;"""
"""The shortcut of `key_of_int`."""

_NUMBER_SQL: Final = f"""
    DECLARE
        mantissa text := split_part(translate(ltrim(t, '-'), 'E', 'e'), 'e', 1);
        digits text := ltrim(replace(mantissa, '.', ''), '0');
        exponent numeric := coalesce(nullif(split_part(translate(t, 'E', 'e'), 'e', 2), '')::numeric, 0)
            + length(digits) - length(split_part(mantissa, '.', 2));
        sign text := '>';
    BEGIN
        IF digits = '' THEN
            RETURN '=';
        END IF;
        digits := rtrim(digits, '0');
        IF left(t, 1) = '-' THEN
            sign := '<';
            exponent := -exponent;
            digits := translate(digits, '0123456789', '9876543210') || '~';
        END IF;
        IF abs(exponent) <= {_SHORT_EXPONENT_MAX} THEN
            RETURN sign || chr({_EXPONENT_ZERO} + exponent::int) || digits;
        END IF;
        RETURN sign || CASE WHEN exponent < 0 THEN '!' ELSE 'z' END || ({_EXPONENT_SHIFT} + exponent)::text || digits;
    END"""
"""The steps of `key_of_number` and `_encode_exponent`."""

# `zone` is what follows the local time: "", "Z" or an offset such as "+02:00".
_LOCAL_SQL: Final = "left(t, length(t) - length(zone))::interval"
_OFFSET_SQL: Final = "CASE WHEN length(zone) > 1 THEN zone ELSE '0' END::interval"
_UTC_US_SQL: Final = f"1000000 * extract(epoch FROM {_LOCAL_SQL} - {_OFFSET_SQL})"
_CLOCK_SQL: Final = f"""
    DECLARE
        zone text := ltrim(t, '0123456789:.');
    BEGIN
        RETURN lpad(({_DAY_US} + {_UTC_US_SQL})::int8::text, 12, '0') || CASE zone WHEN '' THEN '' ELSE 'Z' END;
    END"""
"""The steps of `_key_if_clock`."""

SORT_KEY_FUNCTIONS: Final = {
    "integer(t text)": ("text", f"{_SHORT_INTEGER_SQL} IF t ~ '^{_INTEGER}$' THEN {_NUMBER_SQL}; END IF; RETURN NULL"),
    "decimal(t text)": ("text", f"IF t ~ '^{_DECIMAL}$' THEN {_NUMBER_SQL}; END IF; RETURN NULL"),
    "clock(t text)": ("text", f"IF t ~ '^{_CLOCK}$' THEN {_CLOCK_SQL}; END IF; RETURN NULL"),
}
"""The result's type and the body of each SQL function, by its signature.

`postgres_views._view_postgres_sql` creates them with the prefix `synod_v4_`. It passes their results through its function
`synod_v1_text`, which makes any text short enough for an index.
"""
