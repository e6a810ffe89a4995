"""A workload whose values look like records of a replica's log.

A client may store any bytes, including a copy of a log file. Recovery after a power cut must not mistake them for records. The
record layout is described in docs/internals/formats.md.
"""

import struct
from typing import Final
from zlib import crc32

from synod.wire import Reader, ReplyHeader, SetData

from ._machine import BLOCK, DIRECTORY, SECTOR
lazy from ._clients import Client
lazy from ._machine import Machine

PATH: Final = "/forged"
MARK: Final = b"<a forged value begins here>"
BLOCKS: Final = 6
"""Blocks of the log that a value fills. In each one but the first is a record for another guess of where the value will be:
up to four others may be written before it."""

_FIXED: Final = struct.Struct(">QQIQBQIIIII")
_NONCE: Final = slice(39, 47)
_TAG: Final = 4


class ForgedRecords:
    """Stores values that look like a later record of one replica's log."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._rng = client.world.stream(f"forgeries {client.id}")
        self._lead = 100  # bytes between the beginning of a record's body and the value, as they were the last time

    def begin(self) -> None:
        """Store one."""
        client = self._client
        machine = self._rng.choice(list(client.world.machines.values()))
        value = self._value(machine)
        if value is None:
            return
        client.make(PATH)

        def answer(header: ReplyHeader | None, _reader: Reader) -> None:
            if header is not None and header.err == 0:
                client.world.count("value forged")
                self._learn(machine)

        client.ask(SetData(PATH, value), answer)

    def _segment(self, machine: Machine) -> bytes:
        """The segment that a machine writes; empty without one."""
        names = [name for name in machine.fs.list_dir(DIRECTORY) if name.endswith(".seg")]
        return machine.fs.durable_bytes(f"{DIRECTORY}/{names[-1]}") if names else b""

    def _value(self, machine: Machine) -> bytes | None:
        data = self._segment(machine)
        if not data:
            return None
        record = -(-len(data.rstrip(b"\0")) // BLOCK) * BLOCK  # where the next one begins
        value = bytearray(MARK.ljust(BLOCKS * BLOCK, b"v"))
        size = _FIXED.size + 4
        for block in range(1, BLOCKS):
            at = (
                record + (block + block - 1) * BLOCK
            )  # if as many records come before as there are blocks before this one
            salt = crc32(data[_NONCE] + at.to_bytes(8, "big"))
            fixed = _FIXED.pack(1 << 40, 1 << 39, 0, 0, 0, 0, size, 0, 0, 0, crc32(b"", salt))
            start = block * BLOCK + _TAG - SECTOR - self._lead
            value[start : start + size] = fixed + crc32(fixed, salt).to_bytes(4, "big")
        return bytes(value)

    def _learn(self, machine: Machine) -> None:
        """See where the value was stored: the next one is stored like it."""
        at = self._segment(machine).rfind(MARK)
        if at > 0 and at % BLOCK >= SECTOR:
            self._lead = at % BLOCK - SECTOR
