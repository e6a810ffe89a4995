"""What the processes that run jobs and the tools that show them must agree on: schedules, records, and their meaning.

`_schedule` computes when a job is due, and `_record` is what the cell stores about a job. `_status` interprets a job's
znodes, for `synod jobs` and the dashboard alike, and `_control` pauses, resumes and starts a job for both of them.
This package opens no connection, so a replica can use it without loading the client.
"""

lazy from ._control import ACTIONS, START_S, Action, control
lazy from ._processes import MEMBERS, Processes, member_data, processes_of
lazy from ._record import DEATHS_MAX, JobRecord, PastRun, Request
lazy from ._schedule import Cron, Every, NeverDue, Schedule, cron_of, every_of, latest, parse_schedule
lazy from ._status import BEAT, LEADER, RUN, SCHEDULER, JobStatus, JobZnodes, job_status

__all__ = [
    "ACTIONS",
    "BEAT",
    "DEATHS_MAX",
    "LEADER",
    "MEMBERS",
    "RUN",
    "SCHEDULER",
    "START_S",
    "Action",
    "Cron",
    "Every",
    "JobRecord",
    "JobStatus",
    "JobZnodes",
    "NeverDue",
    "PastRun",
    "Processes",
    "Request",
    "Schedule",
    "control",
    "cron_of",
    "every_of",
    "job_status",
    "latest",
    "member_data",
    "parse_schedule",
    "processes_of",
]
