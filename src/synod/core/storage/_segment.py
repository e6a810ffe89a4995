"""The byte layout of a log segment, and how a reader distinguishes a torn write from a corrupted record.

    segment := header block (4 KiB) | group | group | ...          every group starts on a 4 KiB boundary
    group   := head sectors | body sectors | zeros up to the boundary
    head    := fixed part (in the first sector) | entry table | peers | displaced bytes
    body    := the concatenated values, starting at a sector boundary

The first four bytes of *every* sector of a group are a nonzero tag, derived from the segment's nonce. The first sector
has a different tag than the others, because the others hold client data that could look like the start of a group. A
disk writes whole sectors, and a segment is filled with zeros before its first group. So an invalid group is one of two
kinds:

- *Torn*: at least one sector is still zero. The group was never fully written, so the replica has not acted on it.
- *Corrupted*: every sector was written. The group may have been durable, and a promise may depend on it.

The tag makes a written sector differ from an unwritten one even if the value consists of zeros. The head stores the
body bytes that the tags displace.

Checksums cover the nonce and the offset, so a stale or misplaced group is never valid. They are seeded with 0, and the
previous group's checksum is an ordinary field: a CRC that is seeded with a value and also covers it cancels it out.

Ref: Alagappan et al. 2018 (a torn tail must be distinguished from a corrupted record, or chosen values are lost).
"""

import hashlib
import struct
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final
from zlib import crc32

from synod.base import Ballot, Corruption, Entry, Slot, is_change

BLOCK: Final = 4096
SECTOR: Final = 512
TAG: Final = 4
HEAD_ROOM: Final = SECTOR - TAG  # payload bytes of a head sector
FEW_SECTORS: Final = 8  # up to this number, one slice per sector is faster than one pass per byte of the tag

_MAGIC: Final = b"SYNODLOG"
FORMAT_VERSION: Final = 1

_SEGMENT: Final = struct.Struct(">8sHQ16sBI8sQBQQ16sI")
"""magic, version, index, cell, replica, incarnation, nonce, promised round and id, size of the file, groups before,
configuration digest, CRC"""

_FIXED: Final = struct.Struct(">QQIQBQIIIII")
"""group number, groups durable before, previous group's CRC, promised round and id, chosen mark, head bytes, body
bytes, entries, peers bytes, CRC of what follows in the head"""
_FIXED_CRC: Final = struct.Struct(">I")
_ROW: Final = struct.Struct(">QQBII")
"""slot, ballot round and id, length, CRC of the value"""
_KEY: Final = struct.Struct(">QQB")
"""slot, ballot round and id: the part of a row that the CRC of its value covers"""

HEAD_BYTES_MIN: Final = _FIXED.size + _FIXED_CRC.size
ROW_BYTES: Final = _ROW.size

_ZEROS: Final = bytes(BLOCK)


