"""`boot.json`: how often a replica was started, and the floor of its log.

The log holds the values that this replica accepted. For a slot, another value may have been chosen. The replica learns
the chosen values slot by slot, except where it installed a snapshot from a peer: the accepted values below that snapshot
were never compared with the chosen ones. The *floor* is the slot of the last installed snapshot. Values in the log at
or below the floor must not be taken for chosen ones.

The floor and the snapshot are two files, and power may fail between the two writes. So `installing` announces the new
floor first, beside the old one, and it takes effect when the snapshot file has its final name. A floor that takes
effect too early would drop accepted values that no snapshot replaces. One that takes effect too late would let values
that were not chosen pass for chosen ones.

Versions that do not know the floor store only the count. So if the floor is missing, such a version ran here last, and
may have installed a snapshot: see `Boot.floor_of`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from synod.base import Slot

from ._files import FileSystem, join, read_all, write_atomically
from ._identity import DamagedIdentity, decode_checksummed, encode_checksummed

BOOT: Final = "boot.json"


@dataclass(frozen=True, slots=True)
class Boot:
    """Content of `boot.json`.

    Args:
        starts: how often the replica was started.
        floor: slot of the last snapshot installed from a peer; None when the file has no floor.
        installing: the announced floor: slot of the snapshot that is being installed, else 0.
    """

    starts: int = 0
    floor: Slot | None = 0
    installing: Slot = 0

    def floor_of(self, snapshots: Sequence[Slot], *, alone: bool) -> Slot:
        """Find the floor that is in effect.

        Args:
            snapshots: the slots of the stored snapshot files, damaged ones included, in ascending order.
            alone: the cell never had a peer that could have sent a snapshot.
        """
        if self.floor is None:
            return snapshots[-1] if snapshots and not alone else 0
        named = any(slot >= self.installing for slot in snapshots)
        return max(self.floor, self.installing) if named else self.floor


def read_boot(fs: FileSystem, directory: str) -> Boot:
    """Read the file of a directory. Before the first start there is none, and the defaults apply.

    Raises:
        DamagedIdentity: the file is damaged, or is missing beside a log.
    """
    path = join(directory, BOOT)
    if not fs.exists(path):
        if any(name.endswith(".seg") for name in fs.list_dir(directory)):
            raise DamagedIdentity(f"{path} is missing, and the log needs it; replace the replica from its peers")
        return Boot()
    document = decode_checksummed(read_all(fs, path), path)
    floor = document.get("floor")
    return Boot(
        int(str(document.get("boot", 0))),
        None if floor is None else int(str(floor)),
        int(str(document.get("installing", 0))),
    )


def write_boot(fs: FileSystem, directory: str, boot: Boot) -> None:
    """Replace the file, durably."""
    document: dict[str, object] = {"boot": boot.starts}
    if boot.floor is not None:
        document["floor"] = boot.floor
    if boot.installing:
        document["installing"] = boot.installing
    write_atomically(fs, directory, BOOT, encode_checksummed(document))
