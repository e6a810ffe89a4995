"""Reads the fields of ZooKeeper's files from a stream, and knows the offset of each for error messages.

Integers are big-endian. A string or buffer is a length and that many bytes, and a length of -1 means null.
"""

import struct
import zlib
from collections.abc import Callable
from typing import Final

from synod.base import Corruption

type AclEntry = tuple[int, bytes, bytes]
"""(permissions, scheme, identity)."""

FIELD_BYTES_MAX: Final = 64 << 20
"""Maximum length of a value or a transaction: 64 times ZooKeeper's default `jute.maxbuffer`."""

ACL_ENTRIES_MAX: Final = 65_536
"""Maximum number of entries in an ACL: about as many as fit into a request of the default size."""

SHOWN_MAX: Final = 200
"""Maximum number of characters of a path or an identity in a message."""

FORMAT_VERSION: Final = 2
"""The version of both file formats, which also names the directory `version-2`."""

_INT: Final = struct.Struct(">i")
_LONG: Final = struct.Struct(">q")
_HEADER: Final = struct.Struct(">4siq")
HEADER_BYTES: Final = _HEADER.size


def damaged(name: str, offset: int, fault: str) -> Corruption:
    """Make the error for a fault in a file."""
    return Corruption(f"{name}, at offset {offset}: {fault}.")


def shown(text: bytes) -> str:
    """Make bytes from a file safe for a terminal, and short enough for a message."""
    decoded = text[:SHOWN_MAX].decode(errors="replace")
    return "".join(one if one.isprintable() else "?" for one in decoded) + ("..." if len(text) > SHOWN_MAX else "")


class Fields:
    """Consecutive fields. Every method raises `Corruption` if its field is invalid or cut off.

    Args:
        read: returns the next bytes; fewer than requested only at the end.
        name: of the file, for error messages.
        at: the offset of the first byte in that file.

    `checksum` is the Adler-32 of all bytes that were taken.
    """

    def __init__(self, read: Callable[[int], bytes], name: str, at: int = 0) -> None:
        self._read = read
        self.name = name
        self.at = at
        self.checksum = zlib.adler32(b"")

    def take(self, size: int) -> bytes:
        """Read exactly this many bytes."""
        data = self._read(size)
        if len(data) < size:
            raise damaged(self.name, self.at, f"the data ends inside a field of {size:,} bytes")
        self.at += size
        self.checksum = zlib.adler32(data, self.checksum)
        return data

    def header(self, magic: bytes, kind: str) -> None:
        """Check the start of a file."""
        found, version, _ = _HEADER.unpack(self.take(HEADER_BYTES))
        if found != magic:
            raise damaged(self.name, 0, f"this is not a ZooKeeper {kind}")
        if version != FORMAT_VERSION:
            raise damaged(self.name, len(magic), f"this {kind} has the unknown format version {version}")

    def int32(self) -> int:
        """Read a Java `int`."""
        return int(_INT.unpack(self.take(_INT.size))[0])

    def int64(self) -> int:
        """Read a Java `long`."""
        return int(_LONG.unpack(self.take(_LONG.size))[0])

    def length(self, most: int = (1 << 31) - 1) -> int:
        """Read the length of a buffer or a vector; -1 means null."""
        length = self.int32()
        if not -1 <= length <= most:
            raise damaged(self.name, self.at - _INT.size, f"the length {length:,} is out of range")
        return length

    def buffer(self) -> bytes | None:
        """Read a value, which may be null."""
        length = self.length(FIELD_BYTES_MAX)
        return None if length < 0 else self.take(length)

    def string(self) -> bytes:
        """Read a string without decoding it. Null counts as empty."""
        return self.buffer() or b""

    def acl(self) -> tuple[AclEntry, ...]:
        """Read an access control list."""
        return tuple((self.int32(), self.string(), self.string()) for _ in range(self.length(ACL_ENTRIES_MAX)))
