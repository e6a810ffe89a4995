"""Snapshot files: the state at one slot, in checksummed chunks. A file gets its final name only when it is complete.

file  := header | chunk* | trailer
chunk := length u32, CRC u32, bytes          trailer := length 0, 0, blake2b-128 of all earlier bytes
"""

import contextlib
import hashlib
import re
import struct
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import chain, islice
from typing import Final

from synod.base import Corruption, NoSpace, Slot, invariant

from ._files import File, FileSystem, join

_MAGIC: Final = b"SYNODSNP"
FORMAT_VERSION: Final = 1
_HEADER: Final = struct.Struct(">8sH16sQI")
_CHUNK: Final = struct.Struct(">II")
_DIGEST_BYTES: Final = 16
NAME: Final = "snapshot-{:016x}.snap"
_NAME: Final = re.compile(r"snapshot-[0-9a-f]{16}\.snap")
TEMPORARY: Final = "snapshot-writing.tmp"
PARTIAL: Final = "snapshot-transfer.tmp"
"""The received part of a peer's snapshot. The transfer survives lost connections, but not a restart."""
KEPT: Final = 2
"""Number of snapshots to keep: if the latest is damaged, a start uses the one before it and the log after that."""

SYNC_BYTES: Final = 1 << 20
"""Bytes of a snapshot that are written between two syncs. The log uses the same disk and thread: one sync of hundreds of
megabytes at the end would delay every write."""

CHUNK_BYTES_MAX: Final = 64 << 20
"""Maximum length of a chunk, far above any that is written: a larger length in the file is damage."""

SERVED_CHECKS_MAX: Final = 8
"""Maximum number of transfers to peers that are checked at a time. Each check keeps up to a chunk in memory."""


class ForeignSnapshot(Corruption):
    """An intact snapshot from another cell or a newer version. This needs an operator, not an automatic repair."""


def _encode_header(cell_id: bytes, slot: Slot) -> bytes:
    body = _HEADER.pack(_MAGIC, FORMAT_VERSION, cell_id, slot, 0)[:-4]
    return body + struct.pack(">I", zlib.crc32(body))


