"""Turns what one replica holds into a backup, without a quorum, and ranks it among the other survivors of its cell.

The state is a snapshot, plus every log entry after it up to the first gap. That includes the entries that the replica had
accepted, but did not know to be chosen. A follower learns that a slot is chosen only from a later message, so the last
acknowledged write is usually one of them. The others are writes whose clients got no response, and must expect either outcome.

A leader's log has every write that was acknowledged before the leader took over. So survivors are ranked by their
*position*: the ballot of the last leader that took over, and then the slot. The slot alone is not enough, because a
deposed leader may have the longest log. That order is right only for a log that is a prefix of that leader's log. Past
the chosen mark, a log may mix the entries of several leaders:

    the ballot of an entry is        which means                                            the entries from there on
    -------------------------------  -----------------------------------------------------  -------------------------
    below that of the last takeover  a deposed leader left it, so the slot is really a gap  are left out
    above that of the entry before   the entry before may have lost to another value        apply, but do not rank

The highest position has every acknowledged write if all disks are read, and if the last leader's disk had kept up with
its followers.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final, cast

from synod.base import Ballot, Entry, Slot, is_change
from synod.core.storage import BackupHeader, encode_snapshot
from synod.core.tree import Sink, Tree, parse_batch, summarize

CHUNK_BYTES: Final = 1 << 20


@dataclass(frozen=True, slots=True)
class Survivor:
    """The state that one replica holds.

    Args:
        position: the round and the replica of a ballot, and a slot. The highest position has the newest data.
        written_ms: the leader's wall clock at the last write; 0 if unknown.
        unconfirmed: number of applied entries with writes that the replica did not know to be chosen.
        after_gap: number of entries that were left out.
    """

    tree: Tree
    position: tuple[int, int, int]
    written_ms: int
    unconfirmed: int = 0
    after_gap: int = 0

    def backup(self, cell_id: str, now_ms: int) -> tuple[BackupHeader, list[bytes]]:
        """Make a backup that is dated at the last write; return its header, and the parts of its file."""
        taken_ms = min(self.written_ms or now_ms, now_ms)  # a time in the future would prevent every restore
        return encode_backup(self.tree, cell_id=bytes.fromhex(cell_id), taken_ms=taken_ms)


class _NoClients:
    """The `Sink` of a log that is applied outside a replica: no request is local, and every callback returns None."""

    origin = boot = 0

    def __getattr__(self, _name: str) -> Callable[..., None]:
        return lambda *_: None


def replay(tree: Tree, entries: Iterable[Entry], chosen_mark: Slot) -> Survivor:
    """Apply a replica's log entries to its tree, which may be in the middle of a slot.

    Raises:
        UnknownCommand: a newer version wrote an entry.
    """
    log = {entry.slot: entry for entry in entries}
    written_ms = max(node.mtime for node in tree.nodes.values())
    unconfirmed, sink = 0, cast("Sink", _NoClients())
    position, is_prefix = (*tree.opening_ballot, tree.slot), True
    previous: Ballot | None = None
    while (entry := log.get(tree.slot + 1)) is not None:
        if entry.slot > chosen_mark:
            if entry.ballot < tree.opening_ballot:
                break
            is_prefix = is_prefix and (previous is None or entry.ballot <= previous)
            previous = entry.ballot
        zxid = tree.zxid
        tree.apply(entry.slot, entry.value, sink)
        if is_prefix:
            position = (*tree.opening_ballot, tree.slot)
        if tree.zxid != zxid and not is_change(entry.value):
            written_ms = parse_batch(entry.value).wall_ms
            unconfirmed += entry.slot > chosen_mark
    return Survivor(tree, position, written_ms, unconfirmed, after_gap=sum(slot > tree.slot for slot in log))


def encode_backup(tree: Tree, *, cell_id: bytes, taken_ms: int) -> tuple[BackupHeader, list[bytes]]:
    """Make a backup of a state that no running cell has; return its header, and the parts of its file."""
    tree.begin_snapshot()
    chunks = list(iter(lambda: tree.snapshot_step(CHUNK_BYTES), None))
    snapshot = list(encode_snapshot(cell_id, tree.slot, chunks))
    header = BackupHeader(
        level=tree.feature_level,
        cell_id=cell_id,
        slot=tree.slot,
        zxid=tree.zxid,
        znodes=tree.znodes,
        sessions=len(tree.sessions),
        taken_ms=taken_ms,
        digest=summarize(chunks).digest.to_bytes(16, "big"),
        snapshot_bytes=sum(map(len, snapshot)),
    )
    return header, [header.encode(), *snapshot]
