"""Sends snapshots to peers that are catching up, and keeps the data that they need from being deleted.

A replica that is far behind downloads a snapshot, loads it, and then reads the log that has grown in the meantime.
Under write load, this replica would delete both before the peer had read them, and the peer would start over forever. A
*retention pin* prevents that: a new snapshot does not delete pinned data.

`Store` limits the disk space for pins. Pinned data stays only while the free space is at least what this replica itself
uses, and is deleted immediately when the disk is full. Without that space, a transfer that takes longer than two snapshots
starts over until the writes slow down, or an operator frees space. The peer logs that.

A snapshot is transferred in chunks of up to 128 KiB, one per round trip. With a round-trip time of 80 ms, that is at
most 1.6 MB/s.
"""

from typing import Final

from synod.base import SECOND, Micros, ReplicaId, Slot

from ._messages import SnapshotAsk, SnapshotChunk
from ._ready import Ready, SnapshotRead
from ._site_reads import SiteReads
from ._transfer import ASK_AGAIN_AFTER, DOWNLOAD_TIMEOUT

PIN_MAX: Final = 3_600 * SECOND
"""Maximum time for which a peer may fetch one snapshot, and then read the log: 8 GB take 11 minutes at 100 Mbit/s."""

PINNED_SLOTS_MAX: Final = 1_000_000
"""Maximum number of slots in the log that is kept for a peer, since its index in memory takes 350 bytes for each."""

LOADING_MAX: Final = 300 * SECOND
"""Maximum time that a peer is given to write a chunk, or to load the whole snapshot before it reads the log."""

CHUNK_BYTES_MIN: Final = 4096
"""Size of the first chunk of a snapshot, and of the smallest: at 16 kbit/s it takes `ASK_AGAIN_AFTER`."""

PROBE_EVERY: Final = 16
"""Number of slow chunks of one size after which a larger one is tried: a disk may be slow, and not the link."""


class ChunkPace:
    """Adapts the chunk size to a peer's link, so that a chunk arrives before the peer requests it again.

    The time from a chunk to the next request consists of the round trip, the peer's disk write, and the transmission
    time. Only the transmission time calls for smaller chunks, and it shows when the size doubles:

    | the last chunk | the next chunk |
    |---|---|
    | was fast | doubles |
    | was slow, but hardly slower than the smaller chunk before it | doubles |
    | was too slow, unlike the smaller chunk before it, or was requested again | halves |
    | was slow otherwise | keeps its size, and occasionally doubles |
    """

    __slots__ = ("_has_grown", "_is_late", "_offset", "_sent_at", "_size", "_slow", "_took")

    def __init__(self) -> None:
        self._size = CHUNK_BYTES_MIN
        self._offset = -1  # of the last chunk that was sent
        self._sent_at: Micros = 0  # the first time
        self._took: Micros = 0  # for the chunk before it
        self._has_grown = False
        self._is_late = False  # it was asked for again
        self._slow = PROBE_EVERY

    def sent(self, offset: int, now: Micros) -> None:
        """Note that a chunk leaves. The time that it has waited for this replica's own disk says nothing of the link."""
        if offset != self._offset:
            self._offset, self._sent_at = offset, now

    def asked(self, offset: int, now: Micros, size_max: int) -> int:
        """Return the size of the chunk that answers a request."""
        took, before = now - self._sent_at, self._size
        if offset == self._offset:
            self._is_late = True
            return min(
                CHUNK_BYTES_MIN, size_max
            )  # the first answer may be on its way: a large copy would delay the rest
        if 0 <= self._offset < offset:
            size_adds_little = self._has_grown and took - self._took < ASK_AGAIN_AFTER // 4
            if took < ASK_AGAIN_AFTER // 2 or size_adds_little or self._slow >= PROBE_EVERY:
                self._size *= 2
            elif self._is_late or (self._has_grown and took > ASK_AGAIN_AFTER):
                self._size //= 2
            self._slow = self._slow + 1 if self._size == before else 0
            self._took = took
        self._size = min(max(self._size, CHUNK_BYTES_MIN), size_max)
        self._has_grown, self._is_late = self._size > before, False
        return self._size