class SegmentHeader:
    """The first block of a segment.

    Args:
        size: size of the file; a shorter file was truncated, for example by an interrupted copy.
        groups_before: the number of the last group of the segments before it.
    """

    __slots__ = (
        "cell_id",
        "configuration",
        "groups_before",
        "incarnation",
        "index",
        "inner_tag",
        "nonce",
        "promised",
        "replica",
        "size",
        "tag",
    )

    def __init__(
        self,
        index: int,
        cell_id: bytes,
        replica: int,
        incarnation: int,
        nonce: bytes,
        promised: Ballot,
        size: int,
        groups_before: int,
        configuration: bytes,
    ) -> None:
        self.index = index
        self.cell_id = cell_id
        self.replica = replica
        self.incarnation = incarnation
        self.nonce = nonce
        self.promised = promised
        self.size = size
        self.groups_before = groups_before
        self.configuration = configuration
        tag = hashlib.blake2b(nonce, digest_size=TAG, person=b"synod tag").digest()
        self.tag = tag if any(tag) else b"\xff" * TAG
        """First bytes of the first sector of each group in this segment; never all zero."""
        inner = bytes(byte ^ 0xFF for byte in self.tag)
        self.inner_tag = inner if any(inner) else b"\x0f" * TAG
        """First bytes of the other sectors; never all zero. A reader also accepts `tag` there."""

    def with_size(self, size: int) -> SegmentHeader:
        """Return the header for a copy of another size. The groups stay valid: their checksums do not cover the size."""
        return SegmentHeader(
            index=self.index,
            cell_id=self.cell_id,
            replica=self.replica,
            incarnation=self.incarnation,
            nonce=self.nonce,
            promised=self.promised,
            size=size,
            groups_before=self.groups_before,
            configuration=self.configuration,
        )

    def encode(self) -> bytes:
        """Encode the header as one sector."""
        body = _SEGMENT.pack(
            _MAGIC,
            FORMAT_VERSION,
            self.index,
            self.cell_id,
            self.replica,
            self.incarnation,
            self.nonce,
            self.promised.round,
            self.promised.replica,
            self.size,
            self.groups_before,
            self.configuration,
            0,
        )
        return (body[:-4] + struct.pack(">I", crc32(body[:-4]))).ljust(SECTOR, b"\0")

    @classmethod
    def decode(cls, data: bytes, path: str) -> SegmentHeader:
        """Read a header.

        Raises:
            Corruption: the header is damaged. It cannot be torn: it was durable before the segment got its name.
        """
        data = data[: _SEGMENT.size].ljust(_SEGMENT.size, b"\0")
        magic, version, index, cell, replica, inc, nonce, r, i, size, before, digest, crc = _SEGMENT.unpack(data)
        if magic != _MAGIC or crc != crc32(data[:-4]):
            raise Corruption(
                f"{path}: the header of this log segment is corrupted. Replace the replica with `synod member replace`"
            )
        if version > FORMAT_VERSION:
            raise Corruption(f"{path} was written by a newer synod (log format {version}). Start the newer version")
        return cls(index, cell, replica, inc, nonce, Ballot(r, i), size, before, digest)


class Row:
    """Position and checksum of one entry's value."""

    __slots__ = ("ballot", "crc", "length", "offset", "slot")

    def __init__(self, slot: Slot, ballot: Ballot, offset: int, length: int, crc: int) -> None:
        self.slot = slot
        self.ballot = ballot
        self.offset = offset
        self.length = length
        self.crc = crc


@dataclass(frozen=True, slots=True)
class Group:
    """A decoded sync group.

    Args:
        rows: one row per entry.
        bad: the rows whose value is damaged.
        change_slots: the slots whose value changes the members.
        durable_before: the number of the last group that was durable when this one was written.
    """

    number: int
    durable_before: int
    promised: Ballot
    chosen_mark: Slot
    rows: tuple[Row, ...]
    bad: tuple[Row, ...]
    change_slots: tuple[Slot, ...]
    peers: bytes
    crc: int
    end: int


class TornGroup(Exception):
    """No group was ever completely written at this offset."""


class CorruptGroup(Exception):
    """A group was completely written at this offset, but its head is corrupted."""


