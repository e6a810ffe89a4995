"""Reads and validates the options of an instance that can be set by an argument or by an environment variable.

An argument takes precedence over its variable, and an invalid value is an error at startup. The cell may still grant
another session timeout, and the instance then logs a warning. By default, synod allows 4 to 60 s, and ZooKeeper 4 to 40
s.
"""

import os
import re
from typing import Final

from synod.base import UserError

SESSION_TIMEOUT_VARIABLE: Final = "SYNOD_SESSION_TIMEOUT_MS"
INTERNAL_PORTS_VARIABLE: Final = "SYNOD_INTERNAL_PORTS"

SESSION_TIMEOUT_MS_MIN: Final = 1_000
"""A smaller value is almost certainly a number of seconds."""
SESSION_TIMEOUT_MS_MAX: Final = 86_400_000
"""One day, the longest session that any cell grants."""

_PORT_MAX: Final = 65_535
_PORTS: Final = re.compile(r"([0-9]{1,5})(?:\s*-\s*([0-9]{1,5}))?")


def session_timeout_of(given: int | None) -> int | None:
    """Return the session timeout in milliseconds: the argument, else `SYNOD_SESSION_TIMEOUT_MS`, else None.

    Raises:
        UserError: the value is not a whole number of milliseconds within the limits.
    """
    source, value = _argument_or_variable(given, "session_timeout_ms", SESSION_TIMEOUT_VARIABLE)
    if value is None:
        return None
    digits = re.fullmatch(r"([0-9]{1,10})(?:\.0)?", str(value))
    if digits is None or not SESSION_TIMEOUT_MS_MIN <= int(digits[1]) <= SESSION_TIMEOUT_MS_MAX:
        raise UserError(
            f"{source} must be an integer number of milliseconds from {SESSION_TIMEOUT_MS_MIN} to "
            f"{SESSION_TIMEOUT_MS_MAX}, such as 15000 for 15 seconds, got {value!r}"
        )
    return int(digits[1])


def internal_ports_of(given: str | int | range | None) -> range | None:
    """Return the ports at which an instance may listen: the argument, else `SYNOD_INTERNAL_PORTS`, else None for any port.

    Raises:
        UserError: the value is neither a port nor a range of ports.
    """
    source, value = _argument_or_variable(given, "internal_ports", INTERNAL_PORTS_VARIABLE)
    if value is None:
        return None
    found = _PORTS.fullmatch(ports_text(value) if isinstance(value, range) and value.step == 1 else str(value).strip())
    first, last = (int(found[1]), int(found[2] or found[1])) if found else (0, 0)
    if not 0 < first <= last <= _PORT_MAX:
        raise UserError(
            f"{source} must be a range of ports from 1 to {_PORT_MAX} with the lower port first, such as 7200-7210, "
            f"got {value!r}"
        )
    return range(first, last + 1)


def ports_text(ports: range) -> str:
    """Return a range of ports as users write it."""
    return str(ports.start) if len(ports) == 1 else f"{ports.start}-{ports.stop - 1}"


def _argument_or_variable(given: object, argument: str, variable: str) -> tuple[str, object]:
    """Return the name of an option's source, and the value. An empty variable counts as not set."""
    if given is not None:
        return argument, given
    return variable, os.environ.get(variable, "").strip() or None
