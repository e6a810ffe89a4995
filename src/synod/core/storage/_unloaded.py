"""The chosen entries that a start leaves on disk, and that the replica reads in pieces as it applies them.

The log since the latest snapshot can be larger than the state. If a start loaded all of it, a replica that ran within its
memory limit could be killed at every start.
"""

from typing import Final

from synod.base import Ballot, Entry, Slot

from ._files import FileSystem
from ._locations import Location
from ._segment import SECTOR, GroupValues

PIECE_BYTES: Final = 256 << 10
"""Size of the part of a segment after which a piece ends. It takes about a millisecond to read."""


class UnloadedEntries:
    """Consecutive chosen entries of the log. This implements the protocol of the same name in `core.replica`.

    The replica's thread reads them while the disk's thread writes the log. So this class has its own copy of their part of
    the index, and opens the files itself.
    """

    def __init__(self, fs: FileSystem, locations: list[Location], changes: tuple[Entry, ...]) -> None:
        self._fs = fs
        self._locations = locations
        self.first: Slot = locations[0].row.slot
        self.last: Slot = locations[-1].row.slot
        self.changes = changes
        self.ballots: frozenset[Ballot] = frozenset(location.row.ballot for location in locations)
        self.value_bytes = sum(location.row.length for location in locations)

    def read(self, from_slot: Slot) -> list[Entry]:
        """Read the piece that begins with a slot. It has at least that slot.

        Raises:
            StorageError: a value was damaged after the start, or the disk failed.
            DataDirError: the segment cannot be opened.
        """
        piece = self._piece(from_slot)
        segment = piece[0][0].segment
        entries: list[Entry] = []
        file = self._fs.open(segment.path)
        try:
            for group in piece:
                offset = group[0].group_offset
                end = max(location.row.offset + location.row.length for location in group)
                data = file.pread(offset, end - offset + SECTOR)  # the last sector is wanted as a whole
                values = GroupValues(segment.header, data, offset)
                entries.extend([location.entry(values) for location in group])
        finally:
            file.close()
        return entries

    def _piece(self, from_slot: Slot) -> list[list[Location]]:
        """Return the locations of a piece, by sync group. A piece ends between groups, since each is read from its start."""
        start = self._locations[from_slot - self.first]
        piece = [[start]]
        for position in range(from_slot - self.first + 1, len(self._locations)):
            location = self._locations[position]
            if location.segment is not start.segment or abs(location.group_offset - start.group_offset) >= PIECE_BYTES:
                break
            if location.group_offset == piece[-1][0].group_offset:
                piece[-1].append(location)
            else:
                piece.append([location])
        return piece
