"""Argument validation that the client, the recipes and `synod.service` share.

An invalid argument is rejected by the call that receives it. Otherwise it would cause an obscure error later, or be
stored in the cell.
"""

import math
import operator
from collections.abc import Iterable
from typing import Final

from synod.base import SECOND, BadArguments, Micros, UserError
from synod.wire import CREATE_CONTAINER, CREATE_EPHEMERAL, CREATE_SEQUENTIAL, CREATE_TTL, CREATE_TTL_SEQUENTIAL

from .protocol._error_messages import READ_ONLY_CURE

_TIMEOUT_MAX_S: Final = 1e9
"""Maximum timeout of a request, thirty years. It stands for infinity, which no integer can hold."""


def whole_number(value: object, what: str) -> int:
    """Return an int, also for integer types of other libraries, such as numpy's.

    Args:
        value: the argument.
        what: names the argument in the error, with its article, such as "a limit".

    Raises:
        BadArguments: it is no whole number.
    """
    try:
        return operator.index(value)  # type: ignore[arg-type]  # the mistake that this is for
    except TypeError:
        raise BadArguments(f"{what} must be an integer, got {value!r}") from None


def milliseconds(value: object, what: str) -> int:
    """Return a duration in whole milliseconds; a fraction is cut off, and a text of digits is accepted.

    Raises:
        BadArguments: it is no number.
    """
    try:
        return int(value)  # type: ignore[call-overload, no-any-return]  # the mistake that this is for
    except TypeError, ValueError, OverflowError:
        raise BadArguments(f"{what} must be an integer number of milliseconds, got {value!r}") from None


def seconds(value: object, what: str = "timeout") -> float:
    """Return a duration in seconds.

    Raises:
        BadArguments: it is no number, such as a text or a timedelta.
    """
    if type(value) is float or type(value) is int:
        number = value
    elif isinstance(value, str | bytes):
        number = math.nan
    else:
        try:
            number = float(value)  # type: ignore[arg-type]  # the mistake that this is for
        except TypeError, ValueError:
            number = math.nan
    if number != number:  # only NaN differs from itself, and an int may be too large for `isnan`
        raise BadArguments(f"{what} must be a number of seconds, got {value!r}")
    return number


def seconds_or_none(value: object, what: str = "timeout") -> float | None:
    """Return a duration in seconds; None, which stands for no limit or for a default, stays None."""
    return None if value is None else seconds(value, what)


def text(value: object, what: str) -> str:
    """Return a str.

    Raises:
        BadArguments: it is something else.
    """
    if not isinstance(value, str):
        raise BadArguments(f"{what} must be a str, got {value!r}")
    return value


def credential_pairs(auth: Iterable[tuple[str, str | bytes]]) -> list[tuple[str, bytes]]:
    """Return pairs of a scheme and its credentials.

    Raises:
        BadArguments: it is something else.
    """
    try:
        return [
            (text(scheme, "the authentication scheme"), credentials_bytes(credentials)) for scheme, credentials in auth
        ]
    except TypeError, ValueError:
        raise BadArguments(
            "auth must be a list of (scheme, credentials) pairs, as in auth=[('digest', 'user:password')]"
        ) from None


def credentials_bytes(credentials: str | bytes) -> bytes:
    """Return credentials as bytes.

    Raises:
        BadArguments: they are neither text nor bytes.
    """
    if isinstance(credentials, str):
        return credentials.encode()
    if not isinstance(credentials, bytes | bytearray):
        raise BadArguments(f"credentials must be a str or bytes, got {type(credentials).__name__}")
    return bytes(credentials)


def micros(duration_s: float) -> Micros:
    """Return a duration in microseconds, at least 0."""
    if not 0 <= duration_s < _TIMEOUT_MAX_S:
        duration_s = _TIMEOUT_MAX_S if duration_s > 0 else 0
    return int(duration_s * SECOND)


def create_flags(*, ephemeral: bool, sequential: bool, container: bool, ttl_ms: int | None) -> int:
    """Return the protocol's flags for the options of `Cell.create`.

    Raises:
        BadArguments: the options cannot be combined.
    """
    if container and (ephemeral or sequential or ttl_ms is not None):
        raise BadArguments("container=True cannot be combined with ephemeral, sequential or ttl_ms")
    if ttl_ms is not None:
        if ephemeral:
            raise BadArguments("ephemeral=True cannot be combined with ttl_ms")
        return CREATE_TTL_SEQUENTIAL if sequential else CREATE_TTL
    if container:
        return CREATE_CONTAINER
    return (CREATE_EPHEMERAL if ephemeral else 0) | (CREATE_SEQUENTIAL if sequential else 0)


def _is_blocking(cell: object) -> bool | None:
    """Return True for a `BlockingCell`, False for a `Cell`, and None for anything else.

    The two classes declare this themselves, because their modules import this module.
    """
    return getattr(cell.__class__, "_is_blocking", None)


def asyncio_client[C](cell: C, what: str, instead: str, *, only_reads: bool = False) -> C:
    """Check that the argument is a client for asyncio, and return it.

    Args:
        cell: the argument.
        what: the class that needs it, such as "Queue".
        instead: what to use with a client for threads.
        only_reads: whether a client that only reads will do.

    Raises:
        UserError: it is a client for threads, or an address, or it only reads.
    """
    given: object = cell
    if _is_blocking(given):
        raise UserError(
            f"{what} needs an asyncio client, got a BlockingCell. Use {instead}, or create a client with `async with "
            "synod.connect(...)`."
        )
    if isinstance(given, str):
        raise UserError(
            f"{what} needs a client, not the address {cell!r}. Create one with `async with synod.connect(...)`."
        )
    if not only_reads:
        demand_writer(cell, what)
    return cell


def demand_writer(cell: object, what: str) -> None:
    """Check that a client can write.

    Raises:
        UserError: it only reads.
    """
    if getattr(cell, "read_only", False):  # anything else than a client is refused where it is used
        raise UserError(f"{what} writes to the cell, but this client is read-only. {READ_ONLY_CURE}")


def blocking_client[C](cell: C, what: str) -> C:
    """Check that the argument is a client for threads, and return it.

    Raises:
        UserError: it is a client for asyncio, or an address.
    """
    given: object = cell
    if isinstance(given, str) or _is_blocking(given) is False:
        raise UserError(
            f"{what} needs a BlockingCell, not {'an address' if isinstance(given, str) else 'an asyncio client'}. "
            "Create one with synod.BlockingCell(...)."
        )
    return cell
