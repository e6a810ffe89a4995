"""The commands for jobs that run once in the cluster: `synod once`, `synod cron`, `synod migrate`, `synod jobs`."""

from __future__ import annotations

import os
import traceback
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from synod.base import UserError

from ._lock_command import OptionsAround, words_of
from ._options import (
    Command,
    Group,
    Seconds,
    app_option,
    argument,
    cell_options,
    cell_or_local_option,
    flag,
    option,
    session_timeout_option,
    timeout_option,
)
from ._output import REFUSED, print_error, print_json

if TYPE_CHECKING:
    from synod.client import Cell

_REVISION_CHARS_MIN: Final = 5
"""A shorter revision may occur in a command by coincidence."""

_name = option("--name", metavar="NAME", about="names the job in the cell; by default its command")
_time_limit = option(
    "--time-limit",
    type=Seconds(),
    metavar="SECONDS",
    about="stop a run that takes longer than this, such as 30m, with SIGTERM and after 10 s SIGKILL; by default no limit",
)


@click.command(cls=Command, context_settings={"allow_interspersed_args": False})
@argument("command", "-- COMMAND...", nargs=-1, required=True)
@option(
    "--revision", metavar="TEXT", about="run it once for this text, such as a commit; other hosts wait until it is done"
)
@option(
    "--within",
    type=Seconds(is_finite=True),
    metavar="SECONDS",
    about="run it unless a host has begun it within this time before, or runs it now; other hosts do not wait",
)
@_time_limit
@_name
@app_option
@cell_or_local_option
@option(
    "--timeout",
    type=Seconds(),
    metavar="SECONDS",
    about="longest wait for the cell and other hosts; by default 10 for the cell, and no limit for hosts",
)
@option(
    "-E",
    "code",
    type=click.IntRange(0, 255),
    metavar="N",
    default=3,
    about="exit code when the cell was not reached, or contact to it was lost",
)
@session_timeout_option
def once(
    command: tuple[str, ...],
    revision: str | None,
    within: float | None,
    time_limit: float | None,
    name: str | None,
    app: str,
    cell: str,
    timeout: float | None,
    code: int,
    session_timeout: float,
) -> None:
    """Run a command on one host, though several start it.

    It runs once for each revision, or once within a time, as in a crontab with `--within 1h`.

    The exit code is that of the command, and 0 if nothing was left to do. It is 1 if another host has failed for this revision
    while this one waited, and 124 if the command was stopped at its time limit.

    Example: synod once --revision "$(git rev-parse HEAD)" -- ./migrate.sh
    """
    words = words_of(command, "synod once", "COMMAND")
    if (revision is None) == (within is None):
        raise UserError("`synod once` wants --revision or --within, and not both; nothing was run")
    if revision is not None and not revision.strip():
        raise UserError("--revision is empty: has the command failed that prints it? Nothing was run")
    if within == 0:
        raise UserError("--within is a time above 0, such as 1h; nothing was run")
    import asyncio

    from ._job_names import name_of
    from ._once import run_once
    from ._time_limit import time_limit_of

    if name is None and revision is not None and len(revision) >= _REVISION_CHARS_MIN and revision in name_of(words):
        print_error(
            "the command contains the revision, so each release is a separate job: its record stays in the cell, and "
            "releases do not wait for each other. Add a --name with the next release"
        )

    raise SystemExit(
        asyncio.run(
            run_once(
                cell,
                name_of(words) if name is None else name,
                words,
                app=app,
                revision=revision,
                within=within or 0.0,
                timeout=timeout,
                failure_code=code,
                session_timeout_ms=round(session_timeout * 1000),
                time_limit=time_limit_of(time_limit),
            )
        )
    )


@click.command("cron", cls=OptionsAround, context_settings={"allow_interspersed_args": False})
@argument(
    "schedule", "SCHEDULE", "minute, hour, day, month and weekday in quotes, or a name such as @daily", required=False
)
@argument("command", "-- COMMAND...", nargs=-1)
@option("--tz", metavar="ZONE", default="UTC", about="time zone of the schedule, such as Europe/Berlin")
@option("--file", metavar="CRONTAB", about="read schedules and commands from a file, as `crontab -l` prints it")
@flag("--check", about="only check the schedules, and print when each is due next")
@_time_limit
@_name
@app_option
@cell_or_local_option
@timeout_option()
@session_timeout_option
def cron_(
    schedule: str | None,
    command: tuple[str, ...],
    tz: str,
    file: str | None,
    check: bool,
    time_limit: float | None,
    name: str | None,
    app: str,
    cell: str,
    timeout: float,
    session_timeout: float,
) -> None:
    """Run a command on a schedule, each time on one host.

    Start it on every host. It stays in the foreground until SIGTERM. SIGHUP reloads the file, and lets running
    commands finish.

    The time at which the run was due is in SYNOD_DUE, and its token in SYNOD_FENCING_TOKEN.

    Example: synod cron "0 3 * * *" --tz Europe/Berlin -- ./nightly.sh
    """
    import asyncio

    from ._cron import print_entries, run_cron
    from ._crontab import Entry, load_crontab, zone_warning
    from ._job_names import name_of
    from ._time_limit import time_limit_of

    limit = time_limit_of(time_limit)
    is_tz_given = click.get_current_context().get_parameter_source("tz") is not click.core.ParameterSource.DEFAULT

    def reread() -> list[Entry]:
        if file is None or (Path(file).exists() and not Path(file).is_file()):
            raise UserError(
                "SIGHUP reloads a regular file that --file names; restart this command to change its schedule"
            )
        return load_crontab(file, tz if is_tz_given else None, time_limit=limit, warn=print_error)

    if file is not None:
        if schedule is not None or name is not None:
            raise UserError("--file has schedules and commands; nothing was started: leave out the others and --name")
        entries = load_crontab(file, tz if is_tz_given else None, time_limit=limit, warn=print_error)
    elif schedule is None:
        raise UserError("`synod cron` wants a SCHEDULE and a COMMAND, or --file; nothing was started")
    else:
        words = words_of(command, "synod cron", "SCHEDULE")
        named = name_of(words) if name is None else name
        entries = [Entry(name=named, schedule=schedule, tz=tz, words=tuple(words), time_limit=limit)]
        if not is_tz_given and (warning := zone_warning(schedule, os.environ.get("TZ"))):
            print_error(warning)
    if check:
        print_entries(entries)
        return
    session_timeout_ms = round(session_timeout * 1000)
    running = run_cron(cell, entries, reread=reread, app=app, timeout=timeout, session_timeout_ms=session_timeout_ms)
    raise SystemExit(asyncio.run(running))


