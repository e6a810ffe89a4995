"""Splits a byte stream into frames. A frame is a 4-byte length followed by that many bytes."""

import struct
from typing import Final

from synod.base import LocalProtocolError, RemoteProtocolError

from ._buffers import Buffer, bytes_of
from ._codes import FRAME_BYTES_MAX

_LENGTH: Final = struct.Struct(">i")


class FrameSplitter:
    """Collects received bytes and returns complete frames, without their lengths.

    A length is checked before any memory is used for its frame. The parts are joined only when the frame is complete,
    so that a large frame in many parts is copied once.

    Invariant: `_held` is the number of bytes in `_parts`, and less than `_wanted`.
    """

    __slots__ = ("_bytes_max", "_held", "_parts", "_wanted")

    def __init__(self, bytes_max: int = FRAME_BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        self._parts: list[bytes] = []
        self._held = 0
        self._wanted = 4

    @property
    def held_bytes(self) -> int:
        """Number of bytes of the incomplete frame."""
        return self._held

    def feed(self, data: Buffer) -> list[bytes]:
        """Take received bytes. Returns the frames that are complete now.

        Raises:
            RemoteProtocolError: a length is negative or over the limit. The caller must close the connection.
        """
        if not isinstance(data, bytes):
            data = bytes_of(data)
        if self._held + len(data) < self._wanted:
            if data:
                self._parts.append(data)
                self._held += len(data)
            return []
        if self._parts:
            self._parts.append(data)
            data = b"".join(self._parts)
        return self._cut(data)

    def _cut(self, data: bytes) -> list[bytes]:
        frames: list[bytes] = []
        at, size, wanted = 0, len(data), 4
        while size - at >= 4:
            length: int = _LENGTH.unpack_from(data, at)[0]
            if not 0 <= length <= self._bytes_max:
                raise RemoteProtocolError(f"a frame claims {length} bytes, the limit is {self._bytes_max}")
            if size - at < 4 + length:
                wanted = 4 + length
                break
            frames.append(data[at + 4 : at + 4 + length])
            at += 4 + length
        self._parts = [data[at:]] if at < size else []
        self._held = size - at
        self._wanted = wanted
        return frames


def framed(record: Buffer) -> bytes:
    """Put the length before a record.

    Raises:
        LocalProtocolError: the record is over the frame limit; nothing was sent.
    """
    if not isinstance(record, bytes):
        record = bytes_of(record)
    if len(record) > FRAME_BYTES_MAX:
        raise LocalProtocolError(
            f"a frame of {len(record)} bytes exceeds the limit of {FRAME_BYTES_MAX}. Nothing was sent."
        )
    return _LENGTH.pack(len(record)) + record
