"""`synod reload`: request a rolling restart, and print its result."""

import logging
from functools import partial

import click

from synod.runtime.journal import write_stderr
from synod.tools.runner import request_reload

from ._options import Command, Seconds, argument, option
from ._output import print_failure


@click.command("reload", cls=Command)
@argument("pid", "PID", "the process id of `synod run`", type=click.IntRange(1, 2**31))
@option("--timeout", type=Seconds(min=0.001), metavar="SECONDS", default=600.0, about="how long to wait for the result")
def reload_service(pid: int, timeout: float) -> None:
    """Restart the instances of `synod run`.

    This starts a rolling restart, as SIGHUP does, and waits until the old instances have exited. It shows the progress
    of instances that load their tables. The exit code is 1 if the new release does not start, if its load makes no
    progress, or if no result arrives. Run it as root, or as the user of `synod run`.

    Example: synod reload 4100
    """
    warnings: list[str] = []

    def warn(text: str) -> None:
        warnings.append(text)
        write_stderr(f"warning: {text}\n", logging.WARNING)

    try:
        failure = request_reload(pid, timeout, warn, partial(click.echo, err=True))
    except TimeoutError:
        print_failure(f"the restart has not finished after {timeout:g} s, and continues. See the log of `synod run`.")
        raise SystemExit(1) from None
    if failure is not None:
        hint = "The last warning above may give the cause. Otherwise, see" if warnings else "See"
        print_failure(f"the restart failed: {failure}. {hint} the log of `synod run`.")
        raise SystemExit(1)
    click.echo("all instances were restarted")
