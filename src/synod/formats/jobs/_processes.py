"""Which processes run the scheduled jobs of an application, according to their znodes below `/jobs/APP/.members`.

{"by": "web1:4711", "jobs": ["report", "sweep"]}      since 0.3.0; without "jobs" if there are very many
web1:4711                                             0.2.0 and earlier, which ignore a pause and "run now"

While a process of 0.2.0 is up, a pause and "run now" are refused. If it starts after a pause, it runs the job, and
`synod jobs`, `synod doctor` and the dashboard warn and name the process. It does not list its jobs, so no scheduled
job of the application is shown as `no process`. The history has the host and the error of only the latest of its
runs.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Final, NamedTuple

from synod.base import read_json

MEMBERS: Final = ".members"
"""Name of their directory; no job's name begins with a dot. A write to it makes all members read their records again."""

NAMES_BYTES_MAX: Final = 64 * 1024
"""Maximum size of the list of jobs in a member's znode."""

NAME_CHARS_MAX: Final = 200
"""Length to which the name of a process is cut."""


class Processes(NamedTuple):
    """The running processes of one application.

    Attributes:
        current: the name of each process that honors a pause, and its jobs; None if it does not list them.
        old: the names of the processes of earlier releases. Any job may be theirs.
    """

    current: tuple[tuple[str, frozenset[str] | None], ...] = ()
    old: tuple[str, ...] = ()

    def lists(self, job: str) -> bool:
        """Whether a process certainly has this job."""
        return any(jobs is not None and job in jobs for _, jobs in self.current)

    def count(self, job: str) -> int:
        """Return the number of processes that may have this job."""
        return len(self.old) + sum(jobs is None or job in jobs for _, jobs in self.current)


def member_data(by: str, jobs: Iterable[str]) -> bytes:
    """Return the value of a member's znode."""
    data = json.dumps({"by": by, "jobs": sorted(jobs)}, separators=(",", ":")).encode()
    return data if len(data) <= NAMES_BYTES_MAX else json.dumps({"by": by}).encode()


def processes_of(members: Iterable[bytes]) -> Processes:
    """Read the values of the members' znodes."""
    current, old = [], []
    for data in members:
        try:
            member = read_json(data)
            jobs = frozenset(member["jobs"]) if "jobs" in member else None
            current.append((str(member["by"])[:NAME_CHARS_MAX], jobs))
        except ValueError, TypeError, KeyError:
            old.append(data.decode(errors="replace")[:NAME_CHARS_MAX])
    return Processes(tuple(current), tuple(sorted(old)))
