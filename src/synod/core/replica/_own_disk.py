"""What is durable on this replica's disk, and what the peers have been told about it.

Peers detect a wiped or rolled-back disk because it reports less than they have seen before (`_peer_history`). The hello
of a new process therefore reports what the disk held at startup. A leader sends no votes that would reveal its disk, so
it reports its disk periodically.
"""

from collections import deque
from collections.abc import Iterable

from synod.base import BALLOT_ZERO, Ballot, Micros, ReplicaId, Slot
from synod.core.paxos import Accepted
from synod.core.paxos import encode as encode_paxos

from ._ready import Ready
from ._recovered import Recovered


class OwnDisk:
    """Tracks this replica's durable promise, last slot, and chosen mark, and the log writes in flight.

    Args:
        write_every: the minimum interval for `may_write_more`.
    """

    def __init__(self, me: ReplicaId, recovered: Recovered, *, write_every: Micros, now: Micros) -> None:
        self._me = me
        self._write_every = write_every
        self.promised = recovered.promised
        self.slot = max(
            (
                recovered.snapshot_slot,
                recovered.log_start,
                recovered.lost_upto,
                *(e.slot for e in recovered.entries),
                *recovered.unknown,
            )
        )
        """The last slot that it holds."""
        self.mark = recovered.chosen_mark
        """Up to here it knows what is chosen."""
        self._at_start = (self.promised, self.slot)
        self._raised = BALLOT_ZERO  # the highest ballot that this process has raised and made durable
        self.greeted: set[ReplicaId] = set()
        """Peers that accepted this process, or saw more than its start: later hellos to them must not show less."""
        self._wrote_at = now
        self._writes: deque[tuple[int, Ballot, Slot, Slot, int]] = deque()
        self.waiting_bytes = 0
        """Size of the writes that are not durable yet. They wait in memory."""
        self._reported: Slot = 0
        self.reported_at = now

    @property
    def is_writing(self) -> bool:
        """Whether a write is not durable yet."""
        return bool(self._writes)

    def may_write_more(self, now: Micros) -> bool:
        """Whether to write what only a restart needs: seldom, and nothing while another write waits.

        A disk may be full for days. A write for every heartbeat would then wait in memory, and fill the disk again.
        """
        return not self._writes and now - self._wrote_at >= self._write_every

    def writing(self, id_: int, promised: Ballot, slot: Slot, mark: Slot, now: Micros, size: int) -> None:
        """The host is asked to write this; `slot` is the last one of the write, or 0."""
        self._wrote_at = now
        self._writes.append((id_, promised, slot, mark, size))
        self.waiting_bytes += size

    def persisted(self, write_id: int) -> None:
        """Everything up to this write is durable."""
        while self._writes and self._writes[0][0] <= write_id:
            _, promised, slot, self.mark, size = self._writes.popleft()
            self.waiting_bytes -= size
            if promised is not self.promised:
                self.promised = max(self.promised, promised)
                if self._at_start[0] == BALLOT_ZERO:
                    # A learner may start with a snapshot and no promise. Its first promise counts as one of the start:
                    # peers take a replica that has sent requests and shows no promise for one with a wiped disk.
                    self._at_start = (self.promised, self._at_start[1])
                if promised.replica == self._me:
                    self._raised = max(self._raised, promised)  # one that had no space is written later
            self.slot = max(self.slot, slot)

    def state_replaced(self, slot: Slot) -> None:
        """A peer's snapshot is durable here."""
        self.slot = max(self.slot, slot)
        self.mark = max(self.mark, slot)

    def accepted_by(self, peer: ReplicaId) -> None:
        """Record that a peer has accepted this process."""
        self.greeted.add(peer)

    def shows(self, to: ReplicaId) -> tuple[Ballot, Slot]:
        """What the hello to a peer says: the ballot that was promised, and the last slot; see `Replica.hello`."""
        if not to or to in self.greeted:
            return self.promised, self.slot
        # A peer that this process has not met may know a ballot of it from others.
        return max(self._at_start[0], self._raised), self._at_start[1]

    def report(self, ballot: Ballot, mark: Slot, peers: Iterable[ReplicaId], now: Micros, out: Ready) -> None:
        """Tell the peers how much of what was chosen the disk of this leader holds.

        A follower shows its disk with every answer. Without this report a leader's disk could be rolled back unnoticed.
        """
        held = min(self.slot, mark)
        if held > self._reported:
            message = encode_paxos(Accepted(ballot, held, mark, 0))
            for peer in peers:
                out.messages.append((peer, message, False))
                self.greeted.add(peer)
        self._reported = held
        self.reported_at = now
