"""The write-ahead log: append-only segment files that consist of sync groups.

A *sync group* is one write: a set of entries together with the promised ballot and the chosen mark.

The log holds *votes*: for each slot, the value that this replica accepted with the highest ballot. A different value
may have been chosen. So only the acceptor may use `votes`. All other readers use `chosen`, which returns only values
that are known to be chosen.

Each segment header repeats the promise, so that older segments can be deleted. It also records the number of the last
valid group before it, so that a torn tail stays discarded once a recovery has discarded it.

Every restart begins a new segment. No group is ever written over bytes that an earlier process may have written. So that
restarts do not fill the disk, a start also drops the unused space of the earlier segments: see `shrink`.

A stray file whose name resembles a segment's, such as `log-old.seg`, prevents the start, and the error names it. A file
such as `snapshot-old.snap` is ignored.

Read `append` for the hot path, and `_recover_segment` for how a torn write is distinguished from a corrupted record.
"""

import bisect
import contextlib
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import dropwhile, takewhile
from typing import Final

from synod.base import BALLOT_ZERO, Ballot, Corruption, Entry, NoSpace, Slot, StorageError, is_change
from synod.base._internal import mark_acyclic

from ._files import ZEROS, File, FileSystem, join
from ._locations import Location, SegmentFile
from ._segment import (
    BLOCK,
    SECTOR,
    TAG,
    CorruptGroup,
    Group,
    GroupValues,
    SegmentHeader,
    TornGroup,
    decode_group,
    durable_before,
    encode_group,
)
from ._unloaded import UnloadedEntries

SEGMENT_NAME: Final = "log-{:016x}.seg"
_SEGMENT_NAME: Final = re.compile(r"log-[0-9a-f]{16}\.seg")
PREPARED_NAME: Final = "log-prepared.tmp"

PREPARE_STEP_BYTES: Final = len(ZEROS)
"""Bytes of the next segment that are zeroed and synced per step: 1 to 2 ms, where a whole segment takes 50 ms."""

CACHED_BYTES: Final = 8 << 20
"""Bytes at the end of the active segment that stay in the kernel's cache, for peers that fetch missed slots.

Older pages are freed step by step, and take the next zeros. Writing to pages that were just freed takes 0.2 to 0.5 ms a
MiB; to pages that a virtual machine has never touched, or has returned to its host, 3 ms (measured)."""


READ_AHEAD_BYTES: Final = 64 << 10
"""Minimum number of bytes that are read beyond the second value of a group; each further read doubles them."""

LOADED_ENTRY_BYTES: Final = 256
"""Memory of a loaded entry besides its value, so that many small ones count too."""

OPEN_SEGMENTS_MAX: Final = 16
"""Maximum number of segments whose files stay open, with up to two descriptors each; older ones are opened for each read.
A log can have thousands of segments, and five nodes inside a program must fit into the 256 descriptors that macOS allows."""


class Composed:
    """An encoded sync group that the caller writes and syncs itself, with the file and offset to write it to."""

    __slots__ = ("data", "fd", "offset", "path")

    def __init__(self, fd: int, offset: int, data: bytearray, path: str) -> None:
        self.fd = fd
        self.offset = offset
        self.data = data
        self.path = path


