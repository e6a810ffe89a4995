"""The reference of the commands, from their help texts."""

from collections.abc import Iterator

import click

from synod.tools.cli._app import SECTION_NOTES, SECTIONS, app
from synod.tools.cli._json_keys import JSON_KEYS
from synod.tools.cli._options import Command

from .markup import code, document, entries, prose

SHARED_OPTIONS = ("--cell", "--timeout", "--json")
PLAIN_TITLES = ("Arguments", "Options")
"""These sections of a help text need no title here, because the names show what they are."""

type Row = tuple[str, str]
"""An argument or option as a user types it, and its help."""


def commands() -> str:
    """Return every command with its arguments, options and JSON keys, grouped as in `synod --help`.

    The text begins with the list of shared options, which ends the written section about them.
    """
    shared = _shared_rows()
    blocks = [_listed(shared)]
    for title, names in SECTIONS.items():
        blocks += [f"## {title}", prose(SECTION_NOTES.get(title, ""))]
        for name in names:
            described: dict[Row, str] = {}
            for path, command in runnable(name, app.commands[name]):
                blocks += _section(path, command, shared, described)
                described = dict.fromkeys(_options(command), path) | described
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


def _options(command: Command) -> list[Row]:
    sections = command.help_sections(click.Context(command, help_option_names=[]))
    return [row for title, rows in sections.items() if title != "Arguments" for row in rows]


def _shared_rows() -> list[Row]:
    """Return the help of the shared options, from a command that has all of them in their usual form."""
    return [(typed, text) for typed, text in _options(app.commands["ls"]) if typed.split()[0] in SHARED_OPTIONS]


def _listed(rows: list[Row]) -> str:
    """Return a list. In a table, the bar of a name such as `FILE|DIR` would end its cell."""
    return entries((f"`{typed}`", text) for typed, text in rows)


def _section(path: str, command: Command, shared: list[Row], described: dict[Row, str]) -> Iterator[str]:
    """Yield the blocks of one command. An option that is shared or already described is only named.

    Args:
        path: the command's words after `synod`.
        command: its definition.
        shared: the shared options. One whose help or default differs here counts as another option.
        described: the options of the earlier commands of its group, each with the command that describes it.
    """
    context = click.Context(command, help_option_names=[])
    about, _, example = (command.help or "").replace("\b", "").partition("Example: ")
    yield f"### `synod {path}`"
    yield from map(prose, about.split("\n\n"))
    yield f"Usage: `synod {path} {' '.join(command.collect_usage_pieces(context))}`"
    yield f"```sh\n{' '.join(example.split())}\n```"
    yield from _own_rows(command.help_sections(context), elsewhere={*shared, *described})
    repeated: dict[str, list[str]] = {}
    for row in _options(command):
        if row in described and row not in shared:
            repeated.setdefault(described[row], []).append(row[0])
    for earlier, names in repeated.items():
        yield f"[As for `{earlier}`](#synod-{earlier.replace(' ', '-')}): {code(names)}"
    if names := [typed.split()[0] for typed, text in _options(command) if (typed, text) in shared]:
        yield f"[Shared options](#shared-options): {code(names)}"
    if path in JSON_KEYS:
        yield f"**JSON output:** {prose(JSON_KEYS[path])}"


def _own_rows(sections: dict[str, list[Row]], *, elsewhere: set[Row]) -> Iterator[str]:
    """Yield one list of the arguments and plain options, and a list for each section that has a title of its own."""
    own = {title: [row for row in rows if row not in elsewhere] for title, rows in sections.items()}
    yield _listed([row for title in PLAIN_TITLES for row in own.get(title, [])])
    for title, rows in own.items():
        if rows and title not in PLAIN_TITLES:
            yield f"**{title}**"
            yield _listed(rows)
