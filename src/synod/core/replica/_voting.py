"""Suspends a voter: briefly after it starts, and while its disk is full or too slow.

The wait after a start gives the other voters time to notice an older copy of this disk (`_peer_history`). It ends when
all of them have responded, or after one election timeout, because a cell must keep working while a voter is down. No
guarantee depends on this wait.

Time in which the process was paused does not count toward the wait.
"""

from synod.base import Micros, ReplicaId
from synod.core.paxos import Paxos

from ._countdown import Countdown
from ._options import ReplicaOptions


class Voting:
    """Tells Paxos when this replica must not vote."""

    def __init__(self, paxos: Paxos, options: ReplicaOptions) -> None:
        self._paxos = paxos
        self._unwritten_bytes_max = options.unwritten_bytes_max
        self.has_space = True
        """Whether the disk has free space."""
        self._is_late = False  # too many writes wait for the disk
        self.awaited = tuple(voter for voter in paxos.voters if voter != paxos.me) if paxos.votes else ()
        """The voters that have not yet accepted the hello of this process, while it waits for them."""
        self.wait = Countdown(options.paxos.election_timeout if self.awaited else 0)
        paxos.only_learn(bool(self.awaited))

    def accepted_by(self, peer: ReplicaId) -> None:
        """Record that a peer has accepted the hello of this process, and so its disk."""
        self.awaited = tuple(voter for voter in self.awaited if voter != peer)
        if not self.awaited:
            self._end_wait()

    def tick(self, waiting_bytes: int, now: Micros) -> None:
        """Let the wait expire. Accept nothing while too much waits for the disk, until nearly all of it is written."""
        if self.awaited:
            self.wait.tick(now)
            if self.wait.left <= 0:
                self._end_wait()
        most = self._unwritten_bytes_max
        is_late = waiting_bytes > (most // 4 if self._is_late else most)
        if is_late != self._is_late:
            self._is_late = is_late
            self._take_part(now)

    def _end_wait(self) -> None:
        self.awaited = ()
        self.wait.left = 0
        self._paxos.only_learn(False)

    def abstain(self, abstaining: bool, now: Micros) -> None:
        """Record that the disk is full, or has space again."""
        self.has_space = not abstaining
        self._take_part(now)

    def _take_part(self, now: Micros) -> None:
        why = "out of disk space" if not self.has_space else "the disk is hanging or too slow"
        self._paxos.abstain(self._is_late or not self.has_space, now, why)

    @property
    def why_cut_off(self) -> str:
        """What this replica lacks, when the cell does not answer it."""
        if self._is_late:
            return "has a disk that is hanging or too slow"
        return "is not in contact with a leader" if self.has_space else "is out of disk space"
