"""Distinguishes a manual run, requested with `modify_job(next_run_time=...)`, from a run that the trigger scheduled.

Each process counts an interval from its own start, so a scheduled run is skipped if any process ran the job less than
an interval ago. A manual run must not be skipped for that reason. APScheduler does not flag it, but its time gives it
away: it is earlier than the job's planned next run, and the trigger would not have chosen it.
"""

import time
from datetime import datetime
from typing import Any, Final, Literal, NamedTuple

STARTUP_S: Final = 10.0
"""Seconds after a job was added in which a request for its first run is taken for startup code, which every process runs."""

type Cause = Literal["trigger", "startup", "request"]


class _Plan(NamedTuple):
    """When a job is due next (None if it is paused), and until when a request counts as startup code."""

    due: datetime | None
    startup_until: float


class ManualRuns:
    """The next run of each job of one scheduler. The methods may be called from several threads."""

    def __init__(self) -> None:
        self._plans: dict[str, _Plan] = {}

    def added(self, job: Any) -> None:  # noqa: ANN401 -- APScheduler has no annotations
        """Note a new job. A job that replaces one with the same id keeps the old plan, so it can be a request."""
        self._plans.setdefault(job.id, _Plan(job.next_run_time, time.monotonic() + STARTUP_S))

    def removed(self, job_id: str | None) -> None:
        """Forget a job; None stands for all jobs."""
        if job_id is None:
            self._plans.clear()
        else:
            self._plans.pop(job_id, None)

    def cause_of(self, job: Any, times: list[datetime]) -> Cause:  # noqa: ANN401 -- as above
        """Return why a job is due at these times, and note its next run."""
        plan = self._plans.get(job.id)
        if not times:
            return "trigger"
        self._plans[job.id] = _Plan(job.trigger.get_next_fire_time(times[-1], times[-1]), 0.0)
        is_early = plan is not None and (plan.due is None or times[0] < plan.due)
        if plan is None or not is_early or job.trigger.get_next_fire_time(None, times[0]) == times[0]:
            return "trigger"
        return "startup" if time.monotonic() < plan.startup_until else "request"
