"""The commands for jobs that run once in the cluster: `synod once`, `synod cron`, `synod jobs`."""

from __future__ import annotations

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
    cell_option,
    cell_options,
    option,
    session_timeout_option,
    timeout_option,
)
from ._output import print_json, report_errors

if TYPE_CHECKING:
    from synod.client import Cell

_name = option("--name", metavar="NAME", about="names the job in the cell; by default its command")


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
@_name
@app_option
@cell_option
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
    while this one waited.

    Example: synod once --revision "$(git rev-parse HEAD)" -- ./migrate.sh
    """
    with report_errors():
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
@_name
@app_option
@cell_option
@timeout_option()
@session_timeout_option
def cron_(
    schedule: str | None,
    command: tuple[str, ...],
    tz: str,
    file: str | None,
    name: str | None,
    app: str,
    cell: str,
    timeout: float,
    session_timeout: float,
) -> None:
    """Run a command on a schedule, each time on one host.

    Start it on every host. It stays in the foreground until SIGTERM.

    The time at which the run was due is in SYNOD_DUE, and its token in SYNOD_FENCING_TOKEN.

    Example: synod cron "0 3 * * *" --tz Europe/Berlin -- ./nightly.sh
    """
    with report_errors():
        from ._crontab import Entry, read_crontab

        if file is not None:
            if schedule is not None or name is not None:
                raise UserError(
                    "--file has schedules and commands; nothing was started: leave out the others and --name"
                )
            try:
                entries = read_crontab(Path(file).read_text(), tz)
            except (OSError, ValueError) as failure:
                raise UserError(f"{file} cannot be read: {getattr(failure, 'strerror', None) or failure}") from failure
            if not entries:
                raise UserError(f"{file} has no command; nothing was started")
        elif schedule is None:
            raise UserError("`synod cron` wants a SCHEDULE and a COMMAND, or --file; nothing was started")
        else:
            from ._job_names import name_of

            words = words_of(command, "synod cron", "SCHEDULE")
            named = name_of(words) if name is None else name
            entries = [Entry(name=named, schedule=schedule, tz=tz, words=tuple(words))]
        import asyncio

        from ._cron import run_cron

        session_timeout_ms = round(session_timeout * 1000)
        raise SystemExit(
            asyncio.run(run_cron(cell, entries, app=app, timeout=timeout, session_timeout_ms=session_timeout_ms))
        )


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
    with report_errors():
        if context.invoked_subcommand is not None:
            given = [
                p for p in context.params if context.get_parameter_source(p) is click.core.ParameterSource.COMMANDLINE
            ]
            if given:
                raise UserError(
                    f"options of `synod jobs {context.invoked_subcommand}` come behind it; nothing was changed"
                )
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
    with report_errors():
        from ._jobs import Known, forget
        from ._run import with_cell

        async def work(c: Cell) -> Known:
            return await forget(c, name, app)

        job = with_cell(cell, timeout, work)
        if as_json:
            print_json({"app": job.app, "name": job.name})


COMMANDS: Final = (once, cron_)
GROUPS: Final = (jobs,)
