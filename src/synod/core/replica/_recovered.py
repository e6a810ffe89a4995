"""What a replica finds in its log at startup. `core.storage` implements both protocols."""

from collections.abc import Iterator
from typing import Protocol

from synod.base import Ballot, Entry, Slot


class UnloadedEntries(Protocol):
    """The chosen entries from slot `first` to slot `last`, which stay on disk until they are applied."""

    @property
    def first(self) -> Slot: ...

    @property
    def last(self) -> Slot: ...

    @property
    def changes(self) -> tuple[Entry, ...]:
        """The entries that change the members, in order."""
        ...

    @property
    def ballots(self) -> frozenset[Ballot]: ...

    @property
    def value_bytes(self) -> int: ...

    def read(self, from_slot: Slot) -> list[Entry]:
        """Read a small piece that begins with this slot."""
        ...


class Recovered(Protocol):
    """The contents of the log at startup; see `storage.Recovered`."""

    @property
    def promised(self) -> Ballot: ...

    @property
    def entries(self) -> tuple[Entry, ...]: ...

    @property
    def chosen_mark(self) -> Slot: ...

    @property
    def log_start(self) -> Slot: ...

    @property
    def unknown(self) -> frozenset[Slot]: ...

    @property
    def snapshot_slot(self) -> Slot: ...

    @property
    def peers(self) -> bytes: ...

    @property
    def lost_upto(self) -> Slot: ...

    @property
    def unloaded(self) -> UnloadedEntries | None: ...


def all_entries(recovered: Recovered) -> Iterator[Entry]:
    """Yield every entry past the snapshot, in order. The unloaded ones are read only as far as the caller goes."""
    unloaded = recovered.unloaded
    if unloaded is not None:
        slot = unloaded.first
        while slot <= unloaded.last:
            piece = unloaded.read(slot)
            slot += len(piece)
            yield from piece
    yield from recovered.entries


def ballots_of(recovered: Recovered) -> set[Ballot]:
    """Return the promised ballot, and those of all entries past the snapshot."""
    ballots = {recovered.promised, *(entry.ballot for entry in recovered.entries)}
    if recovered.unloaded is not None:
        ballots.update(recovered.unloaded.ballots)
    return ballots


def log_bytes_of(recovered: Recovered, *, bytes_per_slot: int) -> int:
    """Return the size of the log past the snapshot, in which each slot takes `bytes_per_slot` besides its value."""
    size = sum(len(entry.value) + bytes_per_slot for entry in recovered.entries)
    unloaded = recovered.unloaded
    if unloaded is not None:
        size += unloaded.value_bytes + (unloaded.last - unloaded.first + 1) * bytes_per_slot
    return size
