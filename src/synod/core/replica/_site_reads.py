"""Gives the disk one read for edge sites at a time.

A replica's disk does its jobs in order. When many sites return at once, each asks for a piece of the log or of a
snapshot. A write, or a read for a voter that catches up, then waits for one of those pieces, not for all.
"""

from collections import deque

from synod.core.paxos import LogRead

from ._ready import Ready, SnapshotRead


class SiteReads:
    """The reads for sites, in the order of their requests. The first one is with the disk."""

    __slots__ = ("_reads",)

    def __init__(self) -> None:
        self._reads: deque[LogRead | SnapshotRead] = deque()

    def add(self, read: LogRead | SnapshotRead, out: Ready) -> None:
        """Queue a read. A site's repeated request makes no second read, so the queue stays short."""
        self._reads.append(read)
        if len(self._reads) == 1:
            self._start(out)

    def done(self, request_id: int, out: Ready, *, of_log: bool) -> None:
        """The disk has finished a read, for any peer. The two kinds of reads are numbered separately."""
        reads = self._reads
        if reads and reads[0].id == request_id and isinstance(reads[0], LogRead) == of_log:
            reads.popleft()
            if reads:
                self._start(out)

    def _start(self, out: Ready) -> None:
        read = self._reads[0]
        if isinstance(read, LogRead):
            out.log_reads += (read,)
        else:
            out.snapshot_reads += (read,)
