"""The conversion between the entries of the service registry and endpoints."""

from typing import Final
from urllib.parse import urlsplit

from synod.base import BadArguments
from synod.formats.services import RegistryEntry
from synod.framework.balance import Endpoint

_NO_ENTRY: Final = (ValueError, TypeError, OverflowError, RecursionError, BadArguments)
"""Errors from reading another program's JSON: OverflowError for an infinite weight, RecursionError for deep nesting."""


def is_address(address: object) -> bool:
    """Whether an address is an HTTP URL with a host and, if it has a port, a number for it."""
    if not isinstance(address, str) or not address.isprintable() or " " in address:
        return False
    try:
        parts = urlsplit(address)
        _ = parts.port  # raises if it is not a number
        return parts.scheme in ("http", "https") and bool(parts.hostname)
    except ValueError:  # an incomplete IPv6 address, or a port that is not a number
        return False


def encode_entry(endpoint: Endpoint, registration: str, **about: str) -> bytes:
    """The value of an instance's znode. `about` has the members that only operators read."""
    return RegistryEntry.encode(
        address=endpoint.address, weight=endpoint.weight, zone=endpoint.zone, registration=registration, about=about
    )


def decode_entry(name: str, value: bytes) -> Endpoint | None:
    """The endpoint that a znode describes. None if it describes none, because one bad entry must not hide the others."""
    try:
        entry = RegistryEntry.decode(value)
        if entry.address is None:
            return None
        entry.address.encode()  # raises for half of a surrogate pair, which a URL cannot contain
        return Endpoint(name, entry.address, int(entry.weight), entry.zone)
    except _NO_ENTRY:
        return None


def registration_id_of(value: bytes) -> str:
    """The id of the registration that wrote an entry; empty if the entry has none."""
    try:
        return RegistryEntry.decode(value).registration
    except _NO_ENTRY:
        return ""