@click.command(cls=Command)
@option("-c", "--alembic-config", "config", metavar="FILE", default="alembic.ini", about="alembic's configuration")
@option(
    "--wait", type=Seconds(), metavar="SECONDS", default=3600.0, about="longest wait for another host that migrates"
)
@option("--lock", metavar="PATH", about="path of the lock; by default derived from the project's first revision")
@cell_or_local_option
def migrate(config: str, wait: float, lock: str | None, cell: str) -> None:
    """Run alembic's migrations on one host.

    Each host first checks the database, and needs the cell only if a revision is missing. Then one host migrates while the
    others wait.

    Example: synod migrate -c alembic.ini
    """
    from synod.framework.jobs import migrate_once

    from ._job_log import printed

    try:
        with printed():
            has_migrated = migrate_once(config, cell=cell, lock=lock, wait=wait)
    except (
        OSError
    ):  # from the database driver; `report_errors` would take a broken pipe for a closed stdout, and exit with 0
        traceback.print_exc()
        raise SystemExit(REFUSED) from None
    print("migrated the database" if has_migrated else "no migration was needed")


_any_app = option("--app", metavar="NAME", about="only jobs of this application")


@click.group(cls=Group, invoke_without_command=True)
@_any_app
@cell_options()
@click.pass_context
def jobs(context: click.Context, app: str | None, cell: str, as_json: bool, timeout: float) -> None:
    """List the jobs that run once in the cluster.

    Shows when each is due, and the outcome of its last run.

    Times are those of this machine's zone; with --json they are in UTC.

    Example: synod jobs --app shop
    """
    if context.invoked_subcommand is not None:
        given = [p for p in context.params if context.get_parameter_source(p) is click.core.ParameterSource.COMMANDLINE]
        if given:
            raise UserError(f"options of `synod jobs {context.invoked_subcommand}` come behind it; nothing was changed")
        return
    from ._jobs import find_jobs, show_jobs
    from ._run import with_cell

    show_jobs(with_cell(cell, timeout, lambda c: find_jobs(c, app)), as_json=as_json)


@jobs.command("forget")
@argument("name", "NAME", "of the job, as `synod jobs` shows it")
@_any_app
@cell_options()
def jobs_forget(name: str, app: str | None, cell: str, as_json: bool, timeout: float) -> None:
    """Delete the cell's record of a job.

    Use it for a job that no longer exists, or whose work must be done again.

    Example: synod jobs forget shop/nightly-report
    """
    from ._jobs import Known, forget
    from ._run import with_cell

    async def work(c: Cell) -> Known:
        return await forget(c, name, app)

    job = with_cell(cell, timeout, work)
    if as_json:
        print_json({"app": job.app, "name": job.name})


@jobs.command("adopt")
@argument("name", "NAME", "of one job; by default all jobs of the application", required=False)
@option("--app", metavar="NAME", required=True, about="the application whose jobs change their environment")
@flag("--force", about="also while processes of the application are up")
@cell_options()
def jobs_adopt(name: str | None, app: str, force: bool, cell: str, as_json: bool, timeout: float) -> None:
    """Transfer job records to this SYNOD_ENV.

    Use it after an environment was renamed, or has moved to a chroot. Finished revisions still count. Stop the processes of
    the previous environment first.

    Example: synod jobs adopt --app shop
    """
    from synod.client import current_environment

    from ._jobs import adopt
    from ._run import with_cell

    environment = current_environment()
    names = with_cell(cell, timeout, lambda c: adopt(c, app, name, environment, force=force))
    if as_json:
        print_json({"app": app, "environment": environment, "jobs": names})
    else:
        owner = f"with SYNOD_ENV={environment}" if environment else "without SYNOD_ENV"
        print("\n".join(f"{app}/{job} now belongs to processes {owner}" for job in names))


COMMANDS: Final = (once, cron_, migrate)
GROUPS: Final = (jobs,)
