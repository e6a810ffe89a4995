"""`@once` jobs: work that is done once per revision, before any process starts serving.

One process claims the revision and does the work. The others wait until the znode `run` is gone, and then read the
outcome from the record. If the work succeeded, they continue. If it failed, they raise the error instead of retrying,
so that N processes do not fail one after another. If the process died, the next process takes over.
"""

import asyncio
import logging
from typing import Final

from synod.base import LockLost, NotApplied
from synod.client._internal import claims, clock_here, waiting
from synod.formats.jobs import JobRecord
from synod.framework._job_context import start_timer
lazy from synod.client import Cell

from ._decorators import Job
from ._overdue import overdue
from ._run import STOP_S, JobExecutor, JobRun

_log = logging.getLogger("synod.jobs")

TELL_EVERY_S: Final = 60.0
"""Interval at which a waiting process logs for what it waits."""


class JobFailed(NotApplied):
    """A `once` job failed in another process while this process was waiting for it.

    This process did not run the job. The message contains the other process's error. The next process that starts
    runs the job again.

    Example:
        ```python
        try:
            jobs.run()
        except synod.JobFailed as error:
            sys.exit(f"cannot start: {error}")
        ```
    """


async def do_once(cell: Cell, path: str, job: Job, caller: JobExecutor, by: str) -> None:
    """Return when the work is done, by this process or another one.

    Raises:
        JobFailed: another process did the work while this one waited, and failed.
        Exception: that of the job's function, if this process has called it.
    """
    path = f"{path}/{job.name}"
    revision = job.mark.revision

    def report(elapsed: float) -> None:
        _log.warning(
            "job %s: the run for revision %s is still running after %.0f s, and no process of this revision "
            "can start until it finishes. If it hangs, give the job a time limit with timeout=",
            job.name,
            revision,
            elapsed,
        )

    while True:
        tick = claims.Tick(clock_here().wall_ms() / 1_000, by=by, schedule=job.text, revision=revision)
        run = await claims.claim(cell, path, tick._replace(environment=job.environment), limit=None)
        if run is not None:
            _log.info("job %s: starting the run for revision %s", job.name, revision)
            try:
                async with run:
                    told = JobRun(job.name, run, start=run.start, fencing_token=run.fencing_token)
                    with (
                        start_timer.paused(job.mark.timeout),
                        overdue(TELL_EVERY_S if job.mark.timeout is None else job.mark.timeout + STOP_S, report),
                    ):
                        await caller.call(job, told)
            except LockLost as error:
                if run.is_valid:
                    raise  # another lock's, in the job's function
                _log.error("job %s: the run was stopped: %s", job.name, error)
            else:
                return
        elif await wait_done(cell, path, job.name, revision):
            return


async def wait_done(cell: Cell, path: str, name: str, revision: str) -> bool:
    """Wait until no process does the work; return False if the next one should begin.

    Raises:
        JobFailed: the work failed.
    """
    data, _ = await cell.get(path)
    if revision in JobRecord.decode(data, path).revisions:
        return True  # another process may do the work for a newer one
    gone = asyncio.ensure_future(waiting.wait_gone(cell, f"{path}/{claims.RUN}"))
    try:
        with start_timer.paused(None):
            while not (await asyncio.wait({gone}, timeout=TELL_EVERY_S))[0]:
                _log.warning("job %s: waiting for another process to finish revision %s", name, revision)
        gone.result()
    finally:
        gone.cancel()
    data, stat = await cell.get(path)
    record = JobRecord.decode(data, path)
    if revision in record.revisions:
        return True
    if record.revision == revision and not stat.children_count:  # else the next one has begun already
        if record.state == "failed":
            raise JobFailed(
                f"the job {name} for revision {revision} failed in {record.by}: {record.error}. This process was "
                "waiting for that run and did not run the job. Restart this process to retry."
            )
        if record.is_interrupted and record.is_given_up:
            raise JobFailed(
                f"the job {name} for revision {revision} was started {record.starts} times, and its process died "
                f"each time (most recently {record.by}). This process did not run the job. Restart this process to "
                "retry."
            )
    return False
