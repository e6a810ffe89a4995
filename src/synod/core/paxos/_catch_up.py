"""Catch-up: a replica that is missing chosen slots fetches them from a peer.

The replica sends a Fetch to one peer at a time. The peer responds with Slots from memory, or from its log, which its
host reads. Slots that have been trimmed from the log are in the peer's snapshot, which the host transfers.

On a low-bandwidth link, a large response delays the heartbeats and new slots behind it. So the sender adapts the
response size to the link (`_ResponseSizer`), and a replica that receives a late response extends its timeout. Otherwise
it would request the same slots again while they are still in transit, and never catch up.
"""

from collections.abc import Iterable, Sequence
from typing import Final

from synod.base import Entry, Micros, ReplicaId, Slot

from ._host import LogRead, PaxosReady
from ._learner import Learner
from ._messages import Fetch, Slots
from ._options import PaxosOptions

RESPONSE_BYTES_MIN: Final = 16 << 10
RESPONSE_BYTES_FIRST: Final = 64 << 10
"""Size of the first response to a peer. Four fast responses raise it to 1 MB."""

SLOW_RESPONSES: Final = 16
"""Number of consecutive slow responses after which the size is halved."""

FETCH_TIMEOUTS_MAX: Final = 8
"""Maximum wait for a response, in election timeouts. A slot may have several megabytes, and cannot be split."""


class _ResponseSizer:
    """Adapts the size of the responses to one peer, so that each takes a fraction of an election timeout to transmit.

    The time from a response to the peer's next request consists of the round trip, the peer's disk write, and the
    transmission time. Only the last part matters, so that a distant peer on a fast link gets large responses. Disk
    latency fluctuates, whereas a slow link is always slow. So one fast response is enough to increase the size, and it
    takes many slow ones to decrease it.
    """

    __slots__ = ("quickest", "sent_at", "size", "slow", "upto")

    def __init__(self) -> None:
        self.size = RESPONSE_BYTES_FIRST
        self.quickest: Micros = 0
        self.sent_at: Micros | None = None  # None if the next request cannot be timed
        self.upto: Slot = 0
        self.slow = 0  # number of consecutive slow responses

    def asked(self, slot: Slot, now: Micros, election_timeout: Micros, size_max: int) -> int:
        """Record a peer's request for the slots starting at `slot`, and return the size limit for the response."""
        if self.sent_at is not None:
            took = now - self.sent_at
            if slot <= self.upto:
                self._shrink()  # the last response did not arrive in time
            else:
                slowly = self.quickest + self.quickest // 32 + 1  # the round trip may have become longer
                self.quickest = min(took, slowly) if self.quickest else took
                took -= self.quickest
                self.slow = self.slow + 1 if took > election_timeout // 4 else 0
                if self.slow == SLOW_RESPONSES:
                    self._shrink()
                elif took < election_timeout // 8:
                    self.size *= 2
            self.size = min(max(self.size, RESPONSE_BYTES_MIN), size_max)
            self.sent_at = None
        return self.size

    def _shrink(self) -> None:
        self.size //= 2
        self.slow = 0

    def sent(self, response: Slots, now: Micros) -> None:
        """Record a response. A complete one is not timed: the next request comes only when there are new slots."""
        self.upto = response.slot + len(response.entries) - 1
        self.sent_at = now if response.entries and self.upto < response.mark else None


