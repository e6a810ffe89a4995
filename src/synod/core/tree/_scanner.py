"""Parses the fields of a client's frame without reading past its end and without raising exceptions.

When a `Scanner` runs out of bytes, it returns harmless values and sets `bad`, which the caller checks once at the end.
"""

import struct
from typing import TYPE_CHECKING, Final

from synod.base import is_compiled

if TYPE_CHECKING:
    # Compiled, an `i64` is a machine integer: adding or shifting it is one instruction and no call. To the interpreter
    # it is an ordinary integer, and this name is never imported.
    from mypy_extensions import i64

INT: Final = struct.Struct(">i")
_IS_INTERPRETED: Final = not is_compiled()
_UNPACK_INT: Final = INT.unpack_from
_UNPACK_THREE: Final = struct.Struct(">iii").unpack_from


def int32_at(data: bytes, at: i64) -> i64:
    """Read the signed 32-bit integer at `data[at:at + 4]`; the caller has checked the length.

    Reading byte by byte takes a tenth of the time of a call of struct when it is compiled, and every request needs
    several. Interpreted, that call is faster.
    """
    if _IS_INTERPRETED:
        unpacked: i64 = _UNPACK_INT(data, at)[0]
        return unpacked
    a: i64 = data[at]
    b: i64 = data[at + 1]
    c: i64 = data[at + 2]
    value = a << 24 | b << 16 | c << 8 | data[at + 3]
    return value if a < 0x80 else value - 0x1_0000_0000


def three_int32_at(data: bytes, at: i64) -> tuple[i64, i64, i64]:
    """Read three integers in a row, as `int32_at` does. Interpreted, that takes no longer than one."""
    if _IS_INTERPRETED:
        unpacked: tuple[i64, i64, i64] = _UNPACK_THREE(data, at)
        return unpacked
    return int32_at(data, at), int32_at(data, at + 4), int32_at(data, at + 8)


def uint32_at(data: bytes, at: i64) -> i64:
    """Read the unsigned 32-bit integer at `data[at:at + 4]`; the caller has checked the length."""
    return int32_at(data, at) & 0xFFFF_FFFF


def int64_at(data: bytes, at: i64) -> i64:
    """Read the signed 64-bit integer at `data[at:at + 8]`; the caller has checked the length."""
    return int32_at(data, at) << 32 | uint32_at(data, at + 4)


_SHORT: Final = [number.to_bytes(4, "big") for number in range(4096)]
"""Encodings of small numbers, since most lengths, counts and versions are small. This takes a tenth of the time of
`to_bytes`."""


def int32_bytes(number: int) -> bytes:
    """Encode a signed 32-bit integer as the protocol does: four bytes."""
    return _SHORT[number] if 0 <= number < 4096 else number.to_bytes(4, "big", signed=True)


class Scanner:
    """A cursor over `data[at:end]`.

    Invariant: `at <= end`; once `bad` is set, nothing more is read.
    """

    __slots__ = ("at", "bad", "data", "end")

    def __init__(self, data: bytes, at: i64, end: i64) -> None:
        self.data = data
        self.at: i64 = at
        self.end: i64 = end
        self.bad = False

    def int32(self) -> int:
        """Read a signed 32-bit integer, or 0 if too few bytes are left."""
        at = self.at
        if self.bad or at + 4 > self.end:
            self.bad = True
            return 0
        self.at = at + 4
        return int32_at(self.data, at)

    def int64(self) -> int:
        """Read a signed 64-bit integer, or 0 if too few bytes are left."""
        at = self.at
        if self.bad or at + 8 > self.end:
            self.bad = True
            return 0
        self.at = at + 8
        return int64_at(self.data, at)

    def boolean(self) -> bool:
        """Read a byte as a boolean, or False if no byte is left."""
        at = self.at
        if self.bad or at + 1 > self.end:
            self.bad = True
            return False
        self.at = at + 1
        return self.data[at] != 0

    def field(self) -> bytes | None:
        """Read a string or buffer as bytes. Returns None if it is null (length -1) or incomplete."""
        begin = self.at + 4
        if self.bad or begin > self.end:
            self.bad = True
            return None
        size = int32_at(self.data, self.at)
        self.at = begin
        if size == -1:
            return None
        end = begin + size
        if size < 0 or end > self.end:
            self.bad = True
            return None
        self.at = end
        return self.data[begin:end]

    def fields(self, count_max: int) -> list[bytes]:
        """Read a vector of strings. A null vector counts as empty. Null members and too many members are malformed."""
        count = self.int32()
        found: list[bytes] = []
        # Each member takes at least the 4 bytes of its length, so a count that is too large is rejected immediately.
        if count > min(count_max, (self.end - self.at) // 4):
            self.bad = True
            return found
        for _ in range(count):
            member = self.field()
            if member is None:
                self.bad = True
                return found
            found.append(member)
        return found
