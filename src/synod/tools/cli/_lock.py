"""`synod lock`: the options for running a command under a lock."""

import asyncio

import click

from synod.tools.guarded import run_locked

from ._connect import explain_delay
from ._options import OptionsAround, Seconds, argument, cell_option, flag, option, session_timeout_option, words_of
from ._output import print_error


@click.command(cls=OptionsAround, context_settings={"allow_interspersed_args": False})
@argument("path", "PATH", "the lock's path, such as /locks/backup")
@argument("command", "-- COMMAND...", nargs=-1, required=True)
@cell_option
@option(
    "--timeout",
    type=Seconds(),
    metavar="SECONDS",
    about="how long to wait for the cell and the lock; by default 10 s for the cell, and no limit for the lock",
)
@flag("--try", "try_", about="fail immediately if the lock is held")
@option(
    "-E",
    "code",
    type=click.IntRange(0, 255),
    metavar="N",
    default=3,
    about="the exit code to use if the lock was not acquired, or was lost",
)
@option(
    "--at-least",
    type=Seconds(is_finite=True),
    metavar="SECONDS",
    default=0.0,
    about="hold the lock for at least this long, even if the command exits sooner",
)
@session_timeout_option
def lock(
    path: str,
    command: tuple[str, ...],
    cell: str,
    timeout: float | None,
    try_: bool,
    code: int,
    at_least: float,
    session_timeout: float,
) -> None:
    """Run a command while holding a distributed lock.

    The command gets the lock's fencing token in SYNOD_FENCING_TOKEN. If the lock cannot be kept, the command is stopped
    (SIGTERM, then SIGKILL) before another client can acquire the lock.
    Raise --session-timeout to tolerate longer network outages, at the cost of a slower takeover after a crash.

    Child processes are stopped too, even in another process group or session, because they inherit SYNOD_LOCK_RUNS. A
    daemon that clears its environment is not found, and keeps running. To start a service that should outlive the
    lock, run `env -u SYNOD_LOCK_RUNS setsid -f COMMAND`.

    The command is also stopped if synod itself is killed. synod cannot stop work that the command hands to `docker run`,
    `ssh`, `systemd-run` or `at`. It cannot stop a command under sudo either, so put sudo before synod.

    With --try and --at-least, a short command that all hosts start at the same time runs only once, provided that their
    clocks differ by less than --at-least. The lock also excludes `cell.lock` and kazoo's lock on the same path, but not
    Curator's lock.

    Example: synod lock --timeout 30 /locks/backup -- ./backup.sh
    """
    words = words_of(command, "synod lock", "PATH")

    raise SystemExit(
        asyncio.run(
            run_locked(
                cell,
                path,
                words,
                timeout=timeout,
                blocking=not try_,
                failure_code=code,
                session_timeout_ms=round(session_timeout * 1000),
                at_least=at_least,
                warn=print_error,
                explain_delay=explain_delay,
            )
        )
    )
