"""The options for `--join` of `synod run` and `synod up`."""

import os
from collections.abc import Callable
from typing import Any

import click

from synod.base import ConfigError, UserError

from ._options import option


def _check_directory(_context: click.Context, _parameter: click.Parameter, value: str | None) -> str | None:
    if value in ("", "-"):
        raise click.BadParameter(f"{value!r} is not the name of a directory")
    return value


def join_options[F: Callable[..., Any]](command: F) -> F:
    """Declare `--join`, `--backups` and `--restore`."""
    declarations: tuple[Callable[[F], F], ...] = (
        option(
            "--join",
            envvar="SYNOD_JOIN",
            show_envvar=True,
            metavar="MACHINES",
            about="form a cell with these 1, 3, 5 or 7 machines, as HOST,HOST,... or HOST:PORT,...; needs "
            "SYNOD_SECRET or SYNOD_SECRET_FILE",
        ),
        option(
            "--backups",
            metavar="DIR",
            callback=_check_directory,
            about="with --join: back up the cell to this directory every hour; keeps a day of these backups, and then "
            "one a day for 30 days, within 20% of the disk",
        ),
        option("--restore", metavar="FILE", about="with --join: if a new cell begins, begin it from this backup"),
    )
    for declare in reversed(declarations):
        command = declare(command)
    return command


def is_given(name: str) -> bool:
    """Whether the command line has this option of the current command."""
    return click.get_current_context().get_parameter_source(name) is click.core.ParameterSource.COMMANDLINE


def refuse_options(*names: str, because: str) -> None:
    """Refuse options of the current command that would have no effect.

    Raises:
        UserError: the command line has one of them.
    """
    for parameter in click.get_current_context().command.params:
        if parameter.name in names and is_given(parameter.name):
            raise UserError(f"{parameter.opts[0]} {because}. Nothing was started.")


def refuse_empty_join() -> None:
    """Refuse a variable that a template has left empty: each machine would run a cell of its own.

    Raises:
        ConfigError: `SYNOD_JOIN` is empty.
    """
    if os.environ.get("SYNOD_JOIN") == "":
        raise ConfigError("SYNOD_JOIN is set, but empty. Set it to the machines that vote, or unset it.")
