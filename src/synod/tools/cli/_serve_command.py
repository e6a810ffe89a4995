"""The click declaration of `synod serve`, for `--help`, `--keys` and usage errors. A normal start needs only `_serve`."""

import json

import click

lazy from synod.server import CONFIG_HELP, config_keys

from ._options import Command, argument, flag, settings_option
from ._serve import serve as run


def _print_keys(context: click.Context, _parameter: click.Parameter, wanted: bool) -> None:
    if wanted:
        for key, (default, allowed) in config_keys().items():
            click.echo(f"{f'{key} = {json.dumps(default)}':<44}# {allowed}")
        context.exit()


class _Serve(Command):
    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:  # noqa: ARG002 -- click's
        """Explain the keys of the config."""
        for title, keys in CONFIG_HELP.items():
            with formatter.section(title):
                formatter.write_dl([*keys.items()], col_max=18)


@click.command(cls=_Serve)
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

    The exit code tells a supervisor whether to restart the replica. It is 0 after SIGTERM, 1 if the replica was removed
    from the cell, and 2 if the config, the data directory or an address is unusable. Restart only after 3: the disk
    failed, the replica cannot safely continue, or its certificate is not usable yet, for example because the clock is
    behind. Under systemd, a port that is in use and a disk that is not mounted also give 3, so systemd keeps restarting
    the replica until it can run.

    Example: synod serve replica-1.toml --set session.timeout_ms_min=1000
    """
    run(config, settings, formats)
