"""Delete the records of jobs that no longer run, so that job names such as `reminder-USER` do not fill the cell.

A record states in `forget_after` how long it must outlive its last change. After that time, deleting the record cannot make
any run happen twice. The process that creates a record sometimes sweeps its directory, so growth pays for its own cleanup,
and no process needs a timer. TTL znodes would do the same, but ZooKeeper disables them by default.

The cell keeps one record of bounded size per job, however often the job runs, and processes leave nothing else
behind. Only records below `/jobs` are swept.

    record                                               expires
    ---------------------------------------------------  ----------------------------------------------------------
    a scheduled job                                      35 days after the latest possible start of its next run
    `synod once --within`, `Cell.claim` without `due`    35 days after the interval
    an APScheduler job for a single date                 an hour after its `misfire_grace_time`; never if that is None
    a job with `missed="all"` or `interrupted="again"`   never
    a revision, a `leader` job, a Celery beat entry      never
    `Cell.claim` with `due`                              never
"""

import asyncio
import contextlib
from typing import Final

from synod.base import SynodError
from synod.client.connection._clock import clock_here, rng_here
from synod.client.znodes._waiting import child_of, parent_of
from synod.formats.jobs import JobRecord
lazy from synod.client.znodes._client import Client

KEEP_S: Final = 35 * 86_400.0
"""Seconds for which the record of an idle job stays visible in `synod jobs`: longer than any month."""

READS_PER_RECORD: Final = 4
"""Average number of records that are examined for each new record. About one record in this many is then expired."""

_BATCH: Final = 50
"""Number of records that are examined concurrently."""


async def sweep_sometimes(cell: Client, created: str) -> None:
    """Delete the expired records next to a new record; in a large directory, only now and then.

    Directories outside `/jobs` are never swept, because they may hold other data. After an error, a later sweep does the rest.
    """
    directory = parent_of(created)
    if parent_of(directory) != "/jobs":
        return
    with contextlib.suppress(SynodError):
        _, stat = await cell.get(directory)
        if rng_here().random() * stat.children_count >= READS_PER_RECORD:
            return
        _, new = await cell.get(created)
        now_ms = min(new.ctime, clock_here().wall_ms())  # one clock that is ahead must not expire anything
        paths = [child_of(directory, name) for name in sorted(await cell.children(directory)) if name[0] != "."]
        rng_here().shuffle(paths)  # a short-lived process may exit before it has seen them all
        for first in range(0, len(paths), _BATCH):
            await asyncio.gather(*(_delete_if_expired(cell, path, now_ms) for path in paths[first : first + _BATCH]))


async def _delete_if_expired(cell: Client, path: str, now_ms: int) -> None:
    with contextlib.suppress(SynodError):
        data, stat = await cell.get(path)
        if JobRecord.decode(data, path).is_expired((now_ms - stat.mtime) / 1_000):
            await cell.delete(path, version=stat.version)  # fails if the job is running, or was claimed just now
