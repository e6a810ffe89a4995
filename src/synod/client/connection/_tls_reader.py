"""Receives the text of a TLS connection without fragmenting the heap.

For an ordinary protocol, asyncio and uvloop allocate 256 KiB for each TLS record, and then shrink that allocation to the record.
A remainder that stays in use keeps glibc from reusing the gap, so the heap of a busy client grows for hours.
"""

import asyncio
from typing import Final

_RECORD_BYTES_MAX: Final = 16_384


class TlsReader(asyncio.BufferedProtocol):
    """Stands between `start_tls` and a protocol that is already connected, and provides a buffer for each read."""

    def __init__(self, protocol: asyncio.Protocol) -> None:
        self._protocol = protocol
        self._buffer = bytearray()

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return space for all text that has arrived. The hint lacks the part of a record that OpenSSL already holds."""
        self._buffer = bytearray(max(0, sizehint) + _RECORD_BYTES_MAX)
        return memoryview(self._buffer)

    def buffer_updated(self, nbytes: int) -> None:
        """Pass on the text, and drop the buffer."""
        data = bytes(memoryview(self._buffer)[:nbytes])
        self._buffer = bytearray()
        self._protocol.data_received(data)

    def connection_lost(self, exc: Exception | None) -> None:
        """Pass on that the connection has closed. A read that found no text has left its buffer here."""
        self._buffer = bytearray()
        self._protocol.connection_lost(exc)

    def pause_writing(self) -> None:
        """Pass on that the send buffer is full."""
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        """Pass on that the send buffer has drained."""
        self._protocol.resume_writing()
