"""The parts of the log's index: the segment files, and where each value is stored in them."""

from synod.base import Corruption, Entry, Slot
from synod.base._internal import mark_acyclic

from ._files import File, FileSystem
from ._segment import BLOCK, GroupValues, Row, SegmentHeader


class SegmentFile:
    """An open or closed segment file, and the slots that it holds."""

    __slots__ = ("at", "file", "header", "is_open", "path", "size", "slot_max", "slots", "uncached")

    def __init__(self, header: SegmentHeader, file: File, path: str) -> None:
        self.header = header
        self.file = file
        self.is_open = True
        self.path = path
        self.at = BLOCK
        self.size = file.size()
        self.slot_max: Slot = 0
        self.slots: list[Slot] = []  # every slot with a value in this segment, even one that a later value replaced
        self.uncached = 0  # bytes at the start that were dropped from the kernel's cache
        mark_acyclic(self.slots)

    def read(self, fs: FileSystem, offset: int, size: int) -> bytes:
        """Read bytes of the file, also after `close`."""
        if self.is_open:
            return self.file.pread(offset, size)
        file = fs.open(self.path)
        try:
            return file.pread(offset, size)
        finally:
            file.close()

    def close(self) -> None:
        """Close the file: the segment is not written any more."""
        self.is_open = False
        self.file.close()


class Location:
    """Where the value of a slot is stored: the segment, the group and its row."""

    __slots__ = ("group_offset", "row", "segment")

    def __init__(self, segment: SegmentFile, group_offset: int, row: Row) -> None:
        self.segment = segment
        self.group_offset = group_offset
        self.row = row
        mark_acyclic(self)
        mark_acyclic(row)

    def entry(self, values: GroupValues) -> Entry:
        """Take the entry from the values of its group.

        Raises:
            Corruption: the value is damaged; the text names it.
        """
        row = self.row
        value = values.value(row)
        if value is None:
            raise Corruption(f"{self.segment.path}: the value of slot {row.slot} at offset {row.offset} is corrupted")
        return Entry(row.slot, row.ballot, value)
