"""`synod once`: the options for running a command on only one of several hosts."""

import asyncio
import sys
from typing import Final

import click

from synod.base import UserError
from synod.runtime.log_writer import write_in_thread
from synod.tools.guarded import name_of, run_once, time_limit_of

from ._connect import explain_delay
from ._options import (
    Command,
    Seconds,
    app_option,
    argument,
    cell_or_local_option,
    job_name_option,
    option,
    session_timeout_option,
    time_limit_option,
    words_of,
)
from ._output import print_error

_REVISION_CHARS_MIN: Final = 5
"""A shorter revision may occur in a command by coincidence."""


@click.command(cls=Command, context_settings={"allow_interspersed_args": False})
@argument("command", "-- COMMAND...", nargs=-1, required=True)
@option(
    "--revision",
    metavar="TEXT",
    about="run the command once for this revision, such as a commit id; other hosts wait until it has finished",
)
@option(
    "--within",
    type=Seconds(is_finite=True),
    metavar="SECONDS",
    about="skip the command if any host started it within this period, or is still running it; other hosts do not wait",
)
@time_limit_option
@job_name_option
@app_option
@cell_or_local_option
@option(
    "--timeout",
    type=Seconds(),
    metavar="SECONDS",
    about="how long to wait for the cell and for other hosts; by default 10 s for the cell, and no limit for other "
    "hosts",
)
@option(
    "-E",
    "code",
    type=click.IntRange(0, 255),
    metavar="N",
    default=3,
    about="the exit code to use if the cell is unreachable, or the connection is lost during the run",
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
    """Run a command on only one of several hosts.

    Start it on every host. With --revision, the command runs once per revision, as for a migration. With --within, it
    runs once per period, as in a crontab.

    The exit code is the command's, or 0 if another host ran it. It is 1 if this host waited for another host's run and
    that run failed, and 124 if the command was stopped at its time limit.

    With --within, this host runs nothing and exits with code 3 if its clock differs from the cell's by more than the
    period, or by more than 60 s if the period is shorter.

    If the command is not installed on this host, the exit code is 127, and another host may run it. If a host crashes
    during the run, a waiting host runs the command with --revision. With --within, the run is not repeated.

    The job's name is the command line, and every client that can read the cell sees it. Pass --name if the command
    contains a secret, or contains the revision.

    Example: synod once --revision "$(git rev-parse HEAD)" -- ./migrate.sh
    """
    words = words_of(command, "synod once", "COMMAND")
    if (revision is None) == (within is None):
        raise UserError("`synod once` needs exactly one of --revision and --within. Nothing was run.")
    if revision is not None and not revision.strip():
        raise UserError(
            "--revision is empty. Nothing was run. Check whether the command that prints the revision failed."
        )
    if within == 0:
        raise UserError("--within must be greater than 0, such as 1h. Nothing was run.")

    if name is None and revision is not None and len(revision) >= _REVISION_CHARS_MIN and revision in name_of(words):
        print_error(
            "the command contains the revision, so each release is a separate job: its record stays in the cell, "
            "and releases do not wait for each other. Add a --name with the next release."
        )

    write_in_thread(sys.stderr)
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
                warn=print_error,
                explain_delay=explain_delay,
                verbose=sys.stderr.isatty(),  # cron sends everything that is printed by mail
            )
        )
    )
