"""Jobs that run once per cluster: on a schedule, once per revision at startup, or in one process at a time.

Every instance of an application runs the same `Jobs`. Each scheduled run is identified by its scheduled time, which the
code calls a *tick*. A process must claim the tick in the cell before it starts the run, and only one process can win
the claim (see `Cell.claim`). The cell remembers the last claimed tick of each job.

`_decorators` declares jobs and `_jobs` runs them. For scheduled jobs, `_planner` decides what each process does and
when, and `_scheduler` carries that out. `_once` and `_leader` run the other two kinds.
"""

lazy from synod.formats.jobs import MEMBERS, NeverDue, Schedule, parse_schedule

lazy from ._alembic import migrate_once
lazy from ._clock_check import CheckedClock
lazy from ._decorators import cron, every, jobs_in, leader, once
lazy from ._jobs import COMMON_APP_NAMES, Jobs
lazy from ._once import JobFailed, wait_done
lazy from ._overdue import overdue
lazy from ._run import JobRun
lazy from ._schedule import cron_schedule
lazy from ._timezone import is_utc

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
    "is_utc",
    "jobs_in",
    "leader",
    "migrate_once",
    "once",
    "overdue",
    "parse_schedule",
    "wait_done",
]
