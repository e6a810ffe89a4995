"""`synod jobs`: list, forget and adopt the jobs of `synod.Jobs`, `synod once` and `synod cron`.

All information comes from the jobs' records in the cell; no application process is contacted. Start with `find_jobs`.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Any, Final

import click

from synod.base import JOBS_PATH, BadArguments, BadVersion, NoNode, NotEmpty, UserError
from synod.client import Cell, Delete, JobRecord, Stat, current_environment
from synod.framework.jobs import MEMBERS, parse_schedule

from ._connect import with_cell
from ._job_names import shown
from ._options import Group, argument, cell_options, flag, option
from ._output import print_json
from ._text import format_table

CONCURRENT_READS_MAX: Final = 200
"""Number of records that are read together."""

LEADER: Final = "leader"
"""The schedule of work that one process does at a time, and the name of its election below the record."""

ERROR_CHARS_MAX: Final = 60
"""Length to which the table cuts an error."""

_TITLES: Final = ("SCHEDULE", "NEXT", "LAST", "OUTCOME", "TOOK", "BY", "JOB")
"""The job is the last one, as its name may be a long command."""


_any_app = option("--app", metavar="NAME", about="consider only the jobs of this application")


@click.group(cls=Group, invoke_without_command=True)
@_any_app
@cell_options()
@click.pass_context
def jobs(context: click.Context, app: str | None, cell: str, as_json: bool, timeout: float) -> None:
    """List jobs with their last and next runs.

    Shows the jobs of `synod.Jobs`, `synod once` and `synod cron`. Times are in this machine's time zone, or in UTC with
    --json.

    Example: synod jobs --app shop
    """
    if context.invoked_subcommand is not None:
        given = [p for p in context.params if context.get_parameter_source(p) is click.core.ParameterSource.COMMANDLINE]
        if given:
            raise UserError(f"put the options after `synod jobs {context.invoked_subcommand}`. Nothing was changed.")
        return

    show_jobs(with_cell(cell, timeout, lambda c: find_jobs(c, app)), as_json=as_json)


@jobs.command("forget")
@argument("name", "NAME", "the job's name, as `synod jobs` shows it")
@_any_app
@cell_options()
def jobs_forget(name: str, app: str | None, cell: str, as_json: bool, timeout: float) -> None:
    """Delete a job's record from the cell.

    Use it for a job that no longer exists, or whose work must be done again.

    Example: synod jobs forget shop/nightly-report
    """

    async def work(c: Cell) -> JobStatus:
        return await forget(c, name, app)

    job = with_cell(cell, timeout, work)
    if as_json:
        print_json({"app": job.app, "name": job.name})


@jobs.command("adopt")
@argument("name", "NAME", "the job to adopt; defaults to all jobs of the application", required=False)
@option("--app", metavar="NAME", required=True, about="the application whose jobs move to this environment")
@flag("--force", about="adopt the jobs even if processes of the application are still running")
@cell_options()
def jobs_adopt(name: str | None, app: str, force: bool, cell: str, as_json: bool, timeout: float) -> None:
    """Transfer job records to this SYNOD_ENV.

    Use it after you rename an environment, or move it to a chroot. Finished revisions stay finished. Stop the previous
    environment's processes first.

    Example: synod jobs adopt --app shop
    """
    environment = current_environment()
    names = with_cell(cell, timeout, lambda c: adopt(c, app, name, environment, force=force))
    if as_json:
        print_json({"app": app, "environment": environment, "jobs": names})
    else:
        owner = f"with SYNOD_ENV={environment}" if environment else "without SYNOD_ENV"
        print("\n".join(f"{app}/{job} now belongs to processes {owner}" for job in names))


@dataclass(frozen=True)
class JobStatus:
    """The state of a job, as it is stored in the cell.

    Attributes:
        app: the application's name.
        znode: the last component of the record's path.
        record: the job's record.
        version: the version of the record's znode.
        is_running: whether a process is currently running the job.
    """

    app: str
    znode: str
    record: JobRecord
    version: int
    is_running: bool

    @property
    def name(self) -> str:
        """Its name for people."""
        return shown(self.znode)

    @property
    def path(self) -> str:
        """The path of its record."""
        return f"{JOBS_PATH}/{self.app}/{self.znode}"

    @property
    def outcome(self) -> str:
        """Of the last run; `running` while it lasts."""
        if self.is_running:
            return "running"
        return "interrupted" if self.record.is_interrupted else self.record.state

    def next_due(self, now: float) -> float | None:
        """Return the next tick after this moment; None if the job has no schedule."""
        try:
            schedule = parse_schedule(self.record.schedule, self.znode)
        except (BadArguments, ValueError):  # of another release
            return None
        due = math.inf if schedule is None else schedule.after(now)
        return due if due < math.inf else None


async def find_jobs(cell: Cell, app: str | None) -> list[JobStatus]:
    """Return all jobs in order, or those of one application."""
    apps = [app] if app is not None else await _children(cell, JOBS_PATH)
    names = [
        (app, name) for app in apps for name in await _children(cell, f"{JOBS_PATH}/{app}") if not name.startswith(".")
    ]
    found: list[JobStatus] = []
    for first in range(0, len(names), CONCURRENT_READS_MAX):
        some = names[first : first + CONCURRENT_READS_MAX]
        found += [job for job in await asyncio.gather(*(_read(cell, *name) for name in some)) if job is not None]
    return sorted(found, key=lambda job: (job.app, job.name))


async def _children(cell: Cell, path: str) -> list[str]:
    try:
        return await cell.children(path)
    except NoNode:
        return []


async def _read(cell: Cell, app: str, znode: str) -> JobStatus | None:
    """Return a job; None if the znode is something else, or has no record yet."""
    path = f"{JOBS_PATH}/{app}/{znode}"
    try:
        data, stat = await cell.get(path)
        record = JobRecord.decode(data, path)
    except (NoNode, UserError):
        return None
    if record.state == "new" and not record.schedule:
        return None
    return JobStatus(app, znode, record, stat.version, await _is_running(cell, path, record, stat))


async def _is_running(cell: Cell, path: str, record: JobRecord, stat: Stat) -> bool:
    if record.schedule == LEADER:  # the directory of the election stays
        return bool(await _children(cell, f"{path}/{LEADER}"))
    return stat.children_count > 0


def show_jobs(jobs: list[JobStatus], *, as_json: bool) -> None:
    """Print the jobs as a table, or as JSON."""
    now = time.time()
    if as_json:
        print_json({"jobs": [_document(job, now) for job in jobs]})
        return
    if not jobs:
        print("no job has run yet")
        return
    print("\n".join(format_table([_TITLES, *(_row(job, now) for job in jobs)])))


def _row(job: JobStatus, now: float) -> tuple[str, ...]:
    record = job.record
    has_run = record.state != "new"
    outcome = f"failed: {record.error[:ERROR_CHARS_MAX]}" if job.outcome == "failed" else job.outcome
    took = f"{now - record.began:.0f} s" if job.is_running else f"{record.took:g} s"
    due = job.next_due(now)
    is_frequent = (
        due is not None and (job.next_due(due) or math.inf) - due < 60
    )  # minutes would not tell its runs apart
    pattern = "%Y-%m-%d %H:%M:%S" if is_frequent else "%Y-%m-%d %H:%M"
    return (
        record.schedule,
        _local(due, pattern),
        _local(record.due, pattern) if has_run else "",
        outcome,
        took if has_run and job.outcome != "interrupted" else "",
        record.by,
        f"{job.app}/{job.name}",
    )


def _local(moment: float | None, pattern: str) -> str:
    return "" if moment is None else datetime.fromtimestamp(moment).astimezone().strftime(pattern)


def _document(job: JobStatus, now: float) -> dict[str, Any]:
    record = job.record
    has_run = record.state != "new"
    return {
        "app": job.app,
        "name": job.name,
        "schedule": record.schedule,
        "next": _utc(job.next_due(now)),
        "last": _utc(record.due) if has_run else None,
        "outcome": job.outcome,
        "began": _utc(record.began) if has_run else None,
        "took": record.took,
        "error": record.error,
        "starts": record.starts,
        "by": record.by,
        "revision": record.revision,
    }


def _utc(moment: float | None) -> str | None:
    return None if moment is None else datetime.fromtimestamp(moment, UTC).isoformat()


async def adopt(cell: Cell, app: str, name: str | None, environment: str, *, force: bool = False) -> list[str]:
    """Make an environment the owner of an application's jobs, or of one of them, and return their names.

    Raises:
        NoNode: there is no such job.
        NotEmpty: a process of another environment is running one of them or, without `force`, processes of the application
            are still up; nothing was changed.
    """
    found = [job for job in await find_jobs(cell, app) if name in (None, job.name, job.znode, f"{app}/{job.name}")]
    if not found:
        raise NoNode(f"{app} has no such job. Nothing was changed. Run `synod jobs` to list the jobs.")
    foreign = [job for job in found if job.record.environment not in (None, environment)]
    for job in foreign:
        if job.is_running:  # its outcome would restore the owner
            raise NotEmpty(f"{job.record.by} is running {job.name!r}. Nothing was changed. Stop that process first.")
    if foreign and not force and await _children(cell, f"{JOBS_PATH}/{app}/{MEMBERS}"):
        raise NotEmpty(
            f"processes of {app} are still running, and those with SYNOD_ENV={foreign[0].record.environment!r} "
            "would lose their jobs. Nothing was changed. If that environment is in use, give yours a chroot "
            "instead, as in SYNOD_CELL=host:2181/staging. Otherwise, stop its processes first, or add --force."
        )
    for job in found:
        await _set_environment(cell, job.path, environment)
    if name is None:
        with contextlib.suppress(NoNode):  # only Celery beat owns a whole directory
            await cell.set(f"{JOBS_PATH}/{app}/.environment", environment.encode(errors="surrogateescape"))
    return [job.name for job in found]


async def _set_environment(cell: Cell, path: str, environment: str) -> None:
    while True:
        with contextlib.suppress(BadVersion):
            data, stat = await cell.get(path)
            await cell.set(
                path, replace(JobRecord.decode(data, path), environment=environment).encode(), version=stat.version
            )
            return


async def forget(cell: Cell, name: str, app: str | None) -> JobStatus:
    """Delete the record of a job, and return what it was.

    Raises:
        NoNode: there is no such job.
        NotEmpty: it runs; nothing was deleted.
        UserError: several applications have one of this name.
    """
    found = [job for job in await find_jobs(cell, app) if name in (job.name, job.znode, f"{job.app}/{job.name}")]
    if not found:
        raise NoNode(f"no job is called {name!r}. Nothing was deleted. Run `synod jobs` to list the jobs.")
    if len(found) > 1:
        apps = ", ".join(job.app for job in found)
        raise UserError(
            f"several applications have a job {name!r} ({apps}). Nothing was deleted. Choose one with --app."
        )
    [job] = found
    below = [Delete(f"{job.path}/{name}") for name in await _children(cell, job.path) if name == LEADER]
    try:
        await cell.multi([*below, Delete(job.path, job.version)])
    except NotEmpty:
        raise NotEmpty(
            f"{name!r} is currently running on {job.record.by}. Nothing was deleted. Stop it first, or wait for it "
            "to finish."
        ) from None
    return job