class CatchUp:
    """This replica's outstanding Fetch, and the log reads that it performs for the Fetches of its peers.

    Invariant: each peer waits for at most one log read.
    """

    __slots__ = (
        "_last_read",
        "_learner",
        "_options",
        "_reads",
        "_sizers",
        "_source",
        "_timeout",
        "asked",
        "asked_at",
        "overdue",
    )

    def __init__(self, me: ReplicaId, learner: Learner, options: PaxosOptions) -> None:
        self._learner = learner
        self._options = options
        self.asked: ReplicaId | None = None
        """The peer that was sent a Fetch and has not answered yet."""
        self.asked_at: Micros = 0
        self.overdue: dict[ReplicaId, None] = {}
        """Connected peers that were sent a Fetch and did not answer within an election timeout."""
        self._timeout = options.election_timeout
        self._sizers: dict[ReplicaId, _ResponseSizer] = {}
        self._source = me
        self._reads: dict[int, tuple[ReplicaId, LogRead]] = {}
        self._last_read = 0

    # -- asking ----------------------------------------------------------------------------------------------

    def fetch(self, peer: ReplicaId, now: Micros, out: PaxosReady) -> None:
        """Request the missing slots from a peer, unless a Fetch or a write of fetched slots is in progress."""
        if self._learner.mark < self._learner.target:
            self.ask(peer, now, out)

    def ask(self, peer: ReplicaId, now: Micros, out: PaxosReady) -> None:
        """Request the slots past the chosen mark from a peer, even if none is known to be missing."""
        if self.asked is None and self._learner.writing == 0:
            self.asked = peer
            self.asked_at = now
            out.messages.append((peer, Fetch(self._learner.mark + 1)))

    def answered(self, peer: ReplicaId, now: Micros) -> None:
        """Record a peer's response, and adapt the timeout."""
        if peer in self.overdue:  # late rather than lost: the next response will take as long
            self._timeout = min(2 * self._timeout, FETCH_TIMEOUTS_MAX * self._options.election_timeout)
        elif self.asked == peer and now - self.asked_at < self._timeout // 4:
            self._timeout = max(self._timeout // 2, self._options.election_timeout)
        self._stop_waiting_for(peer)

    def forget(self, peer: ReplicaId) -> None:
        """Drop the state of a disconnected peer."""
        self._sizers.pop(peer, None)
        self._stop_waiting_for(peer)

    def _stop_waiting_for(self, peer: ReplicaId) -> None:
        self.overdue.pop(peer, None)
        if self.asked == peer:
            self.asked = None

    @property
    def due(self) -> Micros:
        """When the peer that was asked should have answered."""
        return self.asked_at + self._timeout

    def tick(self, now: Micros) -> None:
        """Stop waiting for a peer that has not answered in time, so that another one can be asked."""
        if self.asked is not None and now >= self.due:
            self.overdue[self.asked] = None
            self.asked = None

    def next_source(self, peers: Iterable[ReplicaId]) -> ReplicaId | None:
        """Pick the peer to fetch from while there is no leader. Peers take turns, since one may lack the slots too."""
        last = self._source
        source = min(peers, key=lambda peer: (peer <= last, peer), default=None)
        if source is not None:
            self._source = source
        return source

    # -- answering -------------------------------------------------------------------------------------------

    def serve_fetch(self, peer: ReplicaId, slot: Slot, now: Micros, out: PaxosReady) -> None:
        """Send a peer the chosen entries from a slot on, or have the host read them from the log."""
        learner = self._learner
        sizer = self._sizers.get(peer)
        if sizer is None:
            sizer = self._sizers[peer] = _ResponseSizer()
        size = sizer.asked(slot, now, self._options.election_timeout, self._options.fetch_bytes_max)
        entries: tuple[Entry, ...] | None = ()
        in_snapshot = slot <= learner.log_start
        if not in_snapshot and slot <= learner.mark:
            entries = learner.cached(slot, size)
        if entries is None:
            self._read_log(peer, slot, size, out)
        else:
            found = Slots(slot, learner.mark, in_snapshot, entries)
            sizer.sent(found, now)
            out.messages.append((peer, found))

    def _read_log(self, peer: ReplicaId, slot: Slot, size: int, out: PaxosReady) -> None:
        """Have the host read the log for a peer. A later Fetch of the same peer replaces an earlier one."""
        for id_, (reader, pending) in list(self._reads.items()):
            if reader == peer:
                if pending.from_slot == slot:
                    return
                del self._reads[id_]
        self._last_read += 1
        # The log may hold another value than the chosen one in a slot past `floor`: the chosen one is in memory.
        read = LogRead(self._last_read, slot, size, self._learner.floor, peer)
        self._reads[read.id] = (peer, read)
        out.log_reads.append(read)

    def log_read(self, request_id: int, entries: Sequence[Entry], now: Micros) -> tuple[ReplicaId, Slots] | None:
        """Turn the result of a log read into (peer, response). Return None if no peer is waiting for it anymore.

        Entries past `upto` are left out: they were not known to be chosen when the log was read, and another value may
        have been chosen there since. If the first slot is not in the log, only the snapshot has it.
        """
        asked = self._reads.pop(request_id, None)
        if asked is None:
            return None
        peer, read = asked
        found: list[Entry] = []
        for entry in entries:
            if entry.slot != read.from_slot + len(found) or entry.slot > read.upto:
                break
            found.append(entry)
        if not found:
            # The log that was retained for the peer was deleted to free disk space. The peer sends a Fetch after each
            # heartbeat while it downloads the snapshot, and the host would mistake each read for the end of that
            # transfer.
            learner = self._learner
            learner.log_start = max(learner.log_start, min(read.from_slot, learner.delivered))
        response = Slots(read.from_slot, self._learner.mark, not found, tuple(found))
        if peer in self._sizers:
            self._sizers[peer].sent(response, now)
        return peer, response