def encode_snapshot(cell_id: bytes, slot: Slot, chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the bytes of a snapshot file in pieces, for a file that is not in a data directory."""
    digest = hashlib.blake2b(digest_size=_DIGEST_BYTES)
    framed = chain.from_iterable((_CHUNK.pack(len(chunk), zlib.crc32(chunk)), chunk) for chunk in chunks if chunk)
    for piece in chain([_encode_header(cell_id, slot)], framed, [_CHUNK.pack(0, 0)]):
        digest.update(piece)
        yield piece
    yield digest.digest()


class SnapshotWriter:
    """Writes this replica's own snapshot to a temporary file."""

    __slots__ = ("_at", "_digest", "_directory", "_file", "_fs", "_synced", "slot")

    def __init__(self, fs: FileSystem, directory: str, cell_id: bytes, slot: Slot) -> None:
        self._fs = fs
        self._directory = directory
        self.slot = slot
        path = join(directory, TEMPORARY)
        if fs.exists(path):
            fs.unlink(path)
        self._file: File = fs.append_new(path)
        self._digest = hashlib.blake2b(digest_size=_DIGEST_BYTES)
        self._at = 0
        self._synced = 0
        try:
            self._put(_encode_header(cell_id, slot))
        except BaseException:
            self._file.close()
            raise

    def _put(self, data: bytes) -> None:
        self._file.pwrite(self._at, data)
        self._digest.update(data)
        self._at += len(data)

    def write(self, chunk: bytes) -> None:
        """Add a chunk; an empty one is ignored."""
        if chunk:
            self._put(_CHUNK.pack(len(chunk), zlib.crc32(chunk)) + chunk)
            if self._at - self._synced >= SYNC_BYTES:
                self._file.sync()
                self._file.uncache(self._synced, self._at - self._synced)
                self._synced = self._at

    def finish(self) -> None:
        """Complete the file and make it durable, still under its temporary name."""
        self._put(_CHUNK.pack(0, 0))
        self._file.pwrite(self._at, self._digest.digest())
        self._file.sync()
        self._file.close()

    def publish(self) -> None:
        """Rename the file to its final name, durably."""
        self._fs.rename(join(self._directory, TEMPORARY), join(self._directory, NAME.format(self.slot)))
        self._fs.sync_dir(self._directory)

    def abort(self, *, at_once: bool = False) -> None:
        """Delete the file. `at_once` frees its space before returning."""
        self._file.close()
        _discard(self._fs, join(self._directory, TEMPORARY), at_once=at_once)


class SnapshotCheck:
    """Checks a snapshot file piece by piece, without I/O.

    The caller passes exactly `needs` bytes to `take`, until `whole` is true. The chunks must not be used before that:
    the last piece is the digest of the whole file.

    Args:
        path: name of the file in error messages.
        at: offset of the snapshot in the file, for the offsets in error messages.
    """

    __slots__ = ("_crc", "_digest", "_number", "_path", "_stage", "at", "cell_id", "needs", "slot")

    def __init__(self, path: str, at: int = 0) -> None:
        self._path = path
        self._digest = hashlib.blake2b(digest_size=_DIGEST_BYTES)
        self._stage = "header"
        self._crc = 0
        self._number = 0
        self.at = at
        self.needs = _HEADER.size
        self.cell_id = b""
        self.slot: Slot = 0

    @property
    def whole(self) -> bool:
        """Whether the whole file was taken, and its digest fits."""
        return self._stage == "whole"

    def take(self, part: bytes) -> bytes:
        """Take the next `needs` bytes. Returns them if they are a chunk, else b"".

        Raises:
            Corruption: bytes are missing or damaged; the text has the offset.
            NotOurs: a newer version wrote the file.
        """
        stage, path = self._stage, self._path
        if stage == "chunk":
            if len(part) < self.needs or zlib.crc32(part) != self._crc:
                raise Corruption(f"{path}: chunk {self._number} of this snapshot, at offset {self.at}, is corrupted")
        elif stage == "end":
            if part != self._digest.digest():
                raise Corruption(f"{path}: the digest of this snapshot does not match")
        elif len(part) < self.needs:
            raise Corruption(f"{path}: this snapshot is truncated")
        self._digest.update(part)
        self.at += len(part)
        if stage == "header":
            magic, version, self.cell_id, self.slot, crc = _HEADER.unpack(part)
            if magic != _MAGIC or crc != zlib.crc32(part[:-4]):
                raise Corruption(f"{path}: the header of this snapshot is corrupted")
            if version > FORMAT_VERSION:
                raise ForeignSnapshot(f"{path} was written by a newer synod (snapshot format {version})")
            self._next("head", _CHUNK.size)
        elif stage == "head":
            length, self._crc = _CHUNK.unpack(part)
            if length > CHUNK_BYTES_MAX:
                raise Corruption(f"{path}: chunk {self._number} of this snapshot, at offset {self.at}, is corrupted")
            self._next("chunk" if length else "end", length or _DIGEST_BYTES)
        elif stage == "chunk":
            self._number += 1
            self._next("head", _CHUNK.size)
            return part
        else:
            self._next("whole", 0)
        return b""

    def _next(self, stage: str, needs: int) -> None:
        self._stage, self.needs = stage, needs


class StreamCheck:
    """Verifies a snapshot file that arrives in pieces of arbitrary size."""

    __slots__ = ("_rest", "check", "path")

    def __init__(self, path: str) -> None:
        self.path = path
        self.check = SnapshotCheck(path)
        self._rest = bytearray()

    def feed(self, data: bytes) -> None:
        """Take the next bytes of the file.

        Raises:
            Corruption: they are damaged, or lie past the end of the snapshot.
        """
        check, rest = self.check, self._rest
        rest += data
        at = 0
        while not check.whole and len(rest) - at >= check.needs:
            size = check.needs
            check.take(bytes(rest[at : at + size]))
            at += size
        del rest[:at]
        if check.whole and rest:
            raise Corruption(f"{self.path}: the digest of this snapshot does not match")

    def require_complete(self) -> None:
        """Check that the file is complete.

        Raises:
            Corruption: it is not.
        """
        if not self.check.whole:
            raise Corruption(f"{self.path}: this snapshot is truncated")


class SnapshotReader:
    """Reads a snapshot file chunk by chunk, so that a large one need not fit into memory.

    The chunks must not be used before `chunks` has reached its end: see `SnapshotCheck`.

    Args:
        read: reads `size` bytes at `offset`; returns fewer only at the end of the file.
        size: size of the file.
        path: name of the file in error messages.
        start: offset of the snapshot in the file.

    Raises:
        Corruption: the header is damaged or truncated.
        NotOurs: a newer version wrote the file.
    """

    __slots__ = ("_path", "_read", "_start", "cell_id", "slot")

    def __init__(self, read: Callable[[int, int], bytes], size: int, path: str, start: int = 0) -> None:
        self._read = read
        self._path = path
        self._start = start
        if size - start < _HEADER.size + _CHUNK.size + _DIGEST_BYTES:
            raise Corruption(f"{path}: this snapshot is truncated")
        header = self._check()
        self.cell_id, self.slot = header.cell_id, header.slot

    def _check(self) -> SnapshotCheck:
        check = SnapshotCheck(self._path, self._start)
        check.take(self._read(check.at, check.needs))
        return check

    def chunks(self) -> Iterator[bytes]:
        """Yield the chunks, in order.

        Raises:
            Corruption: a chunk is damaged or missing, or there are extra bytes; the text names the place.
        """
        check = self._check()
        while not check.whole:
            chunk = check.take(self._read(check.at, check.needs))
            if chunk:
                yield chunk
        if self._read(check.at, 1):
            raise Corruption(f"{self._path}: the digest of this snapshot does not match")


def parse_snapshot(data: bytes | bytearray, cell_id: bytes, path: str) -> tuple[Slot, list[bytes]]:
    """Decode a snapshot file: its slot and its chunks.

    Raises:
        Corruption: the file is damaged, truncated, of another cell, or of a newer version.
    """
    view = memoryview(data)
    reader = SnapshotReader(lambda at, size: bytes(view[at : at + size]), len(data), path)
    _require_ours(reader.cell_id, cell_id, path)
    return reader.slot, list(reader.chunks())


class SnapshotTransfer:
    """Receives a peer's snapshot file: checks each piece, and writes it to a temporary file.

    The pages stay in the kernel's cache, unlike those of `SnapshotWriter`: the file is read as soon as it is complete,
    and reading it from the disk would delay the log.

    Args:
        cell_id: the cell that the snapshot must belong to.
        slot: the slot that it must have.
    """

    __slots__ = ("_cell_id", "_directory", "_file", "_fs", "_stream", "_synced", "at", "slot")

    def __init__(self, fs: FileSystem, directory: str, cell_id: bytes, slot: Slot) -> None:
        self._fs = fs
        self._directory = directory
        self._cell_id = cell_id
        self._stream = StreamCheck(join(directory, NAME.format(slot)))
        self._file = fs.append_new(join(directory, PARTIAL))
        self._synced = 0
        self.at = 0
        self.slot = slot

    def write(self, data: bytes) -> None:
        """Write the next bytes of the file. After an error the caller must call `abort`.

        Raises:
            Corruption: the bytes are damaged, or belong to another snapshot.
            NoSpace: the disk is full.
        """
        self._stream.feed(data)
        check, path = self._stream.check, self._stream.path
        if check.cell_id:
            _require_ours(check.cell_id, self._cell_id, path)
            if check.slot != self.slot:
                raise Corruption(f"{path}: the peer's snapshot is of slot {check.slot} and not of slot {self.slot}")
        self._file.pwrite(self.at, data)
        self.at += len(data)
        if self.at - self._synced >= SYNC_BYTES:
            self._file.sync()
            self._synced = self.at

    def require_complete(self) -> None:
        """Check that the file is complete.

        Raises:
            Corruption: it is not.
        """
        self._stream.require_complete()

    def publish(self) -> None:
        """Rename the file to its final name; the caller syncs the directory. After an error, `abort` may be called."""
        self._file.sync()
        self._fs.rename(join(self._directory, PARTIAL), join(self._directory, NAME.format(self.slot)))
        self._file.close()

    def abort(self, *, at_once: bool = False) -> None:
        """Delete the file. `at_once` frees its space before returning."""
        self._file.close()
        _discard(self._fs, join(self._directory, PARTIAL), at_once=at_once)


def _discard(fs: FileSystem, path: str, *, at_once: bool) -> None:
    """Delete an unfinished file. If the disk is too full even for that, the next file of this name replaces it."""
    with contextlib.suppress(NoSpace):
        if fs.exists(path):
            fs.unlink(path, at_once=at_once)


def _require_ours(found: bytes, cell_id: bytes, path: str) -> None:
    if found != cell_id:
        raise ForeignSnapshot(f"{path} belongs to the cell {found.hex()}")


class Snapshots:
    """The snapshot files of one directory."""

    def __init__(self, fs: FileSystem, directory: str, cell_id: bytes) -> None:
        self._fs = fs
        self._directory = directory
        self._cell_id = cell_id
        self._writer: SnapshotWriter | None = None
        self._transfer: SnapshotTransfer | None = None
        self._open: tuple[Slot, File] | None = None
        self._served: dict[tuple[Slot, int], StreamCheck] = {}  # by slot and by the offset that each has reached
        self.damaged: set[Slot] = set()
        """Slots of damaged snapshots. Each file stays until a newer one is good: it shows how much state was lost."""
        for name in (TEMPORARY, PARTIAL):
            if fs.exists(join(directory, name)):
                fs.unlink(join(directory, name))

    def slots(self) -> list[Slot]:
        """List the slots of the stored snapshots, in ascending order."""
        return self.stored(self._fs, self._directory)

    @staticmethod
    def stored(fs: FileSystem, directory: str) -> list[Slot]:
        """List the slots of the snapshots in a directory, without changing it."""
        names = fs.list_dir(directory)
        return sorted(int(n[9:25], 16) for n in names if _NAME.fullmatch(n))

    def load(self, slot: Slot) -> Iterator[bytes]:
        """Yield the chunks of a stored snapshot, and drop the pages that were read from the kernel's cache.

        Raises:
            Corruption: the file is damaged.
        """
        return self._chunks(join(self._directory, NAME.format(slot)), slot)

    def load_transferred(self, slot: Slot) -> Iterator[bytes]:
        """Yield the chunks of a peer's snapshot that is not installed yet.

        The first chunk is read immediately. That opens the file, so the rest can be read even if the file is deleted.

        Raises:
            Corruption: immediately if the snapshot is missing or incomplete; possibly later if the file is corrupted.
        """
        self.transferred(slot)
        chunks = self._chunks(join(self._directory, PARTIAL), slot)
        return chain(list(islice(chunks, 1)), chunks)

    def _chunks(self, path: str, slot: Slot) -> Iterator[bytes]:
        file = self._fs.open(path)
        try:
            reader = SnapshotReader(file.pread, file.size(), path)
            _require_ours(reader.cell_id, self._cell_id, path)
            if reader.slot != slot:
                raise Corruption(f"{path} holds the snapshot of slot {reader.slot}")
            taken = uncached = 0
            for chunk in reader.chunks():
                yield chunk
                taken += len(chunk)
                if taken - uncached >= SYNC_BYTES:
                    file.uncache(uncached, taken - uncached)
                    uncached = taken
            file.uncache(uncached, file.size() - uncached)
        finally:
            file.close()

    def begin(self, slot: Slot) -> None:
        """Start writing a snapshot."""
        self.abort()
        self._writer = SnapshotWriter(self._fs, self._directory, self._cell_id, slot)

    def write(self, chunk: bytes) -> None:
        """Add a chunk to the snapshot."""
        invariant(self._writer is not None, "a snapshot is begun before it is written")
        if self._writer is not None:
            self._writer.write(chunk)

    def finish(self) -> None:
        """Complete the snapshot and make it durable; call `publish` next."""
        invariant(self._writer is not None, "a snapshot is begun before it is finished")
        assert self._writer is not None
        self._writer.finish()

    def publish(self) -> Slot:
        """Rename the finished snapshot to its final name. Returns its slot."""
        writer = self._writer
        assert writer is not None
        writer.publish()
        self._writer = None
        self._replaced(writer.slot)
        return writer.slot

    def _replaced(self, slot: Slot) -> None:
        """Forget what was known of the file that the snapshot of this slot has replaced."""
        self.damaged.discard(slot)
        self._served = {key: stream for key, stream in self._served.items() if key[0] != slot}
        if self._open is not None and self._open[0] == slot:
            self._open[1].close()
            self._open = None

    def abort(self, *, at_once: bool = False) -> None:
        """Delete the unfinished snapshot, if any. `at_once` frees its space before returning."""
        if self._writer is not None:
            self._writer.abort(at_once=at_once)
            self._writer = None

    def transfer(self, slot: Slot, offset: int, data: bytes) -> None:
        """Store the next bytes of a peer's snapshot file; offset 0 begins a new file.

        After an error the transfer must start again at offset 0.

        Raises:
            Corruption: the bytes are damaged, or do not continue the stored part.
            NoSpace: the disk is full.
        """
        if offset == 0:
            self.abort_transfer()
            self._transfer = SnapshotTransfer(self._fs, self._directory, self._cell_id, slot)
        transfer = self._transfer
        if transfer is None or (transfer.slot, transfer.at) != (slot, offset):
            raise Corruption(
                f"a piece of a peer's snapshot of slot {slot}, at offset {offset}, does not continue the part that is here"
            )
        try:
            transfer.write(data)
        except (Corruption, NoSpace) as failure:
            self.abort_transfer(at_once=isinstance(failure, NoSpace))
            raise

    def transferred(self, slot: Slot) -> SnapshotTransfer:
        """Return the complete transfer of a peer's snapshot.

        Raises:
            Corruption: the snapshot is missing or incomplete.
        """
        transfer = self._transfer
        if transfer is None or transfer.slot != slot:
            raise Corruption(f"no part of a peer's snapshot of slot {slot} is here")
        transfer.require_complete()
        return transfer

    def install(self, slot: Slot) -> None:
        """Add a peer's complete snapshot to those of this replica; the caller syncs the directory.

        Raises:
            NoSpace: there is no disk space for its name. Call `abort_transfer` next.
        """
        transfer = self.transferred(slot)
        self.abort()  # an unfinished snapshot of our own has the state that is replaced
        transfer.publish()
        self._transfer = None
        self._replaced(slot)

    def abort_transfer(self, *, at_once: bool = False) -> None:
        """Delete the received part of a peer's snapshot, if any. `at_once` frees its space before returning."""
        if self._transfer is not None:
            self._transfer.abort(at_once=at_once)
            self._transfer = None

    def read(self, slot: Slot, offset: int, bytes_max: int) -> tuple[bytes, int]:
        """Read bytes of a stored file, and its size; (b"", 0) when the file was deleted or is damaged."""
        if slot in self.damaged:
            return b"", 0
        if self._open is not None and self._open[0] != slot:
            self._open[1].close()
            self._open = None
        if self._open is None:
            path = join(self._directory, NAME.format(slot))
            if not self._fs.exists(path):
                return b"", 0
            self._open = (slot, self._fs.open(path))
        file = self._open[1]
        data, size = file.pread(offset, bytes_max), file.size()
        try:
            self._check_served(slot, offset, data, size)
        except Corruption:
            self.damaged.add(slot)
            return b"", 0
        return data, size

    def _check_served(self, slot: Slot, offset: int, data: bytes, size: int) -> None:
        """Continue the checks that have reached this part of a file; begin one with its first part.

        A peer that refuses a damaged file does not say so, and no other replica may have the state.

        Raises:
            Corruption: the file is damaged.
        """
        served, end = self._served, offset + len(data)
        if offset == 0:
            served[slot, 0] = StreamCheck(join(self._directory, NAME.format(slot)))
        for at in [at for of, at in served if of == slot and offset <= at <= end]:
            stream = served.pop((slot, at))
            stream.feed(data[at - offset :])
            if end < size:
                served[slot, end] = stream
            else:
                stream.require_complete()
        if len(served) > SERVED_CHECKS_MAX:
            del served[next(iter(served))]

    def own(self) -> list[Slot]:
        """List the slots of the snapshots that this replica itself needs, in ascending order: the newest `KEPT` good ones."""
        return [slot for slot in self.slots() if slot not in self.damaged][-KEPT:]

    def size(self, slot: Slot) -> int:
        """Size of a stored snapshot."""
        file = self._fs.open(join(self._directory, NAME.format(slot)))
        try:
            return file.size()
        finally:
            file.close()

    def prune(self, keep: Collection[Slot] = (), *, at_once: bool = False) -> Slot:
        """Delete old snapshots: all but the newest `KEPT` good ones and those to `keep`.

        Returns the slot up to which the log may be trimmed: the oldest one left, or to `keep`. 0 means that all of it is
        needed. `at_once` frees the space of the files before returning.
        """
        stored = self.slots()
        slots = [slot for slot in stored if slot not in self.damaged]
        outdated = [slot for slot in self.damaged.intersection(stored) if slots and slot < slots[-1]]
        gone = sorted([*(slot for slot in slots[:-KEPT] if slot not in keep), *outdated])
        for slot in gone:
            if self._open is not None and self._open[0] == slot:
                self._open[1].close()
                self._open = None
            self._fs.unlink(join(self._directory, NAME.format(slot)), at_once=at_once)
            self.damaged.discard(slot)
        if gone:
            self._fs.sync_dir(self._directory)
        return min((*(slot for slot in slots if slot not in gone), *keep)) if len(slots) >= KEPT else 0
