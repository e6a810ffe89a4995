"""Jute, the protocol's serialization format: big-endian integers, and length-prefixed strings and buffers.

A length of -1 means null. A `Reader` never reads past the end of its bytes, and raises RemoteProtocolError for
malformed input.

The compiled build enforces an annotation such as `int` or `bytes` at run time, and the pure build does not. Users' values
reach these functions, so their parameters have wider types, and both builds accept the same values.
"""

import struct
from collections import UserString
from collections.abc import Sequence
from typing import Final, SupportsIndex

from synod.base import LocalProtocolError, RemoteProtocolError

from ._buffers import Buffer, bytes_of

_INT: Final = struct.Struct(">i")
_LONG: Final = struct.Struct(">q")

NULL: Final = _INT.pack(-1)
"""The length of a null buffer, string or vector."""


def pack_int(value: SupportsIndex) -> bytes:
    """Encode a signed 32-bit integer.

    Raises:
        LocalProtocolError: the value does not fit; nothing was sent.
    """
    try:
        return _INT.pack(value)
    except struct.error as broken:
        raise LocalProtocolError(f"{value} does not fit the protocol's 32 bits. Nothing was sent.") from broken


def pack_long(value: SupportsIndex) -> bytes:
    """Encode a signed 64-bit integer.

    Raises:
        LocalProtocolError: the value does not fit; nothing was sent.
    """
    try:
        return _LONG.pack(value)
    except struct.error as broken:
        raise LocalProtocolError(f"{value} does not fit the protocol's 64 bits. Nothing was sent.") from broken


def pack_bool(value: object) -> bytes:
    """Encode a boolean as one byte."""
    return b"\x01" if value else b"\x00"


def pack_buffer(value: Buffer | None) -> bytes:
    """Encode a buffer after its length; None is null."""
    if value is None:
        return NULL
    data = value if isinstance(value, bytes) else bytes_of(value)
    return _INT.pack(len(data)) + data


def pack_string(value: str | UserString | None) -> bytes:
    """Encode a string as UTF-8 after its length; None is null.

    Raises:
        LocalProtocolError: the string has an unpaired surrogate; nothing was sent.
    """
    if value is None:
        return NULL
    try:
        data = value.encode()
    except UnicodeEncodeError as broken:
        raise LocalProtocolError(f"a string cannot be encoded: {broken}. Nothing was sent.") from broken
    return _INT.pack(len(data)) + data


def pack_strings(values: Sequence[str | UserString]) -> bytes:
    """Encode a vector of strings."""
    return _INT.pack(len(values)) + b"".join([pack_string(value) for value in values])


class Reader:
    """A cursor over one frame.

    Invariant: `at` never passes the end.

    Raises:
        RemoteProtocolError: from every method, when the bytes do not contain the requested value.
    """

    __slots__ = ("at", "data")

    def __init__(self, data: Buffer, at: int = 0) -> None:
        self.data = data if isinstance(data, bytes) else bytes_of(data)
        self.at = at

    def take_int(self) -> int:
        """Read a signed 32-bit integer."""
        value: int = self._take(_INT)
        return value

    def take_long(self) -> int:
        """Read a signed 64-bit integer."""
        value: int = self._take(_LONG)
        return value

    def _take(self, layout: struct.Struct) -> int:
        if len(self.data) - self.at < layout.size:
            raise RemoteProtocolError("a record ends within a number")
        value: int = layout.unpack_from(self.data, self.at)[0]
        self.at += layout.size
        return value

    def take_bool(self) -> bool:
        """Read a byte as a boolean."""
        if self.at >= len(self.data):
            raise RemoteProtocolError("a record ends before a boolean")
        self.at += 1
        return self.data[self.at - 1] != 0

    def take_buffer(self) -> bytes | None:
        """Read a buffer; None when it is null."""
        length = self.take_int()
        if length == -1:
            return None
        if length < 0 or length > len(self.data) - self.at:
            raise RemoteProtocolError(f"a buffer claims {length} bytes")
        self.at += length
        return self.data[self.at - length : self.at]

    def take_bytes(self, count: int) -> bytes:
        """Read exactly `count` bytes, without a length before them."""
        if count < 0 or count > len(self.data) - self.at:
            raise RemoteProtocolError(f"a record ends within {count} bytes")
        self.at += count
        return self.data[self.at - count : self.at]

    def take_rest(self) -> bytes:
        """Read all remaining bytes."""
        return self.take_bytes(self.left)

    def take_string(self) -> str:
        """Read a string; a null one is empty."""
        return self.take_string_or_null() or ""

    def take_string_or_null(self) -> str | None:
        """Read a string; None when it is null."""
        value = self.take_buffer()
        if value is None:
            return None
        try:
            return value.decode()
        except UnicodeDecodeError as broken:
            raise RemoteProtocolError(f"a string is not UTF-8: {broken}") from broken

    def take_strings(self) -> tuple[str, ...]:
        """Read a vector of strings; a null one is empty."""
        data, size = self.data, len(self.data)
        strings: list[str] = []
        for _ in range(self.take_count(4)):  # a listing can be long, and `take_string` makes five calls
            begin = self.at + 4
            end = begin + _INT.unpack_from(data, self.at)[0] if begin <= size else 0
            if begin <= end <= size and (value := data[begin:end]).isascii():
                strings.append(value.decode())
                self.at = end
            else:
                strings.append(self.take_string())
        return tuple(strings)

    def take_count(self, member_bytes_min: int) -> int:
        """Read the length of a vector, and check that the remaining bytes can hold as many members."""
        count = self.take_int()
        if count < -1 or count > (len(self.data) - self.at) // member_bytes_min:
            raise RemoteProtocolError(f"a vector claims {count} members")
        return max(count, 0)

    @property
    def left(self) -> int:
        """Number of remaining bytes."""
        return len(self.data) - self.at
