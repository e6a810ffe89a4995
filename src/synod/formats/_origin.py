"""The name of a lock's holder or waiter, before its marker: `PROGRAM.HOST.PID.TASK-<16 hex digits>`.

A semaphore appends `-max` and its limit.
"""

import re
from typing import Final, NamedTuple

_NAME: Final = re.compile(r"(.+)\.([^.]+)\.(\d{1,10})\.(\d{1,20})-[0-9a-f]{16}(?:-max\d+)?$", re.DOTALL)


class Origin(NamedTuple):
    """Where a contender for a lock runs."""

    what: str
    host: str
    pid: int
    task: str

    def name(self, digits: str) -> str:
        """Return the contender's name, which the random digits make unique."""
        return f"{self.what}.{self.host}.{self.pid}.{self.task}-{digits}"

    @classmethod
    def of(cls, name: str) -> Origin | None:
        """Parse a name. Return None for the names of other clients, such as kazoo."""
        parts = _NAME.match(name)
        return cls(parts[1], parts[2], int(parts[3]), parts[4]) if parts else None
