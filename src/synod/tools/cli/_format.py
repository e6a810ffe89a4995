"""`synod format`: initialize a replica's data directory, or generate the id of a new cell."""

import secrets
import sys

import click

from synod.base import UserError
lazy from synod.server import load_config

from ._options import Command, argument, flag, settings_option
lazy from ._data_dir import format_replica, give_to_service


@click.command("format", cls=Command)
@argument("config", "CONFIG", "the replica's TOML file", required=False)
@flag("--new-cell", about="print a new random cell_id for the configs")
@settings_option("override a config key; can be repeated")
def format_(config: str | None, new_cell: bool, settings: tuple[str, ...]) -> None:
    """Format a replica's data directory.

    Run it once, before the replica's first start. For a new cell, first put the cell_id that --new-cell prints into
    every replica's config.

    Example: synod format replica-1.toml
    """
    if new_cell:
        click.echo(secrets.token_hex(16))
        if config is None:
            return
    if config is None:
        raise UserError("format needs a CONFIG, or --new-cell")
    loaded = load_config(config, settings)
    format_replica(loaded, loaded.data_dir, config)
    give_to_service(config, loaded.data_dir)
    sys.stderr.write(f"formatted {loaded.data_dir} for replica {loaded.id} of the cell {loaded.cell_id}\n")