class RetentionPin:
    """The data that one peer is downloading: the snapshot of `slot` and the log after it, or only the log."""

    __slots__ = ("asked_at", "begun_at", "loads", "pace", "slot")

    def __init__(self, slot: Slot, now: Micros) -> None:
        self.slot = slot
        self.begun_at = now
        self.asked_at = now
        self.loads = False  # the snapshot was asked for, and the log is not read yet
        self.pace = ChunkPace()

    def is_live(self, now: Micros) -> bool:
        """Whether this must be kept for the peer. It asks for more of the log after `DOWNLOAD_TIMEOUT` at the latest."""
        idle_max = LOADING_MAX if self.loads else DOWNLOAD_TIMEOUT
        return now - self.asked_at <= idle_max and now - self.begun_at <= PIN_MAX


class SnapshotSender:
    """Serves snapshot chunks to peers, and holds a retention pin for each peer."""

    __slots__ = ("_asks", "_by_peer", "_chunk_bytes", "_last_id", "site_reads")

    def __init__(self, chunk_bytes: int) -> None:
        self._chunk_bytes = chunk_bytes
        self._by_peer: dict[ReplicaId, RetentionPin] = {}
        self._last_id = 0
        self._asks: dict[int, tuple[ReplicaId, SnapshotAsk]] = {}  # by the id of the read that answers them
        self.site_reads = SiteReads()

    def serve(
        self, peer: ReplicaId, ask: SnapshotAsk, latest: Slot, now: Micros, out: Ready, *, is_site: bool = False
    ) -> None:
        """Have the host read what a peer asks for; slot 0 asks for the latest snapshot."""
        slot = ask.slot or latest
        if slot == 0:
            out.send(peer, SnapshotChunk(0, 0, 0, b""), bulk=True)
            return
        pin = self._by_peer.get(peer)
        if pin is None or pin.slot != slot or not (ask.slot or pin.is_live(now)):
            pin = self._by_peer[peer] = RetentionPin(slot, now)
        pin.asked_at = now
        pin.loads = True
        wanted = (peer, SnapshotAsk(slot, ask.offset))
        if wanted in self._asks.values():
            return  # the answer waits for this replica's disk
        self._last_id += 1
        self._asks[self._last_id] = wanted
        size = pin.pace.asked(ask.offset, now, self._chunk_bytes)
        read = SnapshotRead(self._last_id, slot, ask.offset, size)
        if is_site:
            self.site_reads.add(read, out)
        else:
            out.snapshot_reads += (read,)

    def read(self, request_id: int, data: bytes, total: int, now: Micros, out: Ready) -> Slot:
        """The host has read it: send it. No data says that the snapshot is no longer there. Returns its slot."""
        peer, ask = self._asks.pop(request_id)
        self.site_reads.done(request_id, out, of_log=False)
        pin = self._by_peer.get(peer)
        if pin is not None and pin.slot == ask.slot:
            pin.pace.sent(ask.offset, now)
        out.send(peer, SnapshotChunk(ask.slot, ask.offset, total if data else 0, data), bulk=True)
        return ask.slot

    def reads_log(self, peer: ReplicaId, from_slot: Slot, now: Micros) -> None:
        """A peer reads the log from a slot on: it needs nothing before that."""
        pin = self._by_peer.get(peer)
        if pin is None or pin.loads or now - pin.asked_at > DOWNLOAD_TIMEOUT:
            pin = self._by_peer[peer] = RetentionPin(from_slot - 1, now)
        pin.slot = from_slot - 1
        pin.asked_at = now

    def slots(self, applied: Slot, now: Micros) -> tuple[Slot, ...]:
        """Return the pinned slots. Their snapshots, and the log after them, must be kept."""
        oldest = applied - PINNED_SLOTS_MAX
        self._by_peer = {peer: pin for peer, pin in self._by_peer.items() if pin.slot >= oldest and pin.is_live(now)}
        return tuple(sorted({pin.slot for pin in self._by_peer.values()}))
