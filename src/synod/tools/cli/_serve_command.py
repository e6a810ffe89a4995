"""The click declaration of `synod serve`, for `--help`, `--keys` and usage errors. A normal start needs only `_serve`."""

from __future__ import annotations

import json

import click

from ._options import Command, argument, flag, settings_option
from ._serve import serve as run


def _print_keys(context: click.Context, _parameter: click.Parameter, wanted: bool) -> None:
    if wanted:
        from synod.server import config_keys

        for key, (default, allowed) in config_keys().items():
            click.echo(f"{f'{key} = {json.dumps(default)}':<44}# {allowed}")
        context.exit()


@click.command(cls=Command)
@argument("config", "CONFIG", "the replica's TOML file")
@settings_option("override a config key; can be repeated")
@flag("--format", "formats", about="format the data directory first if it is empty, as in a container")
@flag(
    "--keys",
    callback=_print_keys,
    is_eager=True,
    expose_value=False,
    about="print the config keys that have a default, and exit",
)
def serve(config: str, settings: tuple[str, ...], formats: bool) -> None:
    """Run one replica in the foreground.

    The replica runs until it receives SIGTERM.

    Example: synod serve replica-1.toml --set session.timeout_ms_min=1000
    """
    run(config, settings, formats)
