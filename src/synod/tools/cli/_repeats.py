"""Decides what happens if an option is given several times with different values. By itself, click keeps the last one.

    the option                                     several values
    ---------------------------------------------  ---------------------------------------------
    is declared with `multiple=True`               all count; for one KEY of KEY=VALUE, a warning
    takes a list, as its metavar `NAME,...` says   all count
    any other                                      the last counts, with a warning

The last value counts, as in most commands, so a script can set a default and pass its own arguments after it. A list is merged
instead, because dropping some of its items would be a wrong result. Messages omit the values, which may be confidential.
"""

import copy
from collections.abc import Sequence
from typing import Any

import click

from ._output import print_error


def check_repeats(context: click.Context, words: Sequence[str]) -> dict[str, str]:
    """Warn about the values that are overridden, and return the merged value of each repeated list by its parameter's name."""
    options = [each for each in context.command.params if isinstance(each, click.Option)]
    given = _all_values(context, words)
    merged, warnings = {}, []
    for option in () if "help" in given else options:
        name, values = max(option.opts, key=len), [*dict.fromkeys(given.get(option.name or "", ()))]
        if len(values) < 2:
            continue
        if option.multiple:
            if option.metavar == "KEY=VALUE":
                warnings += [f"{name} {key}" for key in repeated_keys(values)]
        elif (option.metavar or "").endswith(",..."):
            items = (item for value in values for item in value.split(",") if item)
            merged[option.name or ""] = ",".join(dict.fromkeys(items))
        else:
            warnings.append(name)
    for name in warnings:
        print_error(f"warning: {name} was given several times, and only its last value counts. Give it only once.")
    return merged


def repeated_keys(settings: Sequence[str]) -> list[str]:
    """Return each KEY that several different KEY=VALUE have."""
    keys = [setting.partition("=")[0].strip() for setting in dict.fromkeys(settings)]
    return [key for key in dict.fromkeys(keys) if keys.count(key) > 1]


def _all_values(context: click.Context, words: Sequence[str]) -> dict[str, Any]:
    """Parse the words as if each option could be repeated. This converts no value, and runs no callback."""
    options = [copy.copy(each) for each in context.command.params if isinstance(each, click.Option)]
    for option in options:
        option.multiple = True
    values, _, _ = click.Command(None, params=[*options]).make_parser(context).parse_args([*words])
    return values
