"""Generate the list of commands in docs/reference/cli.md from their help texts.

`python -m synod.tools.cli._reference docs/reference/cli.md` updates the page. A test checks that the page is up to date.
"""

from __future__ import annotations

import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import click

from ._app import SECTIONS, app
from ._options import DEFAULT_CELL

BEGIN: Final = "<!-- commands: written by `python -m synod.tools.cli._reference`; do not edit -->\n"
END: Final = "<!-- end of commands -->\n"

WIDTH: Final = 120
SHARED: Final = ("cell", "as_json", "timeout")
"""Options that many commands have; the page explains them once."""


def commands() -> str:
    """Return every command with its arguments and options as Markdown, grouped as in `synod --help`."""
    parts = []
    for title, names in SECTIONS.items():
        parts.append(f"## {title}\n")
        parts += [_section(*found) for name in names for found in _all(f"synod {name}", app.commands[name])]
    return "\n".join(parts)


def replaced(text: str) -> str:
    """The page with a fresh list between its two marks."""
    before, _, rest = text.partition(BEGIN)
    return f"{before}{BEGIN}\n{commands()}\n{END}{rest.partition(END)[2]}"


def _all(path: str, command: click.Command) -> Iterator[tuple[str, click.Command]]:
    """Yield a command and its subcommands, as far as a user can run them."""
    if isinstance(command, click.Group):
        if command.invoke_without_command:
            yield path, command
        for name, subcommand in command.commands.items():
            yield from _all(f"{path} {name}", subcommand)
    elif not command.hidden:
        yield path, command


def _section(path: str, command: click.Command) -> str:
    context = click.Context(command, info_name=path)
    about, _, example = (command.help or "").partition("Example: ")
    arguments = [p for p in command.params if isinstance(p, click.Argument)]
    options = [p for p in command.params if isinstance(p, click.Option) and not p.hidden]
    shared = [p for p in options if p.name in SHARED and _is_shared(p)]
    usage = " ".join([path, "[OPTIONS]", *(piece for p in arguments for piece in p.get_usage_pieces(context))])
    rows = [(p.make_metavar(context), str(getattr(p, "about", ""))) for p in arguments]
    rows += [(_typed(p, context), _explained(p)) for p in options if p not in shared]
    if shared:
        rows.append(("`, `".join(_typed(p, context) for p in shared), _shared(shared)))
    table = [f"| `{_cell(typed)}` | {text} |" for typed, text in rows if text]
    blocks = [
        f"### `{path}`",
        *(textwrap.fill(_joined(text), WIDTH, break_on_hyphens=False) for text in about.strip().split("\n\n")),
        f"Usage: `{usage}`",
        f"```sh\n{_joined(example)}\n```",
        "\n".join(["| Argument or option | Description |", "|---|---|", *table]),
    ]
    return "\n\n".join(blocks) + "\n"


def _is_shared(option: click.Option) -> bool:
    """Whether it means here what the page says of all commands."""
    return option.default == DEFAULT_CELL if option.name == "cell" else not _is_own_timeout(option)


def _is_own_timeout(option: click.Option) -> bool:
    return option.name == "timeout" and not isinstance(option.default, float)


def _typed(option: click.Option, context: click.Context) -> str:
    names = ", ".join(option.opts)
    return names if option.is_flag else f"{names} {option.make_metavar(context)}"


def _explained(option: click.Option) -> str:
    text = option.help or ""
    return f"{text}; default `{_default(option)}`" if option.show_default else text


def _shared(options: list[click.Option]) -> str:
    times = [_default(p) for p in options if p.name == "timeout"]
    return "see [shared options](#shared-options)" + "".join(f"; `--timeout` is {time} by default" for time in times)


def _default(option: click.Option) -> str:
    value = option.default
    return f"{value:.15g}" if isinstance(value, float) else str(value)


def _cell(text: str) -> str:
    """Text for a table, where a bar would begin the next column."""
    return text.replace("|", r"\|")


def _joined(text: str) -> str:
    """Lines of a docstring as one; an empty line between paragraphs becomes a space."""
    return " ".join(text.split())


if __name__ == "__main__":
    page = Path(sys.argv[1])
    page.write_text(replaced(page.read_text()))
