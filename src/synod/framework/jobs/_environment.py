"""Check at startup that an application's job records belong to this process's environment.

Every claim makes the same check. Doing it first turns a job that would fail at 3 a.m. into an application that does not start.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Final

from synod.base import SynodError
from synod.client import WrongEnvironment
from synod.client._internal import claims
from synod.formats.jobs import JobRecord
lazy from synod.client import Cell

from ._decorators import Job

_BATCH: Final = 200
"""Number of records that are read concurrently."""


async def check_owners(cell: Cell, directory: str, jobs: Sequence[Job]) -> None:
    """Check the existing records of these jobs, then take ownership of those that have no owner.

    Nothing is written before all are checked, so a refused process takes no record away from the rightful environment.
    Errors of the cell are ignored here, because the claims report them.

    Raises:
        WrongEnvironment: a record belongs to another environment.
    """
    unowned: list[Job] = []

    async def check(job: Job) -> None:
        path = f"{directory}/{job.name}"
        record = JobRecord.decode((await cell.get(path))[0], path)
        claims.check_owner(record, path, job.environment)
        if record.environment is None:
            unowned.append(job)

    async def own(job: Job) -> None:
        await claims.own_record(cell, f"{directory}/{job.name}", job.environment)

    try:
        existing = set(await cell.children(directory))
    except SynodError:
        return
    await _for_each(check, [job for job in jobs if job.name in existing])
    await _for_each(own, unowned)


async def _for_each(step: Callable[[Job], Awaitable[None]], jobs: Sequence[Job]) -> None:
    for first in range(0, len(jobs), _BATCH):
        for result in await asyncio.gather(*map(step, jobs[first : first + _BATCH]), return_exceptions=True):
            if result is not None:
                with ignoring_cell_errors():
                    raise result


@contextlib.contextmanager
def ignoring_cell_errors() -> Iterator[None]:
    """Suppress the errors of the cell, except WrongEnvironment."""
    try:
        yield
    except WrongEnvironment:
        raise
    except SynodError:
        pass
