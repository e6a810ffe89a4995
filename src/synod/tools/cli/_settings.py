"""`synod settings`: show, change and roll back dynamic configuration. A running instance validates each version first."""

import json
import os
import sys
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Any

import click

from synod.base import UserError, printable
from synod.formats.settings import paths
from synod.runtime.files import MIB, read_file, read_stream
lazy from synod.client import Cell
lazy from synod.framework.settings import Editor, Typed, Version, parse_file, running_environments, try_elsewhere

from ._operator_name import operator_name
from ._options import Command, Group, argument, cell_options, flag, option
from ._output import print_json
lazy from ._connect import with_cell
lazy from ._dashboard import show
lazy from ._settings_list import fetch_settings, settings_text

_FILE_BYTES_MAX = 4 * MIB
"""A version has at most 1 MiB. Its file may be indented, or saved as UTF-16."""

_environment = option(
    "--env", "environment", metavar="NAME", default="", about="change the values only for instances with this SYNOD_ENV"
)


_path = argument("path", "PATH", "the path of the settings, such as /settings/shop")


_why = option("--why", metavar="TEXT", default="", about="the reason, which is recorded in the history")


@click.group(cls=Group)
def settings() -> None:
    """Show and change dynamic configuration.

    Example: synod settings set /settings/shop discount=10
    """


@settings.command("list", cls=Command)
@argument("path", "PATH", "list only the settings at or below this path", required=False)
@cell_options()
def list_(path: str | None, cell: str, as_json: bool, timeout: float) -> None:
    """List all settings with their types and defaults.

    Shows each field of the settings below /settings, and its published value if it has one.

    Example: synod settings list
    """
    show(partial(fetch_settings, cell, path or "", timeout), settings_text, as_json=as_json, watch=False)


@settings.command("get", cls=Command)
@_path
@cell_options()
def get(path: str, cell: str, as_json: bool, timeout: float) -> None:
    """Show the current settings.

    Also shows when they were published. Settings that are not shown have their default values.

    To copy the settings of staging to its new chroot, pipe the output of --json through `jq .values` into
    `synod settings set PATH --file - --cell HOSTS/staging`. Then do the same with `jq .environments.staging`.

    Example: synod settings get /settings/shop
    """

    async def read(editor: Editor) -> Version:
        return await editor.read()

    _show([_with_editor(cell, timeout, path, read)], as_json=as_json, is_one=True)


@settings.command("set", cls=Command)
@_path
@argument(
    "changes",
    "NAME=VALUE...",
    "the new values, as JSON or plain strings; pool.size=5 changes one field of a nested setting",
    nargs=-1,
)
@option("--file", metavar="FILE", about="read values from a JSON, YAML or TOML file; - is standard input")
@option("--reset", metavar="NAME", multiple=True, about="reset this setting to its default; can be repeated")
@flag("--force", about="publish names even if they look misspelled, such as the settings of a future release")
@_environment
@_why
@cell_options()
def set_(
    path: str,
    changes: tuple[str, ...],
    file: str | None,
    reset: tuple[str, ...],
    force: bool,
    environment: str,
    why: str,
    cell: str,
    as_json: bool,
    timeout: float,
) -> None:
    """Change settings for all running instances.

    One running instance validates the new values first. If your class rejects a value, you get the class's error
    message. A name that looks misspelled is rejected with a suggestion. If no instance is running, only the names are
    checked, and the command publishes the change and reports that the values were not checked.

    A dotted name, such as pool.max_total, changes or resets one value inside a nested model, a dictionary or a list. A
    name without dots replaces the whole field, and values that its JSON omits get the defaults of the nested class.
    Each top-level key of --file acts like a name on the command line.

    An unknown name that resembles no existing field, at any depth, is published with a warning. The command also warns
    if no running instance has the environment in --env or, without --env, if SYNOD_ENV in your shell differs from that
    of a running instance.

    Example: synod settings set /settings/shop discount=10 --why "January sale"
    """
    values = {**(_read(file) if file is not None else {}), **dict(map(_value, changes))}
    if not values and not reset:
        raise UserError("specify a value, as in discount=10, or --reset discount. Nothing was changed.")

    async def change(editor: Editor) -> Version:
        return await editor.change(
            values, reset=reset, environment=environment, why=why, by=operator_name(), force=force
        )

    _show([_with_editor(cell, timeout, path, change, environment=environment)], as_json=as_json, is_one=True)


