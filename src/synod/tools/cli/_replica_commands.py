"""The commands that run replicas: their options; each does its work elsewhere."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Final

import click

from synod.base import UserError

from ._options import Command, Seconds, argument, flag, json_option, option, settings_option


@click.command("format", cls=Command)
@argument("config", "CONFIG", "the replica's TOML file", required=False)
@flag("--new-cell", about="print a new random cell_id for the configs")
@settings_option("override a key of the config")
def format_(config: str | None, new_cell: bool, settings: tuple[str, ...]) -> None:
    """Format a replica's data directory before its first start.

    Run it once. For a new cell, first put the cell_id that --new-cell prints into every config.

    Example: synod format replica-1.toml
    """
    import secrets

    if new_cell:
        click.echo(secrets.token_hex(16))
        if config is None:
            return
    if config is None:
        raise UserError("format wants a CONFIG, or --new-cell")
    from synod.server import load_config

    from ._format import format_replica, give_to_service

    loaded = load_config(config, settings)
    format_replica(loaded, loaded.data_dir, config)
    give_to_service(config, loaded.data_dir)
    sys.stderr.write(f"formatted {loaded.data_dir} for replica {loaded.id} of the cell {loaded.cell_id}\n")


def _print_keys(context: click.Context, _parameter: click.Parameter, wanted: bool) -> None:
    if wanted:
        import json

        from synod.server import config_keys

        for key, (default, allowed) in config_keys().items():
            click.echo(f"{f'{key} = {json.dumps(default)}':<44}# {allowed}")
        context.exit()


@click.command(cls=Command)
@argument("config", "CONFIG", "the replica's TOML file")
@settings_option("override a key of the config")
@flag("--format", "formats", about="format the data directory first if it is empty, as in a container")
@flag(
    "--keys",
    callback=_print_keys,
    is_eager=True,
    expose_value=False,
    about="print the config keys that have a default, and exit",
)
def serve(config: str, settings: tuple[str, ...], formats: bool) -> None:
    """Run one replica in the foreground, until SIGTERM.

    Example: synod serve replica-1.toml --set session.timeout_ms_min=1000
    """
    from ._serve import serve as run

    run(config, settings, formats)


@click.command(cls=Command)
@argument("config", "CONFIG", "the replica's TOML file")
@option("--wait", type=Seconds(), metavar="SECONDS", default=0.0, about="longest wait for that")
def stoppable(config: str, wait: float) -> None:
    """Check that a replica can be stopped.

    It can if the cell keeps a majority without it. Use it before a restart, or in Kubernetes's preStop.

    Example: synod stoppable /etc/synod/replica.toml --wait 600 && systemctl restart synod
    """
    from ._stoppable import wait_until_stoppable

    wait_until_stoppable(config, wait)


@click.command(cls=Command)
@option("--replicas", type=click.IntRange(1, 7), metavar="N", default=3, about="how many replicas")
@option("--client-port", type=click.IntRange(1, 65_000), metavar="PORT", default=2181, about="of the first replica")
@option("--data-dir", metavar="DIR", default="./synod-data", about="where the replicas' directories are")
@flag("--restart", about="restart replicas that end unexpectedly")
@settings_option("write a key into every replica's config")
@json_option
def up(replicas: int, client_port: int, data_dir: str, restart: bool, settings: tuple[str, ...], as_json: bool) -> None:
    """Run a local cell, and stop it with Ctrl-C.

    Example: synod up --replicas 3 --data-dir ./synod-data
    """
    from ._up import Up

    raise SystemExit(
        Up(
            replicas=replicas,
            client_port=client_port,
            data_dir=Path(data_dir),
            restart=restart,
            settings=list(settings),
            as_json=as_json,
        ).run()
    )


COMMANDS: Final = (format_, serve, stoppable, up)
