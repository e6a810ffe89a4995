"""Jobs that run in one of several processes: the public import path of `synod.framework.jobs`."""

from synod.framework.jobs import JobFailed, JobRun, Jobs, NeverDue, cron, every, leader, migrate_once, once

__all__ = ["JobFailed", "JobRun", "Jobs", "NeverDue", "cron", "every", "leader", "migrate_once", "once"]
