"""Shared by the storage tests: a small store, a model of its content, and functions that damage its files."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

from synod.base import BALLOT_ZERO, Ballot, Configuration, Entry, Member, Slot
from synod.core.storage import FileSystem, Identity, MemoryFileSystem, Recovered, Store, StoreOptions, format_directory

BLOCK = 4096
SECTOR = 512
CELL = "0123456789abcdef" * 2
DIRECTORY = "/data"
SEGMENT_BYTES = 4 * BLOCK
"""A header block and three groups of one block."""
ALL: Slot = 1 << 32
"""Pass this to `Store.read` to treat everything in the log as chosen."""

CONFIGURATION = Configuration(CELL, tuple(Member(k, f"127.0.0.{k}:7100") for k in (1, 2, 3)))
IDENTITY = Identity(2, 1, CONFIGURATION)


def formatted(fs: FileSystem | None = None, directory: str = DIRECTORY) -> FileSystem:
    """Make a file system with a formatted directory."""
    fs = MemoryFileSystem() if fs is None else fs
    format_directory(fs, directory, IDENTITY)
    return fs


def memory() -> MemoryFileSystem:
    """Make a formatted directory in memory."""
    fs = MemoryFileSystem()
    formatted(fs)
    return fs


def open_store(fs: FileSystem, directory: str = DIRECTORY, *, segment_bytes: int = SEGMENT_BYTES) -> Store:
    """Open the store of the replica that all tests use."""
    return Store.open(
        fs,
        directory,
        cell_id=CELL,
        replica_id=IDENTITY.replica_id,
        options=StoreOptions(segment_bytes=segment_bytes),
    )


def reopen(store: Store, fs: FileSystem, directory: str = DIRECTORY) -> Store:
    """Close the store and open it again."""
    store.close()
    return open_store(fs, directory)


def value(text: str, size: int) -> bytes:
    """Make `size` bytes that start with `text`, have no zeros, and differ in every sector."""
    return "".join(f"{text}{k}" for k in range(size // len(text) + 1)).encode()[:size]


def entry(slot: Slot, round_: int = 1, size: int = 64, replica: int = 1) -> Entry:
    """Make an entry whose value names its slot and ballot, so that a mixture of two entries is noticed."""
    return Entry(slot, Ballot(round_, replica), value(f"<{slot}@{round_}.{replica}>", size))


@dataclass(frozen=True)
class Group:
    """The arguments of one `Store.append`."""

    promised: Ballot
    chosen_mark: Slot
    entries: tuple[Entry, ...] = ()
    peers: bytes = b""

    def append_to(self, store: Store) -> None:
        """Append the group to a store."""
        store.append(promised=self.promised, chosen_mark=self.chosen_mark, entries=list(self.entries), peers=self.peers)


@dataclass
class State:
    """A simple model of `Log`: its content after some groups."""

    promised: Ballot = BALLOT_ZERO
    chosen_mark: Slot = 0
    entries: dict[Slot, Entry] = field(default_factory=dict)
    peers: bytes = b""

    def take(self, group: Group) -> None:
        """Apply a group."""
        self.promised = max(self.promised, group.promised)
        self.chosen_mark = max(self.chosen_mark, group.chosen_mark)
        self.peers = group.peers or self.peers
        for one in group.entries:
            held = self.entries.get(one.slot)
            if held is None or held.ballot <= one.ballot:
                self.entries[one.slot] = one

    def after(self, slot: Slot) -> tuple[Entry, ...]:
        """The entries past a slot, in ascending order."""
        return tuple(self.entries[s] for s in sorted(self.entries) if s > slot)


def fold(groups: Iterable[Group]) -> State:
    """Compute the state after some groups."""
    state = State()
    for group in groups:
        state.take(group)
    return state


def snapshot_of(slot: Slot) -> list[bytes]:
    """The chunks of the snapshot of a slot: one fits into a sector, the other does not."""
    return [value(f"state {slot},", 100), value(f"more {slot},", 600)]


def take_over(store: Store, slot: Slot, file: bytes, promised: Ballot, *, piece: int = 100) -> None:
    """Install a peer's snapshot file that arrives in pieces."""
    for offset in range(0, len(file), piece):
        store.transfer_write(slot, offset, file[offset : offset + piece])
    store.transfer_install(slot, promised=promised)


def write_snapshot(store: Store, slot: Slot) -> None:
    """Write a complete snapshot."""
    store.snapshot_begin(slot)
    for chunk in snapshot_of(slot):
        store.snapshot_write(chunk)
    store.snapshot_commit()


def shown(recovered: Recovered) -> tuple[object, ...]:
    """Everything that a replica restores from the disk."""
    return (
        recovered.promised,
        recovered.entries,
        recovered.chosen_mark,
        recovered.unknown,
        recovered.snapshot_slot,
        recovered.peers,
    )


# -- damage --------------------------------------------------------------------------------------------------------


def path_of(fs: MemoryFileSystem, start: str, which: int = -1) -> str:
    """The path of the file whose name starts with `start`: the last one unless `which` says otherwise."""
    return f"{DIRECTORY}/{[name for name in fs.list_dir(DIRECTORY) if name.startswith(start)][which]}"


def content(fs: MemoryFileSystem, path: str) -> bytes:
    """Content of a file."""
    file = fs.open(path)
    return file.pread(0, file.size())


def damage(fs: MemoryFileSystem, path: str, offset: int, wanted: bytes) -> None:
    """Overwrite bytes on the disk without an error."""
    present = content(fs, path)[offset : offset + len(wanted)]
    for k, (old, new) in enumerate(zip(present, wanted, strict=True)):
        if old != new:
            fs.rot(path, offset + k, old ^ new)


def zero(fs: MemoryFileSystem, path: str, offset: int, size: int = SECTOR) -> None:
    """Overwrite a part of a file with zeros."""
    damage(fs, path, offset, bytes(size))


def swap(fs: MemoryFileSystem, path: str, first: int, second: int, size: int = BLOCK) -> None:
    """Exchange two blocks of a file."""
    whole = content(fs, path)
    damage(fs, path, first, whole[second : second + size])
    damage(fs, path, second, whole[first : first + size])


def cut_power(fs: MemoryFileSystem, kept: Sequence[bool] = (), names: int = 0) -> None:
    """Simulate a power loss that keeps the unsynced sectors marked in `kept`, and the first `names` changed names."""
    bits = iter(kept)
    keep: Callable[[], bool] = lambda: next(bits, False)  # noqa: E731 -- takes one decision after the other
    fs.crash(keep, lambda _: names)
