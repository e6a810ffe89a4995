"""Opcode 900: synod's envelope, which adds options to another operation.

    version     u8                  1
    options     u8                  number of options
      tag       u8                  TAG_*, in ascending order; a server must reject an unknown tag of 128 or more
      length    u16 value     `length` bytes
    op          i32                 the operation inside
    record      the rest            its record, as without the envelope

The reply is that of the inner operation, with the xid of the outer request.
Ref: TLV with a critical bit, as in RFC 5246 s7.4.1.4 and later. Old replicas reject options that they cannot honor.
"""

import struct
from typing import Final, NamedTuple

from synod.base import LocalProtocolError, RemoteProtocolError

from ._codes import OP_EXTENSION
from ._jute import Reader, pack_int

ENVELOPE_VERSION: Final = 1

TAG_TRACE: Final = 1  # opaque bytes of the caller
TAG_REQUEST_ID: Final = 2  # 16 bytes, the same when a request is repeated
TAG_DEADLINE: Final = 3  # i64: milliseconds for which the caller needs the answer
TAG_READ_MODE: Final = 4  # u8: 0 linearizable, 1 sequential
TAG_SEQUENCER: Final = 128  # the path and token of a lock that must be held; critical
TAG_MAX_AGE: Final = 129  # i64: milliseconds that the state may be old; critical
TAG_CRITICAL: Final = 128

_HEAD: Final = struct.Struct(">BB")
_OPTION: Final = struct.Struct(">BH")


class Envelope(NamedTuple):
    """An operation with options. Invariant: the tags are in strictly ascending order."""

    inner_op: int
    record: bytes
    options: tuple[tuple[int, bytes], ...] = ()

    @property
    def op(self) -> int:
        """The operation code of the envelope itself."""
        return OP_EXTENSION

    def encode(self) -> bytes:
        """Encode the record of opcode 900.

        Raises:
            LocalProtocolError: the tags are not in ascending order, or a value is too long; nothing was sent.
        """
        parts = [_HEAD.pack(ENVELOPE_VERSION, len(self.options))]
        last = -1
        for tag, value in self.options:
            if not last < tag <= 255 or len(value) > 0xFFFF:
                raise LocalProtocolError("an envelope's tags must rise and its values fit 65,535 bytes")
            last = tag
            parts.append(_OPTION.pack(tag, len(value)) + value)
        return b"".join((*parts, pack_int(self.inner_op), self.record))

    @classmethod
    def take(cls, reader: Reader) -> Envelope:
        """Read an envelope.

        Raises:
            RemoteProtocolError: it is malformed, or has another version.
        """
        version, count = _HEAD.unpack(reader.take_bytes(_HEAD.size))
        if version != ENVELOPE_VERSION:
            raise RemoteProtocolError(f"an envelope of version {version}; this side knows {ENVELOPE_VERSION}")
        options: list[tuple[int, bytes]] = []
        last = -1
        for _ in range(count):
            tag, length = _OPTION.unpack(reader.take_bytes(_OPTION.size))
            if tag <= last:
                raise RemoteProtocolError("an envelope's tags do not rise")
            last = tag
            options.append((tag, reader.take_bytes(length)))
        return cls(reader.take_int(), reader.take_rest(), tuple(options))
