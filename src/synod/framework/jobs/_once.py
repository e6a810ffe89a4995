"""`@once` jobs: work that is done once per revision, before any process starts serving.

One process claims the revision and does the work. The others wait until the znode `run` is gone, and then read the
outcome from the record. If the work succeeded, they continue. If it failed, they raise the error instead of retrying,
so that N processes do not fail one after another. If the process died, the next process takes over.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Final

from synod.base import LockLost, NotApplied
from synod.client import JobRecord, claims, clock_here, waiting

from ._decorators import Job
from ._overdue import overdue
from ._run import STOP_S, JobExecutor, JobRun

if TYPE_CHECKING:
    from synod.client import Cell

_log = logging.getLogger("synod.jobs._once")

TELL_EVERY_S: Final = 60.0
"""Interval at which a waiting process logs for what it waits."""


class JobFailed(NotApplied):
    """This process waited while another process did the work for this revision, and that work failed.

    This process did not start the work.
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
            "job %s: the work for revision %s is still running after %.0f s, and no process of this revision starts until it "
            "ends. If it hangs, give the job a time limit with timeout=",
            job.name,
            revision,
            elapsed,
        )

    while True:
        tick = claims.Tick(clock_here().wall_ms() / 1_000, by=by, schedule=job.text, revision=revision)
        run = await claims.claim(cell, path, tick._replace(environment=job.environment), limit=None)
        if run is not None:
            _log.info("job %s: the work for revision %s begins", job.name, revision)
            try:
                async with run:
                    told = JobRun(job.name, run, start=run.start, fencing_token=run.fencing_token)
                    with overdue(TELL_EVERY_S if job.mark.timeout is None else job.mark.timeout + STOP_S, report):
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
        while not (await asyncio.wait({gone}, timeout=TELL_EVERY_S))[0]:
            _log.warning("job %s: waits for another process, which does the work for revision %s", name, revision)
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
                f"the job {name} for revision {revision} failed at {record.by}: {record.error}; this process "
                "has waited for it and did not begin it: start it again to repeat the work"
            )
        if record.is_interrupted and record.is_given_up:
            raise JobFailed(
                f"the job {name} for revision {revision} was begun {record.starts} times, and its process "
                f"died each time, the last one at {record.by}; this process has not begun it: start it again to repeat the work"
            )
    return False
