"""The `synod` command with all its subcommands, and the messages for usage errors."""

from __future__ import annotations

import signal

import click

from synod import __version__
from synod._platform import IS_POSIX, signals
from synod.base import UserError, is_compiled

from . import _cell_commands as of_cells
from . import _evidence_commands as of_evidence
from . import _job_commands as of_jobs
from . import _look_commands as of_looking
from . import _machine_commands as of_machines
from . import _replica_commands as of_replicas
from . import _service_commands as of_services
from . import _settings_commands as of_settings
from . import _tree_commands as of_trees
from ._lock_command import lock
from ._member_commands import member
from ._options import Group, flag
from ._output import INTERRUPTED, USER, print_error, report_errors
from ._plan_command import plan
from ._routes_command import routes

_ON_WINDOWS = {
    "create",
    "get",
    "jobs",
    "locks",
    "ls",
    "plan",
    "rm",
    "routes",
    "services",
    "set",
    "settings",
    "status",
}
"""The commands that only query or change a cell. The others need Unix processes, signals or file locks."""


def _print_version(context: click.Context, _parameter: click.Parameter, wanted: bool) -> None:
    if wanted:
        click.echo(f"synod {__version__} ({'compiled' if is_compiled() else 'pure Python'} core)")
        context.exit()


@click.group(cls=Group, context_settings={"help_option_names": ["-h", "--help"]})
@flag(
    "--version",
    callback=_print_version,
    is_eager=True,
    expose_value=False,
    about="print the version and which core runs",
)
@click.pass_context
def app(context: click.Context) -> None:
    """Consensus, fenced locks and balanced requests for Python services on several machines."""
    if not IS_POSIX and context.invoked_subcommand not in _ON_WINDOWS:
        instead = "serve the application with uvicorn, or use WSL" if context.invoked_subcommand == "run" else "use WSL"
        raise UserError(f"`synod {context.invoked_subcommand}` needs Linux or macOS: {instead}")


for command in (
    *of_replicas.COMMANDS,
    *of_machines.COMMANDS,
    *of_trees.COMMANDS,
    *of_cells.COMMANDS,
    *of_looking.COMMANDS,
    plan,
    lock,
    *of_jobs.COMMANDS,
    *of_jobs.GROUPS,
    *of_services.COMMANDS,
    routes,
    *of_settings.GROUPS,
    *of_evidence.COMMANDS,
    *of_machines.GROUPS,
    member,
):
    app.add_command(command)


def main() -> None:
    """Run the command. A usage error prints one sentence and ends with exit code 2."""
    # A parent that ignores the signal makes its children do so, and then the kernel forgets how their children have ended.
    for number in signals("SIGCHLD"):
        if signal.getsignal(number) is signal.SIG_IGN:
            signal.signal(number, signal.SIG_DFL)
    try:
        with report_errors():
            code = app(prog_name="synod", standalone_mode=False)
    except click.UsageError as mistake:
        said = mistake.format_message().strip()
        if not said or "\n" in said or mistake.ctx is None:  # no argument at all: print the help
            mistake.show()
        elif isinstance(mistake, click.NoSuchOption) and mistake.option_name[1:2].isdigit():
            print_error(
                f"{mistake.option_name} begins with a dash; nothing was done: put `--` before it if it is a value"
            )
        else:
            print_error(f"{said.rstrip('.?')}; nothing was done: `{mistake.ctx.command_path} -h` shows how it is used")
        raise SystemExit(USER) from None
    except click.Abort:
        raise SystemExit(INTERRUPTED) from None
    raise SystemExit(code)