def encode_group(
    header: SegmentHeader,
    offset: int,
    *,
    number: int,
    durable_before: int,
    previous_crc: int,
    promised: Ballot,
    chosen_mark: Slot,
    entries: Sequence[Entry],
    peers: bytes,
) -> tuple[bytearray, int, list[Row]]:
    """Encode a sync group. Returns its bytes, its checksum, and the positions of its values."""
    salt, tag = _salt(header, offset), header.tag
    inner_tag = header.inner_tag
    body_bytes = 0
    for entry in entries:
        body_bytes += len(entry.value)
    body_sectors = -(-body_bytes // SECTOR)
    head_bytes = HEAD_BYTES_MIN + ROW_BYTES * len(entries) + len(peers) + body_sectors * TAG
    head_sectors = -(-head_bytes // HEAD_ROOM)

    rows: list[Row] = []
    table: list[bytes] = []
    pieces = [_ZEROS[:SECTOR] * head_sectors]
    at = offset + head_sectors * SECTOR
    for slot, ballot, value in entries:
        key = _KEY.pack(slot, ballot[0], ballot[1])
        length, crc = len(value), crc32(value, crc32(key, salt))
        rows.append(Row(slot, ballot, at, length, crc))
        table.append(key)
        table.append(length.to_bytes(4, "big"))
        table.append(crc.to_bytes(4, "big"))
        pieces.append(value)
        at += length
    pieces.append(_ZEROS[: -at % BLOCK])
    # Join the pieces directly in the final buffer: another copy of a large group would take longer than all the rest.
    buffer = bytearray().join(pieces)

    table.append(peers)
    table.append(_tag_sectors(buffer, head_sectors * SECTOR, body_sectors, inner_tag))
    rest = b"".join(table)
    fixed = _FIXED.pack(
        number,
        durable_before,
        previous_crc,
        promised[0],
        promised[1],
        chosen_mark,
        head_bytes,
        body_bytes,
        len(entries),
        len(peers),
        crc32(rest, salt),
    )
    fixed_crc = crc32(fixed, salt)
    head = b"%b%b%b" % (fixed, fixed_crc.to_bytes(4, "big"), rest)
    for sector in range(head_sectors):
        start = sector * SECTOR
        piece = tag + head[sector * HEAD_ROOM : (sector + 1) * HEAD_ROOM]
        buffer[start : start + len(piece)] = piece
        tag = inner_tag
    return buffer, fixed_crc, rows


def _tag_sectors(buffer: bytearray, start: int, sectors: int, tag: bytes) -> bytes:
    """Write the tag into every sector. Returns the displaced bytes."""
    end = start + sectors * SECTOR
    if sectors <= FEW_SECTORS:
        few = b""
        for at in range(start, end, SECTOR):
            few += buffer[at : at + TAG]
            buffer[at : at + TAG] = tag
        return few
    # One byte of the tag at a time, in all sectors together.
    many = bytearray(sectors * TAG)
    for k in range(TAG):
        many[k::TAG] = buffer[start + k : end : SECTOR]
        buffer[start + k : end : SECTOR] = tag[k : k + 1] * sectors
    return bytes(many)


def _salt(header: SegmentHeader, offset: int) -> int:
    """Compute the start value of a group's checksums, from the nonce and the offset."""
    return crc32(header.nonce + offset.to_bytes(8, "big"))


def decode_group(header: SegmentHeader, data: bytes, offset: int) -> Group:
    """Read the group at an offset of a segment's bytes.

    Raises:
        Torn: no group was ever completely written here.
        Rotten: the head of the group is damaged. Damaged *values* do not raise: they are in `bad`.
    """
    if offset + SECTOR > len(data) or not any(data[offset : offset + SECTOR]):
        raise TornGroup
    salt = _salt(header, offset)
    at = offset + TAG
    fixed = data[at : at + _FIXED.size]
    (fixed_crc,) = _FIXED_CRC.unpack_from(data, at + _FIXED.size)
    if crc32(fixed, salt) != fixed_crc:
        raise CorruptGroup
    number, durable, _previous, r, i, mark, head_bytes, body_bytes, count, peers_bytes, rest_crc = _FIXED.unpack(fixed)
    head_sectors = -(-head_bytes // HEAD_ROOM)
    body_sectors = -(-body_bytes // SECTOR)
    body_at = offset + head_sectors * SECTOR
    total = body_at + body_sectors * SECTOR
    if total > len(data):
        raise CorruptGroup  # no group extends past the end of the segment
    for s in range(offset, total, SECTOR):
        # A sector with neither a tag nor zeros was written and is damaged: the checksums below find what is lost.
        if not any(data[s : s + TAG]) and not any(data[s : s + SECTOR]):
            raise TornGroup
    head = b"".join(data[s + TAG : s + SECTOR] for s in range(offset, body_at, SECTOR))[:head_bytes]
    rest = head[HEAD_BYTES_MIN:]
    if crc32(rest, salt) != rest_crc:
        raise CorruptGroup
    displaced = rest[ROW_BYTES * count + peers_bytes :]
    body = restore_body(data[body_at:total], displaced)
    rows, bad, change_slots = [], [], []
    at = 0
    for k in range(count):
        slot, round_, replica, length, crc = _ROW.unpack_from(rest, k * ROW_BYTES)
        row = Row(slot, Ballot(round_, replica), body_at + at, length, crc)
        rows.append(row)
        value = body[at : at + length]
        if value_crc(header, offset, row, value) != crc:
            bad.append(row)
        elif is_change(value):
            change_slots.append(slot)
        at += length
    peers = rest[ROW_BYTES * count : ROW_BYTES * count + peers_bytes]
    end = offset + -(-(total - offset) // BLOCK) * BLOCK
    return Group(
        number, durable, Ballot(r, i), mark, tuple(rows), tuple(bad), tuple(change_slots), peers, fixed_crc, end
    )


def durable_before(header: SegmentHeader, data: bytes, offset: int) -> int:
    """Read the number of the last group that was durable when the group at an offset was written; 0 if none is there.

    The first sector has it, with a checksum of its own. So it counts also if the rest of the group is torn or damaged.
    """
    at = offset + TAG
    fixed = data[at : at + _FIXED.size]
    if data[at + _FIXED.size : at + HEAD_BYTES_MIN] != _FIXED_CRC.pack(crc32(fixed, _salt(header, offset))):
        return 0
    durable: int = _FIXED.unpack(fixed)[1]
    return durable


def restore_body(body: bytes, displaced: bytes) -> bytes:
    """Replace the tags by the displaced bytes."""
    restored = bytearray(body)
    for k in range(TAG if body else 0):
        restored[k::SECTOR] = displaced[k::TAG]
    return bytes(restored)


def value_crc(header: SegmentHeader, group_offset: int, row: Row, value: bytes) -> int:
    """Compute the checksum that a value must have at its position."""
    key = _KEY.pack(row.slot, row.ballot.round, row.ballot.replica)
    return crc32(value, crc32(key, _salt(header, group_offset)))


class GroupValues:
    """Extracts the values of one group from its bytes.

    Args:
        header: the header of the segment.
        data: the bytes of the group, from its start to at least the end of the last value that is needed.
        offset: the offset of the group in the segment.
    """

    __slots__ = ("_body", "_body_at", "_header", "_offset")

    def __init__(self, header: SegmentHeader, data: bytes, offset: int) -> None:
        self._header = header
        self._offset = offset
        self._body_at = 0
        self._body = b""
        if len(data) < TAG + HEAD_BYTES_MIN:
            return
        (fixed_crc,) = _FIXED_CRC.unpack_from(data, TAG + _FIXED.size)
        if crc32(data[TAG : TAG + _FIXED.size], _salt(header, offset)) != fixed_crc:
            return  # the lengths in a damaged head may be wrong
        fixed = _FIXED.unpack_from(data, TAG)
        head_bytes, count, peers_bytes = fixed[6], fixed[8], fixed[9]
        head_sectors = -(-head_bytes // HEAD_ROOM)
        head = b"".join(data[s + TAG : s + SECTOR] for s in range(0, head_sectors * SECTOR, SECTOR))[:head_bytes]
        displaced = head[HEAD_BYTES_MIN + ROW_BYTES * count + peers_bytes :]
        self._body_at = head_sectors * SECTOR
        sectors = min((len(data) - self._body_at) // SECTOR, len(displaced) // TAG)
        if sectors > 0:
            end = self._body_at + sectors * SECTOR
            self._body = restore_body(data[self._body_at : end], displaced[: sectors * TAG])

    def value(self, row: Row) -> bytes | None:
        """Return the value of a row; None when it is damaged."""
        if not self._body_at:
            return None
        if not row.length:
            return b""
        start = row.offset - self._offset - self._body_at
        value = self._body[start : start + row.length]
        return value if value_crc(self._header, self._offset, row, value) == row.crc else None
