"""`@leader` jobs: an election whose winner calls the function in an endless loop.

The job's record shows which process leads, since when, and the function's last error.

A function that fails is restarted in the same process. After `_ERRORS_MAX` errors in a row, another process takes over,
because the machine may be the cause.
"""

import asyncio
import contextlib
import logging
from dataclasses import replace
from typing import Final

from synod.base import LockLost, SynodError
from synod.client import Election
from synod.client._internal import claims, clock_here
from synod.formats.jobs import LEADER, JobRecord, PastRun
lazy from synod.client import Cell

from ._backoff import pause_after
from ._decorators import Job
from ._run import JobExecutor, JobRun

_log = logging.getLogger("synod.jobs")

PAUSE_MIN_S: Final = 1.0
PAUSE_MAX_S: Final = 60.0
"""Pause in seconds before the function is called again. It doubles with each error in a row. After an error at the
longest pause another process gets its turn, since the reason may be this machine."""

_ERRORS_MAX: Final = 7
"""Errors in a row until the pause is the longest one."""

NOTE_S: Final = 1.0
"""Maximum time in seconds that the work waits until the record is written."""


async def lead(cell: Cell, path: str, job: Job, caller: JobExecutor, by: str) -> None:
    """Stand for election, and call the function while elected, until this is cancelled."""
    path = f"{path}/{job.name}"
    while True:
        try:
            await claims.own_record(cell, path, job.environment)
            async with Election(cell, f"{path}/{LEADER}", identifier=by) as leadership:
                _log.info("job %s: this process is now the leader", job.name)
                await _work(cell, path, job, caller, by, leadership)
            _log.warning(
                "job %s: giving up the leadership after %d consecutive errors, so that another process can try",
                job.name,
                _ERRORS_MAX,
            )
            await asyncio.sleep(PAUSE_MAX_S)
        except LockLost as error:
            _log.error("job %s: the leadership was lost: %s", job.name, error)
        except SynodError as error:
            await pause_after(cell, error, f"the job {job.name}")


async def _work(cell: Cell, path: str, job: Job, caller: JobExecutor, by: str, leadership: Election) -> None:
    """Call the function again and again; return after too many errors in a row."""
    now = asyncio.get_running_loop().time
    errors = start = 0
    history = await _history(cell, path)
    while errors < _ERRORS_MAX:
        start += 1
        began, wall = now(), clock_here().wall_ms() / 1_000
        record = JobRecord(due=wall, state="running", starts=start, by=by, began=wall, schedule=job.text)
        record = replace(record, environment=job.environment, history=history)
        await _note(cell, path, record)
        error: BaseException | None = None
        try:
            await caller.call(job, JobRun(job.name, leadership, start=start, fencing_token=leadership.fencing_token))
        except (Exception, asyncio.CancelledError) as raised:  # noqa: BLE001 -- the job's own
            error = raised
        if (task := asyncio.current_task()) is not None and task.cancelling():
            raise asyncio.CancelledError from error  # also if the function has caught it
        if error is not None:
            leadership.check()
            errors = 1 if now() - began > PAUSE_MAX_S else errors + 1
            pause = min(PAUSE_MIN_S * 2 ** (errors - 1), PAUSE_MAX_S)
            _log.error("job %s: failed; restarting in %.0f s", job.name, pause, exc_info=error)
            record = record.end("failed", took=round(now() - began, 3), error=claims.error_text(error))
        else:
            errors, pause = 0, PAUSE_MIN_S
            record = record.end("done", took=round(now() - began, 3))
        history = record.history
        await _note(cell, path, record)
        await asyncio.sleep(pause)


async def _history(cell: Cell, path: str) -> tuple[PastRun, ...]:
    """Return the calls of the earlier leaders, including a call that was interrupted."""
    try:
        record = JobRecord.decode((await cell.get(path, timeout=NOTE_S))[0], path)
    except SynodError:
        return ()
    return (record.end("interrupted", took=0.0) if record.state == "running" else record).history


async def _note(cell: Cell, path: str, record: JobRecord) -> None:
    """Write the record for operators; the work does not depend on it."""
    with contextlib.suppress(SynodError):
        await cell.set(path, record.encode(), timeout=NOTE_S)
