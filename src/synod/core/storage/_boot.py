"""`boot.json`: the number of times a replica has started, and the floor of its log.

The log holds the values that this replica accepted, but a different value may have been chosen for a slot. The replica
normally learns the chosen values slot by slot and overwrites those that lost. Installing a peer's snapshot skips this:
the accepted values below that snapshot were never compared with the chosen ones. The *floor* is the slot of the last
installed snapshot. Log values at or below the floor must not be treated as chosen.

The floor and the snapshot are in separate files, and power may fail between the two writes. So `installing` first
announces the new floor next to the old one, and the new floor takes effect when the snapshot file gets its final name.
If it took effect too early, accepted values would be dropped with no snapshot to replace them. If it took effect too
late, values that were not chosen could be mistaken for chosen ones.

Versions that predate the floor store only the start count. So a missing floor means that such a version ran last, and
it may have installed a snapshot; see `Boot.floor_of`.
"""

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
            raise DamagedIdentity(
                f"{path} is missing, and the log cannot be used without it. Replace the replica with `synod member "
                "replace`"
            )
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