class Log:
    """The write-ahead log of one replica, with an in-memory index from slots to file locations.

    Args:
        draw_nonce: returns eight bytes that differ on each call, so that sectors of older segments have different tags.
        segment_bytes: the size of a segment. A larger group gets a dedicated segment.
        damage: if given, the log is only verified, and nothing on disk is changed. The list collects an error message
            for each corrupted file or record that would make startup fail.
    """

    def __init__(
        self,
        fs: FileSystem,
        directory: str,
        *,
        cell_id: bytes,
        replica: int,
        incarnation: int,
        configuration: bytes,
        segment_bytes: int,
        draw_nonce: Callable[[], bytes],
        damage: list[str] | None = None,
    ) -> None:
        self._fs = fs
        self._damage = damage
        self._directory = directory
        self._cell_id = cell_id
        self._replica = replica
        self._incarnation = incarnation
        self._configuration = configuration
        self._segment_bytes = segment_bytes
        self._draw_nonce = draw_nonce
        self._segments: list[SegmentFile] = []
        self._active: SegmentFile | None = None
        self._prepared: File | None = None
        self._prepared_bytes = 0
        self._out_of_space = False
        self._locations: dict[Slot, Location] = {}
        self._contiguous: tuple[Slot, Slot] = (1, 0)  # the slots that `first_slot` has looked at, all of them there
        self._number = 0
        self._durable = 0
        self._crc = 0
        self._next_index = 1
        self.promised = BALLOT_ZERO
        self.chosen_mark: Slot = 0
        self.floor: Slot = 0
        """Values at or below this slot must not be taken for chosen ones: see `raise_floor`."""
        self.peers = b""
        self.unknown: dict[Slot, str] = {}
        self._change_slots: set[Slot] = set()  # where the start has found a vote for a change of the members
        self._recover()

    # -- recovery ------------------------------------------------------------------------------------------

    def _recover(self) -> None:
        names = [n for n in self._fs.list_dir(self._directory) if n.startswith("log-") and n.endswith(".seg")]
        found: list[SegmentFile] = []
        for name in names:
            path = join(self._directory, name)
            if not _SEGMENT_NAME.fullmatch(name):
                self._report_damage(
                    Corruption(
                        f"{path} is not a valid name for a log segment. If the file is a copy, move it elsewhere. "
                        "Otherwise restore its name"
                    )
                )
                continue
            file = self._fs.open(path)
            self._next_index = max(self._next_index, int(name[4:20], 16) + 1)
            try:
                header = SegmentHeader.decode(file.pread(0, SECTOR), path)
                self._require_ours(header, file.size(), path)
            except Corruption as damage:
                file.close()
                self._report_damage(damage)
                continue
            _add_segment(found, SegmentFile(header, file, path))
        unproven = BLOCK, b""
        for k, segment in enumerate(found):
            until = found[k + 1].header.groups_before if k + 1 < len(found) else None
            try:
                unproven = self._recover_segment(segment, until)
            except Corruption as damage:
                self._report_damage(damage)
                self._number = self._number if until is None else until
        if self._damage is not None:
            self._segments = found
            return
        if found:
            # The last groups may exist only in the page cache, and a power loss would undo them after this replica has
            # acted on them. A sync is not enough, because the kernel marks pages as clean after a failed sync. So
            # rewrite the bytes that were just verified. Earlier segments were synced before this one was started.
            found[-1].file.pwrite(*unproven)
            found[-1].file.sync()
        self._segments = found
        self._durable = self._number
        if self._fs.exists(join(self._directory, PREPARED_NAME)):
            self._fs.unlink(join(self._directory, PREPARED_NAME))

    def _report_damage(self, damage: Corruption) -> None:
        if self._damage is None:
            raise damage
        self._damage.append(str(damage))

    def _require_ours(self, header: SegmentHeader, size: int, path: str) -> None:
        if size != header.size:
            raise Corruption(
                f"{path} has {size} bytes instead of {header.size}. Replace the replica with `synod member replace`"
            )
        if header.cell_id != self._cell_id or header.replica != self._replica:
            raise Corruption(
                f"{path} belongs to replica {header.replica} of the cell {header.cell_id.hex()}, so data directories "
                "were mixed up. Move the files back to where they came from"
            )

    def _recover_segment(self, segment: SegmentFile, until: int | None) -> tuple[int, bytes]:
        """Read the groups of a segment. Returns the offset and the bytes of the groups that may not be durable.

        A group is proven durable by a later group, which records the last one that was synced before it was written.

        Args:
            segment: the segment; its header is good.
            until: the number of the last group before the next segment, or None for the last segment. Groups up to this
                number were durable; an earlier recovery has cut everything after them.
        """
        header = segment.header
        self.promised = max(self.promised, header.promised)
        if header.groups_before != self._number and self._segments_began():
            self._report_damage(
                Corruption(f"{segment.path}: the log segment before this one is missing or ends too early")
            )
        self._number = header.groups_before
        data = segment.read(self._fs, 0, segment.size)
        offset = BLOCK
        proven = header.groups_before
        offsets: list[int] = []
        while until is None or self._number < until:
            try:
                group = decode_group(header, data, offset)
                if group.number != self._number + 1:
                    raise TornGroup  # a later group reached the disk, and the one that belongs here did not
            except TornGroup:
                self._require_torn_tail(segment, data, offset, until)
                break
            except CorruptGroup:
                # The unreadable head may have held a promise, and this replica must keep every promise.
                raise Corruption(
                    f"{segment.path}: the record at offset {offset} is corrupted and cannot be read. Replace the "
                    "replica with `synod member replace`"
                ) from None
            self._index_group(segment, offset, group)
            proven = max(proven, group.durable_before)
            offsets.append(offset)
            offset = group.end
        segment.at = offset
        start = min([*offsets[proven - header.groups_before :], offset])
        return start, data[start:offset]

    def _segments_began(self) -> bool:
        return self._number > 0

    def _require_torn_tail(self, segment: SegmentFile, data: bytes, offset: int, until: int | None) -> None:
        """Check that an incomplete group is the end of the log, and so was never reported as durable.

        Raises:
            Corruption: a later group proves that the missing one had been synced.
        """
        missing = self._number + 1
        proof = until is not None and until >= missing
        for later in range(offset + BLOCK, segment.size, BLOCK):
            if proof:
                break
            if data[later : later + TAG] == segment.header.inner_tag:
                continue  # the inside of a group: whatever looks like a group there is a client's value
            proof = durable_before(segment.header, data, later) >= missing
        if proof:
            raise Corruption(
                f"{segment.path}: record {missing} at offset {offset} was durable and is gone. Replace the replica "
                "with `synod member replace`"
            )

    def _index_group(self, segment: SegmentFile, offset: int, group: Group) -> None:
        self._number = group.number
        self._crc = group.crc
        self.promised = max(self.promised, group.promised)
        self.chosen_mark = max(self.chosen_mark, group.chosen_mark)
        self.peers = group.peers or self.peers
        self._change_slots.update(group.change_slots)
        for row in group.rows:
            held = self._locations.get(row.slot)
            if held is not None and held.row.ballot > row.ballot:
                continue
            segment.slot_max = max(segment.slot_max, row.slot)
            if row in group.bad:
                self._locations.pop(row.slot, None)
                self.unknown[row.slot] = (
                    f"{segment.path}: the value of slot {row.slot} at offset {row.offset} is corrupted; it will be "
                    "fetched from a peer"
                )
            else:
                self.unknown.pop(row.slot, None)
                self._locations[row.slot] = Location(segment, offset, row)
                segment.slots.append(row.slot)

    # -- writing -------------------------------------------------------------------------------------------

    def append(self, *, promised: Ballot, chosen_mark: Slot, entries: Sequence[Entry], peers: bytes) -> None:
        """Write one sync group. It is durable after `sync`.

        Raises:
            NoSpace: a new segment is needed, and the disk is full. Nothing was written.
            StorageError: writing to the active segment failed. Do not write to this log again.
        """
        size = group_bytes_max(entries, peers)
        segment = self._active
        if segment is None or segment.at + size > segment.size:
            segment = self._begin_segment(max(self._segment_bytes, BLOCK + size), promised)
        at = segment.at
        data = self._next_group(segment, promised, chosen_mark, entries, peers)
        try:
            segment.file.pwrite(at, data)
        except NoSpace as full:
            # Part of the group may be on disk. Retrying with other bytes could leave a mix that looks corrupted.
            raise StorageError(f"{full}. The failed write was to a preallocated log segment") from full

    def compose(
        self, *, promised: Ballot, chosen_mark: Slot, entries: Sequence[Entry], peers: bytes, bytes_max: int
    ) -> Composed | None:
        """Encode the next sync group as `append` does, for a caller that writes and syncs it and then calls `composed`.

        Returns None, and changes nothing, when the group must go through `append`: it is larger than `bytes_max`, needs
        a new segment, or the file has no direct I/O.
        """
        size = group_bytes_max(entries, peers)
        segment = self._active
        if segment is None or segment.at + size > segment.size or size > bytes_max or segment.file.direct() < 0:
            return None
        at = segment.at
        return Composed(
            segment.file.direct(), at, self._next_group(segment, promised, chosen_mark, entries, peers), segment.path
        )

    def composed(self) -> None:
        """Note that the caller has made every composed group durable."""
        self._durable = self._number

    def _next_group(
        self, segment: SegmentFile, promised: Ballot, chosen_mark: Slot, entries: Sequence[Entry], peers: bytes
    ) -> bytearray:
        """Encode the next group, and add it to the index as if it were written."""
        data, crc, rows = encode_group(
            segment.header,
            segment.at,
            number=self._number + 1,
            durable_before=self._durable,
            previous_crc=self._crc,
            promised=promised,
            chosen_mark=chosen_mark,
            entries=entries,
            peers=peers,
        )
        for row in rows:
            held = self._locations.get(row.slot)
            if held is None or held.row.ballot <= row.ballot:
                self._locations[row.slot] = Location(segment, segment.at, row)
                segment.slots.append(row.slot)
                if self.unknown:
                    self.unknown.pop(row.slot, None)
            segment.slot_max = max(segment.slot_max, row.slot)
        mark_acyclic(self._locations)
        segment.at += len(data)
        self._number += 1
        self._crc = crc
        self.promised = max(self.promised, promised)
        self.chosen_mark = max(self.chosen_mark, chosen_mark)
        self.peers = peers or self.peers
        return data

    def sync(self) -> None:
        """Make every appended group durable."""
        if self._active is not None and self._durable < self._number:
            _sync(self._active.file)
            self._durable = self._number

    def end_segment_steps(self) -> Iterator[None]:
        """Continue in a new segment before the active one is full. Between two steps the log may be read and written.

        Raises:
            NoSpace: the disk is full. The log continues in the active segment.
            StorageError: a write failed. Do not write to this log again.
        """
        ending = self._active
        if ending is None:
            return  # the next group begins a segment in any case
        while self._active is ending and self._prepared_bytes < self._segment_bytes:
            self._prepare_step(self._prepared_bytes)
            yield
        if self._active is ending:
            self._begin_segment(self._segment_bytes, self.promised)
            # `trim` relies on a group in the active segment, for the chosen mark and the peers' record.
            self.append(promised=self.promised, chosen_mark=self.chosen_mark, entries=(), peers=self.peers)
            self.sync()

    def _begin_segment(self, size: int, promised: Ballot) -> SegmentFile:
        """Start a new segment, in the prepared file if there is one. It gets its name after its header is durable."""
        # The new header declares the old segment complete, so the old segment must be durable first.
        self.sync()
        if self._active is not None:
            self._active.file.uncache(self._active.uncached, self._active.size)
        while size <= self._segment_bytes and 0 < self._prepared_bytes < self._segment_bytes:
            self._prepare_step(self._prepared_bytes)
        if self._prepared is None or self._prepared.size() < size:
            self._drop_prepared()
            self._prepared = self._fs.create(join(self._directory, PREPARED_NAME), size)
            self._prepared_bytes = size
        file = self._prepared
        path = join(self._directory, SEGMENT_NAME.format(self._next_index))
        header = SegmentHeader(
            index=self._next_index,
            cell_id=self._cell_id,
            replica=self._replica,
            incarnation=self._incarnation,
            nonce=self._draw_nonce(),
            promised=max(self.promised, promised),
            size=file.size(),
            groups_before=self._number,
            configuration=self._configuration,
        )
        # This extra sync ensures that a named segment with a zeroed header is corrupted, never merely unused.
        file.pwrite(0, header.encode())
        _sync(file)
        self._fs.rename(join(self._directory, PREPARED_NAME), path)
        self._prepared = None
        self._prepared_bytes = 0
        try:
            self._fs.sync_dir(self._directory)
        except NoSpace as full:
            # After NoSpace, callers would continue in the old segment, which the new header declares complete.
            file.close()
            raise StorageError(f"{full}. The log cannot continue in {path}") from full
        self._next_index += 1
        segment = SegmentFile(header, file, path)
        _add_segment(self._segments, segment)
        self._active = segment
        return segment

    @property
    def wants_preparing(self) -> bool:
        """Whether `prepare` would do something."""
        active = self._active
        if active is None or self._out_of_space:
            return self._prepared_bytes < self._segment_bytes
        return self._prepared_bytes < min(self._segment_bytes, 2 * active.at)

    def prepare(self) -> None:
        """Prepare the next segment by one step. It is complete once half of the active segment is used.

        The steps are small, so that no write waits while an entire segment is zeroed and synced. After a NoSpace, the
        entire segment is created in one call, because a first step alone would fit into the space that the failed
        attempt freed.

        Raises:
            NoSpace: the disk is full. Acknowledged writes are safe.
        """
        active, ready = self._active, self._prepared_bytes
        if active is None or self._out_of_space:
            if ready < self._segment_bytes:
                self._drop_prepared()
                self._out_of_space = True
                self._prepared = self._fs.create(join(self._directory, PREPARED_NAME), self._segment_bytes)
                self._prepared_bytes = self._segment_bytes
                self._out_of_space = False
        elif ready < min(self._segment_bytes, 2 * active.at):
            self._prepare_step(ready)

    def _prepare_step(self, ready: int) -> None:
        """Add zeros to the next segment, durably."""
        step = min(PREPARE_STEP_BYTES, self._segment_bytes - ready)
        try:
            if self._prepared is None:
                self._drop_prepared()
                self._prepared = self._fs.append_new(join(self._directory, PREPARED_NAME))
            self._prepared.pwrite(ready, ZEROS if step == PREPARE_STEP_BYTES else bytes(step))
            self._prepared.sync()
            self._prepared_bytes = ready + step
        except NoSpace:
            self._out_of_space = True
            self._drop_prepared()
            raise

    def _drop_prepared(self) -> None:
        if self._prepared is not None:
            self._prepared.close()
            self._prepared = None
            self._prepared_bytes = 0
        if self._fs.exists(join(self._directory, PREPARED_NAME)):
            self._fs.unlink(join(self._directory, PREPARED_NAME))

    def uncache(self) -> None:
        """Drop the next step of old, durable pages from the kernel's cache. Call it between writes, like `prepare`."""
        active = self._active
        if active is not None and active.at - active.uncached >= CACHED_BYTES + PREPARE_STEP_BYTES:
            active.file.uncache(active.uncached, PREPARE_STEP_BYTES)
            active.uncached += PREPARE_STEP_BYTES

    # -- reading -------------------------------------------------------------------------------------------

    def votes(self, after: Slot) -> tuple[Entry, ...]:
        """Read the accepted values past a slot, in slot order, without the damaged ones. They need not be chosen."""
        slots = sorted(self._locations)
        return tuple(self._read(slots[bisect.bisect_right(slots, after) :]))

    def leave_unloaded(self, after: Slot, loaded_bytes: int) -> UnloadedEntries | None:
        """Pick the chosen entries past a slot that a start leaves on disk: all but the last `loaded_bytes` of them.

        They end before a missing or damaged slot, because nothing past that slot can be applied yet.
        """
        chosen: list[Location] = []
        for slot in range(after + 1, self.chosen_mark + 1):
            if slot not in self._locations:
                break
            chosen.append(self._locations[slot])
        size = 0
        while chosen and size < loaded_bytes:
            size += chosen.pop().row.length + LOADED_ENTRY_BYTES
        if not chosen:
            return None
        voted = self._read(sorted(slot for slot in self._change_slots if after < slot <= after + len(chosen)))
        changes = tuple(entry for entry in voted if is_change(entry.value))  # a later vote may have replaced a change
        return UnloadedEntries(self._fs, chosen, changes)

    def chosen(self, from_slot: Slot, bytes_max: int, upto: Slot | None) -> list[Entry]:
        """Read chosen entries from a slot on; see `Store.read`.

        Raises:
            Corruption: a record was damaged after the start; the text names it.
        """
        if upto is None:
            upto = self.chosen_mark if from_slot > self.floor else 0
        found: list[Entry] = []
        size = 0
        for entry in self._read(takewhile(self._locations.__contains__, range(from_slot, upto + 1))):
            found.append(entry)
            size += len(entry.value)
            if size >= bytes_max:
                break
        return found

    def _read(self, slots: Iterable[Slot]) -> Iterator[Entry]:
        """Read the values of some slots, in order.

        Slots that were learned from a peer share a group by thousands. It is read once, and not again for each of them.
        """
        segment: SegmentFile | None = None
        offset = upto = 0
        values: GroupValues | None = None
        for slot in slots:
            location = self._locations[slot]
            row = location.row
            end = min(location.segment.size, row.offset + row.length + SECTOR)  # the last sector is wanted as a whole
            if values is None or location.segment is not segment or location.group_offset != offset or end > upto:
                is_next = location.segment is segment and location.group_offset == offset
                segment, offset = location.segment, location.group_offset
                # Read from the start of the group: its head has the bytes that the sector tags displaced.
                upto = min(segment.size, end + max(end - offset, READ_AHEAD_BYTES)) if is_next else end
                values = GroupValues(segment.header, segment.read(self._fs, offset, upto - offset), offset)
            yield location.entry(values)

    def first_slot(self, upto: Slot) -> Slot:
        """Find the lowest slot from which the log has every value up to the chosen slot `upto`; else `upto` + 1.

        A log that is kept for a peer has millions of slots: each call looks only at those that are new.
        """
        whole_from, whole_upto = self._contiguous
        slot = upto
        while slot > self.floor and slot in self._locations:
            slot = whole_from - 1 if whole_from <= slot <= whole_upto else slot - 1
        self._contiguous = (slot + 1, upto)
        return slot + 1

    def missing_upto(self, slot: Slot) -> Slot:
        """Find the last chosen slot after `slot` whose value the log lacks; 0 when there is none."""
        mark = max(self.chosen_mark, self.floor)
        while mark > max(slot, self.floor) and (mark in self._locations or mark in self.unknown):
            mark -= 1
        return mark if mark > slot else 0

    def raise_floor(self, slot: Slot) -> None:
        """Forget every accepted value up to a slot: a peer's snapshot replaces them, and other values may be chosen.

        The records stay on the disk until their segment is trimmed. So the caller must store the floor durably, and set
        it again at each start.
        """
        self.floor = max(self.floor, slot)
        self._contiguous = (1, 0)
        for held in [held for held in self._locations if held <= slot]:
            del self._locations[held]
        self.unknown = {unknown: what for unknown, what in self.unknown.items() if unknown > slot}

    @property
    def empty(self) -> bool:
        """Whether there is no segment: this is so before the first group, and never again."""
        return not self._segments

    # -- trimming ------------------------------------------------------------------------------------------

    def shrink(self) -> None:
        """Drop the unused end of each segment that is at most half full. Call it before the first write.

        Trimming needs snapshots, and therefore a majority and time. A replica in a restart loop may have neither.
        The smallest copies come first, because on a nearly full disk they free the space for the larger ones. Segments whose
        copy does not fit keep their size until the next start.
        """
        assert self._active is None
        assert self._prepared is None
        try:
            for segment in sorted(self._segments, key=lambda segment: segment.at):
                if 2 * segment.at <= segment.size:  # so that the copy is never larger than the space that it frees
                    self._replace_by_used_part(segment)
        except NoSpace:
            with contextlib.suppress(NoSpace):
                self._drop_prepared()

    def _replace_by_used_part(self, segment: SegmentFile) -> None:
        """Rename a shorter copy over a segment. Both files have the same groups, so a crash may leave either.

        Truncating the file would not be atomic, because its header states its size.
        """
        header = segment.header.with_size(segment.at)
        temporary = join(self._directory, PREPARED_NAME)  # every version deletes this file at its start
        copy = self._fs.append_new(temporary)
        try:
            copy.pwrite(0, header.encode() + segment.read(self._fs, SECTOR, segment.at - SECTOR))
            copy.sync()
        finally:
            copy.close()
        was_open = segment.is_open
        segment.close()  # Windows does not replace an open file
        self._fs.rename(temporary, segment.path)
        segment.header, segment.size = header, header.size
        if was_open:
            segment.file, segment.is_open = self._fs.open(segment.path), True
        self._fs.sync_dir(self._directory)

    def trim(self, slot: Slot, *, at_once: bool = False) -> None:
        """Delete the segments that have no entry past a slot. The active one stays, and its header has the promise.

        `at_once` frees their space before returning.
        """
        for _ in self.trim_steps(slot, at_once=at_once):
            pass

    def trim_steps(self, slot: Slot, *, at_once: bool = False) -> Iterator[None]:
        """Do what `trim` does, one segment per step. Between two steps the log may be read and written.

        A segment has thousands of slots. Removing those of several segments at once would delay every request.
        """
        old = {s for s in self._segments if s is not self._active and s.slot_max <= slot}
        # Delete only from the front: the headers prove that the segments follow each other without a gap.
        keep = next((k for k, s in enumerate(self._segments) if s not in old), len(self._segments))
        if keep and self._active is None:
            # The last header has the promise, and the last group has the chosen mark and the peers' record. After a power
            # cut the last segment may have no group.
            keep = min(
                keep, max((k for k, s in enumerate(self._segments) if s.at > BLOCK), default=len(self._segments) - 1)
            )
        for segment in self._segments[:keep]:
            segment.close()
            self._fs.unlink(segment.path, at_once=at_once)  # after a NoSpace it stays, and peers may read it
            del self._segments[0]
            locations = self._locations
            self._contiguous = (1, 0)
            for held in segment.slots:
                if held in locations and locations[held].segment is segment:
                    del locations[held]
            yield
        if keep:
            self._fs.sync_dir(self._directory)
        self.unknown = {unknown: what for unknown, what in self.unknown.items() if unknown > slot}

    @property
    def segments(self) -> int:
        """Number of segments."""
        return len(self._segments)

    @property
    def groups(self) -> int:
        """Number of sync groups in the segments."""
        return self._number - self._segments[0].header.groups_before if self._segments else 0

    @property
    def slots(self) -> tuple[Slot, Slot] | None:
        """The lowest and the highest readable slot; None when there is none."""
        return (min(self._locations), max(self._locations)) if self._locations else None

    @property
    def trimmed(self) -> bool:
        """Whether segments before the first one were deleted."""
        return bool(self._segments) and self._segments[0].header.groups_before > 0

    @property
    def size_bytes(self) -> int:
        """Size of the segments on the disk."""
        return sum(segment.size for segment in self._segments)

    def bytes_past(self, slot: Slot) -> int:
        """Size of the segments that `trim` would leave: all from the first one that is active or has an entry past a slot."""
        left = dropwhile(lambda segment: segment is not self._active and segment.slot_max <= slot, self._segments)
        return sum(segment.size for segment in left)

    def close(self) -> None:
        """Close the files."""
        for segment in self._segments:
            segment.file.close()
        if self._prepared is not None:
            self._prepared.close()


def _add_segment(segments: list[SegmentFile], segment: SegmentFile) -> None:
    """Append a segment, and close the oldest open one if there are too many."""
    segments.append(segment)
    if len(segments) > OPEN_SEGMENTS_MAX:
        segments[-OPEN_SEGMENTS_MAX - 1].close()


def _sync(file: File) -> None:
    """Sync a file. A NoSpace becomes a plain StorageError, since callers retry after NoSpace and must not do so here."""
    try:
        file.sync()
    except NoSpace as full:
        raise StorageError(f"{full}. Unacknowledged writes since the last sync may be lost") from full


def group_bytes_max(entries: Sequence[Entry], peers: bytes) -> int:
    """Compute an upper bound for the size of a group in a segment."""
    body = sum(len(entry.value) for entry in entries)
    head = 128 + 32 * len(entries) + len(peers) + 4 * (body // SECTOR + 1)
    return -(-(body + head + head // 64 + 4 * SECTOR) // BLOCK) * BLOCK
