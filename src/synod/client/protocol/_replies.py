"""Splits the bytes of a connection into replies, and skips the body of an oversized reply.

The server does not limit the length of a list of children. If a reply is longer than the client accepts, only its
header is returned. That request fails, while the connection and all other requests are unaffected.
"""

import struct
from typing import Final, NamedTuple

from synod.base import RemoteProtocolError

_LENGTH: Final = struct.Struct(">i")

_HEADER_BYTES: Final = 16
"""Length of a reply's header: xid, zxid and error."""

_GREETING_BYTES_MAX: Final = 1 << 16
"""Maximum length of the answer to the handshake."""

_CLAIM_BYTES_MAX: Final = 1 << 30
"""Maximum length that a reply may announce. No server sends more, so the other side speaks another protocol."""


class OversizedReply(NamedTuple):
    """A reply whose body was skipped: its header, and its length in bytes."""

    header: bytes
    length: int


class ReplyBuffer:
    """Collects received bytes and returns complete replies, without their length prefixes.

    Args:
        bytes_max: the maximum length of a reply that is kept.
    """

    __slots__ = ("_bytes_max", "_claim_max", "_held", "_parts", "_skip", "_wanted")

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = max(bytes_max, _HEADER_BYTES)
        self._claim_max = _GREETING_BYTES_MAX
        self._parts: list[bytes] = []
        self._held = 0
        self._wanted = 4  # bytes that are needed before the next reply can be split off
        self._skip = 0  # bytes still to receive of a reply that is too long

    def greeted(self) -> None:
        """Accept longer replies from now on, because the handshake has succeeded."""
        self._claim_max = _CLAIM_BYTES_MAX

    def feed(self, data: bytes) -> list[bytes | OversizedReply]:
        """Add received bytes, and return the replies that are complete now.

        Raises:
            RemoteProtocolError: a length is negative or impossible: the caller must close the connection.
        """
        if self._skip:
            skipped = min(self._skip, len(data))
            self._skip -= skipped
            data = data[skipped:]
        if self._held + len(data) < self._wanted:
            if data:
                self._parts.append(data)
                self._held += len(data)
            return []
        if self._parts:
            self._parts.append(data)
            data = b"".join(self._parts)
        return self._cut(data)

    def _cut(self, data: bytes) -> list[bytes | OversizedReply]:
        replies: list[bytes | OversizedReply] = []
        at, size, wanted, bytes_max = 0, len(data), 4, self._bytes_max
        while size - at >= 4:
            length: int = _LENGTH.unpack_from(data, at)[0]
            if 0 <= length <= bytes_max:
                if size - at < 4 + length:
                    wanted = 4 + length
                    break
                replies.append(data[at + 4 : at + 4 + length])
            elif not 0 <= length <= self._claim_max:
                if data[at : at + 4] == b"HTTP":
                    raise RemoteProtocolError(
                        "this is an HTTP port, which does not speak the ZooKeeper protocol. Use the replica's client "
                        "port, such as 2181"
                    )
                raise RemoteProtocolError(
                    f"a reply claims {length} bytes, so this server does not speak the ZooKeeper protocol"
                )
            elif size - at < 4 + _HEADER_BYTES:
                wanted = 4 + _HEADER_BYTES
                break
            else:
                replies.append(OversizedReply(data[at + 4 : at + 4 + _HEADER_BYTES], length))
            at += 4 + length
        self._skip = max(0, at - size)
        self._parts = [data[at:]] if at < size else []
        self._held = max(0, size - at)
        self._wanted = wanted
        return replies
