"""The reference of the commands, from their help texts."""

from __future__ import annotations

from collections.abc import Iterator

import click

from synod.tools.cli._app import SECTION_NOTES, SECTIONS, app
from synod.tools.cli._json_keys import JSON_KEYS
from synod.tools.cli._options import Command

from .markup import code, document, prose, table

SHARED_OPTIONS = ("--cell", "--timeout", "--json")


def commands() -> str:
    """Return every command with its arguments, options and JSON keys, grouped as in `synod --help`.

    The text begins with the table of shared options, which ends the written section about them.
    """
    shared = _shared_rows()
    blocks = [_option_table("Options", shared)]
    for title, names in SECTIONS.items():
        blocks += [f"## {title}", prose(SECTION_NOTES.get(title, ""))]
        for name in names:
            for path, command in runnable(name, app.commands[name]):
                blocks += _section(path, command, shared)
    return document(blocks)


def runnable(path: str, command: Command) -> Iterator[tuple[str, Command]]:
    """Yield a command and its subcommands, as far as a user can run them."""
    if isinstance(command, click.Group):
        if command.invoke_without_command:
            yield path, command
        for name, subcommand in command.commands.items():
            yield from runnable(f"{path} {name}", subcommand)
    elif not command.hidden:
        yield path, command


def _shared_rows() -> list[tuple[str, str]]:
    """Return the help of the shared options, from a command that has all of them in their usual form."""
    command = app.commands["ls"]
    rows = command.help_sections(click.Context(command, help_option_names=[]))["Options"]
    return [(typed, text) for typed, text in rows if typed.split()[0] in SHARED_OPTIONS]


def _option_table(title: str, rows: list[tuple[str, str]]) -> str:
    return table([title, "Description"], [(f"`{typed}`", text) for typed, text in rows])


def _section(path: str, command: Command, shared: list[tuple[str, str]]) -> Iterator[str]:
    """Yield the blocks of one command. A shared option is only named, unless its help or default differs here."""
    context = click.Context(command, help_option_names=[])
    about, _, example = (command.help or "").replace("\b", "").partition("Example: ")
    yield f"### `synod {path}`"
    yield from map(prose, about.split("\n\n"))
    yield f"Usage: `synod {path} {' '.join(command.collect_usage_pieces(context))}`"
    yield f"```sh\n{' '.join(example.split())}\n```"
    shared_names = []
    for title, rows in command.help_sections(context).items():
        shared_names += [typed.split()[0] for typed, text in rows if (typed, text) in shared]
        if own_rows := [row for row in rows if row not in shared]:
            yield _option_table(title, own_rows)
    if shared_names:
        yield f"[Shared options](#shared-options): {code(shared_names)}"
    if path in JSON_KEYS:
        yield f"**JSON output:** {prose(JSON_KEYS[path])}"
