"""The backup file format: a single file with the state of an entire cell at one slot.

    file := header | a snapshot file, exactly as it is stored in a data directory

The header holds what a reader needs before it has read the snapshot: its length, and the digest that a quorum of the
replicas computed for that slot. The checksums of the header and the snapshot together cover every byte.
"""

import struct
import zlib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from synod.base import Corruption, Slot, UserError

from ._files import File, FileSystem, join
from ._identity import Identity, require_empty, write_identity
from ._snapshots import NAME, SnapshotReader, SnapshotWriter

_MAGIC: Final = b"SYNODBAK"
FORMAT_VERSION: Final = 1
_HEADER: Final = struct.Struct(">8sHH16sQQQQQ16sQI")
"""magic, version, feature level, cell, slot, zxid, znodes, sessions, taken at (ms since 1970), digest of the state,
bytes of the snapshot, CRC"""

HEADER_BYTES: Final = _HEADER.size


@dataclass(frozen=True, slots=True)
class BackupHeader:
    """The header of a backup file.

    Args:
        level: the feature level of the cell.
        cell_id: 16 bytes.
        slot: the last slot that the state includes.
        zxid: the last zxid of the state.
        znodes: number of znodes that clients see.
        sessions: number of open sessions.
        taken_ms: time of the backup, in milliseconds since 1970.
        digest: digest of the state, as a quorum of the replicas computed it.
        snapshot_bytes: length of the snapshot that follows the header.
    """

    level: int
    cell_id: bytes
    slot: Slot
    zxid: int
    znodes: int
    sessions: int
    taken_ms: int
    digest: bytes
    snapshot_bytes: int

    def encode(self) -> bytes:
        """Encode the header."""
        body = _HEADER.pack(
            _MAGIC,
            FORMAT_VERSION,
            self.level,
            self.cell_id,
            self.slot,
            self.zxid,
            self.znodes,
            self.sessions,
            self.taken_ms,
            self.digest,
            self.snapshot_bytes,
            0,
        )[:-4]
        return body + struct.pack(">I", zlib.crc32(body))

    @staticmethod
    def read(read: Callable[[int], bytes], path: str) -> BackupHeader:
        """Decode the header of a file or stream. `read` returns its first bytes, and `path` is its name in messages.

        Raises:
            UserError: the file is not a backup, or a newer version wrote it.
            Corruption: the header is damaged or truncated.
        """
        data = read(HEADER_BYTES)
        if data[:8] != _MAGIC[: len(data)] or not data:
            why = "has another file format. If it is archived, encrypted or compressed, unpack it first"
            raise UserError(f"{path} is not a backup of a cell: it {why if data else 'is empty'}")
        if len(data) < HEADER_BYTES:
            raise Corruption(
                f"{path} is truncated: it has {len(data)} bytes, but the header alone takes {HEADER_BYTES}"
            )
        _, version, level, cell_id, slot, zxid, znodes, sessions, taken_ms, digest, length, crc = _HEADER.unpack(data)
        if crc != zlib.crc32(data[:-4]):
            raise Corruption(f"{path}: the header of this backup is corrupted")
        if version > FORMAT_VERSION:
            raise UserError(
                f"{path} was written by a newer synod (backup format {version}; this version supports "
                f"{FORMAT_VERSION}). Use the newer version"
            )
        return BackupHeader(level, cell_id, slot, zxid, znodes, sessions, taken_ms, digest, length)


class BackupReader:
    """Reads a backup file.

    Args:
        read: reads `size` bytes at `offset`; returns fewer only at the end of the file.
        size: size of the file.
        path: name of the file in error messages.

    Raises:
        UserError: the file is not a backup, or a newer version wrote it.
        Corruption: it is damaged or truncated.
    """

    def __init__(self, read: Callable[[int, int], bytes], size: int, path: str) -> None:
        self.header = BackupHeader.read(lambda size: read(0, size), path)
        written = HEADER_BYTES + self.header.snapshot_bytes
        if size != written:
            fault = "truncated" if size < written else "too long"
            raise Corruption(f"{path} is {fault}: it has {size:,} bytes, and {written:,} were written")
        self._snapshot = SnapshotReader(read, size, path, HEADER_BYTES)
        if (self._snapshot.cell_id, self._snapshot.slot) != (self.header.cell_id, self.header.slot):
            raise Corruption(f"{path}: its header and its snapshot disagree about the cell or the slot")

    def chunks(self) -> Iterator[bytes]:
        """Yield the chunks of the state, in order. Do not use them before the last one: it ends with a checksum of all.

        Raises:
            Corruption: a chunk is damaged; the text names it.
        """
        return self._snapshot.chunks()


def begin_directory(fs: FileSystem, directory: str, identity: Identity, slot: Slot, chunks: Iterable[bytes]) -> None:
    """Format a directory for a replica that starts from the state of a backup.

    The identity is written last: no replica starts from a directory without one, and so none starts from half a state.

    Raises:
        DataDirError: the directory has an identity already, or other files; nothing was changed.
    """
    require_empty(
        fs, directory, leftover=NAME.format(slot)
    )  # the power may have failed before the identity was written
    writer = SnapshotWriter(fs, directory, bytes.fromhex(identity.cell_id), slot)
    try:
        for chunk in chunks:
            writer.write(chunk)
        writer.finish()
        writer.publish()
    except BaseException:
        writer.abort()
        raise
    try:
        write_identity(fs, directory, identity)
    except BaseException:
        fs.unlink(join(directory, NAME.format(slot)))
        raise


def open_snapshot(fs: FileSystem, directory: str, slot: Slot) -> File:
    """Open a stored snapshot. It stays readable after the store has deleted its name.

    Raises:
        DataDirError: there is no snapshot of this slot.
    """
    return fs.open(join(directory, NAME.format(slot)))
