"""The canonical text of a value in a key. It is a stored format: instances of all versions must produce the same one."""

from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Final

_EXPONENT_MAX: Final = 400
"""Numbers with a larger exponent keep it, so that `1e999999999` is not expanded. Every float is below this."""


def text_of(value: object) -> str:
    """Return the canonical spelling of a parsed value."""
    match value:
        case Enum():
            text = text_of(value.value)
        case bool():
            text = str(value).lower()
        case float() | Decimal():
            text = _number(Decimal(str(value)))
        case datetime() if value.tzinfo is not None:
            text = value.astimezone(UTC).isoformat().replace("+00:00", "Z")
        case date() | time():
            text = value.isoformat()
        case timedelta():
            text = f"{'-' if value.days < 0 else ''}PT{text_of(abs(value).total_seconds())}S"
        case _:
            text = str(value)
    return text


def _number(value: Decimal) -> str:
    """Spell a number without trailing zeros, so that an integer has the same key whatever its type is."""
    if value.is_zero():
        return "0"
    if abs(value.adjusted()) > _EXPONENT_MAX:
        return str(value.normalize())
    text = f"{value:f}"
    return text.rstrip("0").rstrip(".") if "." in text else text
