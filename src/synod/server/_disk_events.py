"""The interface through which `Disk` reports to the host.

It is not in `_disk`, which is compiled: mypyc would turn it into a native trait, and its base class is interpreted.
"""

from typing import Protocol

from synod.core.disk_jobs import JobResults


class DiskEvents(JobResults, Protocol):
    """Receives the results of log writes and other jobs, and the state of the disk. All methods are called on the event loop."""

    def persisted(self, write_id: int, seconds: float, writes: int) -> None:
        """All writes up to this one are durable. The sync took `seconds` for `writes` writes."""
        ...

    def disk_worked(self) -> None:
        """A sync has finished that `persisted` does not report: the disk does not hang."""
        ...

    def room(self, has_room: bool, reason: str) -> None:
        """The disk is full, or has space again."""
        ...

    def failed(self, reason: str) -> None:
        """The disk failed: the replica must stop immediately."""
        ...
