"""Print the parameters of each command, and of each name in the `api.toml` that the argument names, as JSON.

A parameter is a list of its name, its position or `null`, and whether it is required.
"""

import enum
import inspect
import json
import pkgutil
import sys
import tomllib
from pathlib import Path

import click
from django.conf import settings

from synod.tools.cli._app import app


def documented_names(listing):
    for page in listing["pages"].values():
        for section in (page.get("names", {}), *page.get("sections", {}).values()):
            yield from section.items()


def parameters_of(thing):
    """Return no parameters for a constant, a property or an enum."""
    if inspect.isclass(thing) and not isinstance(thing, enum.EnumType):
        thing = thing.__init__ if inspect.isfunction(thing.__init__) else thing.__new__
    if not inspect.isfunction(getattr(thing, "__func__", thing)):
        return []
    return [
        (parameter.name, None if parameter.kind is parameter.KEYWORD_ONLY else position, is_required(parameter))
        for position, parameter in enumerate(inspect.signature(thing).parameters.values())
        if parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
    ]


def is_required(parameter):
    return parameter.default is parameter.empty


def api(listing):
    for path, members in documented_names(listing):
        owner = pkgutil.resolve_name(path)
        yield path, [] if path in listing["without_constructor"] else parameters_of(owner)
        for member in members:
            if hasattr(owner, member):  # a class does not show what `__init__` assigns
                yield f"{path}.{member}", parameters_of(getattr(owner, member))


def commands(command, name):
    arguments = [parameter for parameter in command.params if isinstance(parameter, click.Argument)]
    options = [parameter for parameter in command.params if isinstance(parameter, click.Option)]
    by_position = [(f"argument {position}", position, found.required) for position, found in enumerate(arguments)]
    by_flag = [(flag, None, option.required) for option in options for flag in (*option.opts, *option.secondary_opts)]
    yield name, by_position + by_flag
    for word, below in getattr(command, "commands", {}).items():
        if not below.hidden:
            yield from commands(below, f"{name} {word}")


if __name__ == "__main__":
    settings.configure()
    print(json.dumps({**dict(api(tomllib.loads(Path(sys.argv[1]).read_text()))), **dict(commands(app, "synod"))}))
