"""The root of the `synod` command: the table of its subcommands, and the messages for usage errors.

A subcommand's module is imported only when that subcommand is selected, so a command pays only for its own imports. To add a
command, declare it in a module of its own and list it in `SUBCOMMANDS`.
"""

from __future__ import annotations

import signal
from collections.abc import Iterator, Mapping
from importlib import import_module
from typing import Final, NamedTuple

import click

from synod import __version__
from synod._platform import IS_POSIX, signals
from synod.base import UserError, is_compiled

from ._options import Group, flag
from ._output import INTERRUPTED, USER, print_error, report_errors


class Subcommand(NamedTuple):
    """The location and summary of a subcommand, which are known without importing it.

    Attributes:
        target: `module:name` of the click command, in this package.
        summary: the first line of its docstring, for `synod --help`. A test compares the two.
        hidden: whether `synod --help` omits it.
    """

    target: str
    summary: str
    hidden: bool = False


SUBCOMMANDS: Final = {
    "format": Subcommand("_format:format_", "Format a replica's data directory before its first start."),
    "serve": Subcommand("_serve_command:serve", "Run one replica in the foreground, until SIGTERM."),
    "stoppable": Subcommand("_stoppable:stoppable", "Check that a replica can be stopped."),
    "up": Subcommand("_up:up", "Run a local cell, and stop it with Ctrl-C."),
    "init": Subcommand("_init:init", "Prepare a cell on several machines."),
    "install": Subcommand("_install:install_command", "Make this machine a replica that systemd runs."),
    "get": Subcommand("_znodes:get", "Print a znode's value, with a newline at the end."),
    "set": Subcommand("_znodes:set_", "Replace a znode's value."),
    "create": Subcommand("_znodes:create", "Create a znode and print its path. An ephemeral one lives until Ctrl-C."),
    "ls": Subcommand("_znodes:list_", "List a znode's children."),
    "rm": Subcommand("_znodes:remove", "Delete a znode."),
    "status": Subcommand("_status:status", "Show role, progress and last election of each replica."),
    "transfer-leader": Subcommand("_transfer_leader:transfer_leader", "Make another replica the leader."),
    "backup": Subcommand("_backup:backup", "Write the state of a running cell to one file."),
    "restore": Subcommand("_restore:restore", "Restore a backup as a new cell, or into a running one."),
    "verify": Subcommand("_verify:verify_command", "Check a backup, or a data directory that is not in use."),
    "locks": Subcommand("_locks:locks", "Show locks, their holders and waiting clients."),
    "services": Subcommand("_services:services", "Show the instances of each service, and their shares."),
    "plan": Subcommand("_plan:plan", "Say how many replicas a cell needs, and where."),
    "lock": Subcommand("_lock:lock", "Run a command while holding a lock."),
    "once": Subcommand("_once:once", "Run a command on one host, though several start it."),
    "cron": Subcommand("_cron:cron_", "Run a command on a schedule, each time on one host."),
    "migrate": Subcommand("_migrate:migrate", "Run alembic's migrations on one host."),
    "jobs": Subcommand("_jobs:jobs", "List the jobs that run once in the cluster."),
    "run": Subcommand("_run:run_service", "Run several instances of a service with one public port."),
    "instance": Subcommand("_instance:instance", "Run one instance for `synod run`.", hidden=True),
    "routes": Subcommand("_routes:routes", "List the routes of a service with their keys."),
    "settings": Subcommand("_settings:settings", "Show and change the live settings of running programs."),
    "sim": Subcommand("_sim:sim", "Run whole cells in a simulator that injects faults."),
    "replay": Subcommand("_replay:replay", "Replay a replica's recording and compare every output."),
    "demo": Subcommand("_demo:demo", "Run a cell and a service under load, and audit them."),
    "torment": Subcommand("_torment:torment", "Inject faults into a real cell under load."),
    "user": Subcommand("_user:user", "Manage users that log in with a name and a token."),
    "certs": Subcommand("_certs:certs", "Issue, renew and check the certificates of a cell."),
    "member": Subcommand("_member:member", "Show and change the members of a cell, one at a time."),
}
"""In the order of `synod --help`."""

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


class _LazyCommands(Mapping[str, click.Command]):
    """The subcommands by name. Looking one up imports its module."""

    def __getitem__(self, name: str) -> click.Command:
        module, _, attribute = SUBCOMMANDS[name].target.partition(":")
        command: click.Command = getattr(import_module(f".{module}", __package__), attribute)
        return command

    def __iter__(self) -> Iterator[str]:
        return iter(SUBCOMMANDS)

    def __len__(self) -> int:
        return len(SUBCOMMANDS)


class _Root(Group):
    """The group of all subcommands, which imports at most the selected one."""

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Import a subcommand. The platform is checked first, because some modules cannot be imported on Windows."""
        if cmd_name not in SUBCOMMANDS:
            return None
        with report_errors():
            if not IS_POSIX and cmd_name not in _ON_WINDOWS:
                if ctx.resilient_parsing:  # shell completion
                    return None
                instead = "serve the application with uvicorn, or use WSL" if cmd_name == "run" else "use WSL"
                raise UserError(f"`synod {cmd_name}` needs Linux or macOS: {instead}")
            return self.commands[cmd_name]

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the subcommands from the table."""
        stubs = [click.Command(name, help=one.summary, hidden=one.hidden) for name, one in SUBCOMMANDS.items()]
        Group(commands=stubs).format_commands(ctx, formatter)


def _print_version(context: click.Context, _parameter: click.Parameter, wanted: bool) -> None:
    if wanted:
        click.echo(f"synod {__version__} ({'compiled' if is_compiled() else 'pure Python'} core)")
        context.exit()


@click.group(cls=_Root, commands=_LazyCommands(), context_settings={"help_option_names": ["-h", "--help"]})
@flag(
    "--version",
    callback=_print_version,
    is_eager=True,
    expose_value=False,
    about="print the version and which core runs",
)
def app() -> None:
    """Consensus, fenced locks and balanced requests for Python services on several machines."""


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
