"""Reads the znodes of jobs through a client. `synod.formats.jobs.job_status` interprets them."""

import asyncio
from typing import Final, NamedTuple

from synod.base import JOBS_PATH, NoAuth, NoNode, UserError
from synod.client import Cell
from synod.client._internal import agreed_time
from synod.formats.jobs import BEAT, LEADER, MEMBERS, RUN, JobStatus, JobZnodes, Processes, job_status, processes_of

CONCURRENT_READS_MAX: Final = 200
"""Number of records that are read together."""


class _Application(NamedTuple):
    """What the jobs of one application share; see `JobZnodes`."""

    name: str
    beats: int
    processes: Processes | None


async def find_jobs(cell: Cell, app: str | None) -> list[JobStatus]:
    """Return all jobs in order, or those of one application."""
    names: list[tuple[_Application, str]] = []
    for name in [app] if app is not None else await children(cell, JOBS_PATH):
        application = await _application(cell, name)
        names += [(application, znode) for znode in await children(cell, f"{JOBS_PATH}/{name}") if znode[0] != "."]
    found: list[JobStatus] = []
    for first in range(0, len(names), CONCURRENT_READS_MAX):
        some = names[first : first + CONCURRENT_READS_MAX]
        found += [job for job in await asyncio.gather(*(_read(cell, *name) for name in some)) if job is not None]
    return sorted(found, key=lambda job: (job.app, job.name))


async def find_job(cell: Cell, name: str, app: str | None, unchanged: str = "") -> JobStatus:
    """Return the job that a user has named. `unchanged` is a sentence for the errors.

    Raises:
        NoNode: there is no such job.
        UserError: several applications have one of this name.
    """
    found = [job for job in await find_jobs(cell, app) if name in (job.name, job.znode, f"{job.app}/{job.name}")]
    if not found:
        raise NoNode(f"no job is called {name!r}. {unchanged}Run `synod jobs` to list the jobs.")
    if len(found) > 1:
        apps = ", ".join(job.app for job in found)
        raise UserError(f"several applications have a job {name!r} ({apps}). {unchanged}Choose one with --app.")
    return found[0]


async def read_job(cell: Cell, app: str, znode: str) -> JobStatus:
    """Return one job.

    Raises:
        NoNode: its record was deleted.
    """
    job = await _read(cell, await _application(cell, app), znode)
    if job is None:
        raise NoNode(f"the job {app}/{znode} was deleted in the meantime.")
    return job


async def children(cell: Cell, path: str) -> list[str]:
    """Return the children of a znode that may not exist."""
    try:
        return await cell.children(path)
    except NoNode:
        return []


async def _count(cell: Cell, path: str) -> int:
    stat = await cell.exists(path)
    return 0 if stat is None else stat.children_count


async def _application(cell: Cell, name: str) -> _Application:
    path = f"{JOBS_PATH}/{name}"

    async def member(znode: str) -> bytes | None:
        try:
            return (await cell.get(f"{path}/{MEMBERS}/{znode}"))[0]
        except NoNode:
            return None

    try:
        members = await asyncio.gather(*map(member, await children(cell, f"{path}/{MEMBERS}")))
        processes = processes_of(data for data in members if data is not None)
    except NoAuth:
        processes = None
    return _Application(name, await _count(cell, f"{path}/{BEAT}"), processes)


async def _read(cell: Cell, app: _Application, znode: str) -> JobStatus | None:
    path = f"{JOBS_PATH}/{app.name}/{znode}"
    while True:
        try:
            data, stat = await cell.get(path)
            below, later = await cell.children_stat(path) if stat.children_count else ([], stat)
        except NoNode:
            return None
        if later.version == stat.version:  # else a run has just ended, and would look interrupted
            break
    candidates = await _count(cell, f"{path}/{LEADER}") if LEADER in below else 0
    znodes = JobZnodes(
        app.name, znode, data, stat.version, stat.mtime / 1_000, RUN in below, candidates, app.beats, app.processes
    )
    return job_status(znodes, agreed_time.time())