@settings.command("history", cls=Command)
@_path
@cell_options()
def history(path: str, cell: str, as_json: bool, timeout: float) -> None:
    """Show the last 100 versions, newest first.

    Example: synod settings history /settings/shop
    """

    async def read(editor: Editor) -> list[Version]:
        return await editor.history()

    _show(_with_editor(cell, timeout, path, read), as_json=as_json, is_one=False)


@settings.command("back", cls=Command)
@_path
@argument("version", "VERSION", "the version to roll back to", type=int)
@_why
@cell_options()
def back(path: str, version: int, why: str, cell: str, as_json: bool, timeout: float) -> None:
    """Roll back to an earlier version.

    Publishes that version's values as a new version.

    Example: synod settings back /settings/shop 17
    """

    async def go_back(editor: Editor) -> Version:
        return await editor.back_to(version, why=why, by=operator_name())

    _show([_with_editor(cell, timeout, path, go_back)], as_json=as_json, is_one=True)


def _value(text: str) -> tuple[str, Any]:
    name, found, value = text.partition("=")
    if not found or not name:
        raise UserError(f"a change must be NAME=VALUE, got {text!r}. Nothing was changed.")
    return name, Typed(value)


def _read(file: str) -> dict[str, Any]:
    name = "standard input" if file == "-" else file
    try:
        data = read_stream(sys.stdin.buffer, _FILE_BYTES_MAX) if file == "-" else read_file(file, _FILE_BYTES_MAX)
    except OSError as error:
        raise UserError(f"cannot read {name}: {error.strerror}. Nothing was published.") from None
    return parse_file(data, name)


def _scope_warning(environment: str, running: set[str]) -> str:
    """Return a warning if a change for this environment ("" is all) probably reaches other instances than the user meant."""
    own = os.environ.get("SYNOD_ENV", "")
    if environment and running and environment not in running:
        names = ", ".join(map(repr, sorted(running)))
        return (
            f"no running instance has SYNOD_ENV={environment!r}, so the change affects none of them; they have {names}"
        )
    if not environment and own and running - {own}:
        names = ", ".join(map(repr, sorted(running - {own})))
        return (
            f"the change also applies to the instances with SYNOD_ENV={names}, because this command ignores SYNOD_ENV. "
            f"If it was meant for {own} only, undo it with `synod settings back`, and repeat it with --env {own}"
        )
    return ""


def _with_editor[T](
    hosts: str, timeout: float, path: str, work: Callable[[Editor], Awaitable[T]], *, environment: str | None = None
) -> T:
    """Call a function with an editor whose versions a running instance tries. `environment` is the `--env` of a change."""

    async def connected(cell: Cell) -> T:
        async def check(version: Version) -> None:
            tried = await try_elsewhere(cell, path, version)
            if tried is None:
                sys.stderr.write(
                    "synod: no instance is running, so the values were not validated. If one should be running, "
                    f"check the path ({path}) and the chroot ({cell.chroot or 'none'})\n"
                )
            elif tried.unknown:
                names = ", ".join(tried.unknown)
                sys.stderr.write(
                    f"synod: {tried.by} does not know {names}; only a different version of the application could "
                    "use that\n"
                )

        warning = "" if environment is None else _scope_warning(environment, await running_environments(cell, path))
        result = await work(Editor(cell, path, check))
        if warning:
            sys.stderr.write(f"synod: {warning}\n")
        return result

    return with_cell(hosts, timeout, connected)


def _show(versions: Iterable[Version], *, as_json: bool, is_one: bool) -> None:
    if as_json:
        documents = [json.loads(version.encode()) for version in versions]
        print_json(documents[0] if is_one else {"versions": documents})
        return
    for version in versions:
        since = f", since {version.at} by {version.by}" if version.at else ""
        print(printable(f"version {version.version}{since}{f': {version.why}' if version.why else ''}"))
        for environment, values in (("", version.values), *sorted(version.environments.items())):
            for name, value in sorted(values.items()):
                where = f"  (only {environment})" if environment else ""
                shown = name if "~" in name else paths.dotted(name)
                print(printable(f"  {shown} = {json.dumps(value, ensure_ascii=False)}{where}"))
