"""Jobs that run once in the cluster: on a schedule, before a new revision serves, or in one process at a time.

A service runs in several copies, and each of them has the same `Jobs`. The cell keeps for each job the last tick that was
claimed, and a copy runs a tick only if it has claimed it: see `synod.client`'s `Cell.claim`.

Read `_jobs` for the object that runs them, `_planner` for what each process runs and when, and `_scheduler` for how.
"""

from __future__ import annotations

from ._alembic import migrate_once
from ._clock_check import CheckedClock
from ._decorators import cron, every, is_job, leader, once
from ._jobs import COMMON_APP_NAMES, Jobs
from ._members import DIRECTORY as MEMBERS
from ._once import JobFailed, wait_done
from ._overdue import overdue
from ._run import JobRun
from ._schedule import NeverDue, Schedule, cron_schedule, parse_schedule
from ._timezone import is_utc

__all__ = [
    "COMMON_APP_NAMES",
    "MEMBERS",
    "CheckedClock",
    "JobFailed",
    "JobRun",
    "Jobs",
    "NeverDue",
    "Schedule",
    "cron",
    "cron_schedule",
    "every",
    "is_job",
    "is_utc",
    "leader",
    "migrate_once",
    "once",
    "overdue",
    "parse_schedule",
    "wait_done",
]
