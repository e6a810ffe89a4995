"""The commands for a whole cell: status, leader, backups. The work is done in `_status`, `_backup` and `_restore`."""

from __future__ import annotations

import shlex
import sys
from pathlib import Path
from typing import Final

import click

from synod.base import REPLICA_ID_MAX, UserError

from ._options import (
    Command,
    argument,
    cell_options,
    flag,
    json_option,
    option,
    settings_option,
    shared_cell,
    timeout_option,
)
from ._output import REFUSED, print_error, print_json


@click.command(cls=Command)
@flag("--details", about="also show batch sizes, disk syncs, delays and elections")
@cell_options(5.0)
def status(details: bool, cell: str, as_json: bool, timeout: float) -> None:
    """Show role, progress and last election of each replica.

    Example: synod status --cell 127.0.0.1:2181,127.0.0.1:2182,127.0.0.1:2183
    """
    from ._status import show_status

    raise SystemExit(show_status(cell, timeout=timeout, as_json=as_json, details=details))


@click.command(cls=Command)
@option(
    "--to",
    type=click.IntRange(1, REPLICA_ID_MAX),
    metavar="ID",
    about="the replica that shall lead; by default any other",
)
@cell_options()
def transfer_leader(to: int | None, cell: str, as_json: bool, timeout: float) -> None:
    """Make another replica the leader.

    Use it before maintenance of the present one.

    Example: synod transfer-leader --cell 127.0.0.1:2181,127.0.0.1:2182,127.0.0.1:2183
    """
    from ._operator import Deadline, find_leader, operate

    deadline = Deadline(timeout)
    leader = find_leader(cell, deadline)
    done = operate(leader.http, "transfer-leader", {} if to is None else {"to": to}, deadline.left, leader.tls)
    if as_json:
        print_json(done)
    elif done["leader"] == done["from"]:
        print(f"replica {to} leads already")
    else:
        print(f"replica {done['leader']} leads; it was replica {done['from']}")
    if to not in (None, done["leader"]):
        print_error(f"replica {to} did not take over: try again")
        raise SystemExit(REFUSED)


@click.command(cls=Command)
@argument("file", "FILE", "to write; it must not exist yet")
@flag("--force", about="replace FILE once the new backup is complete")
@cell_options(600.0)
def backup(file: str, force: bool, cell: str, as_json: bool, timeout: float) -> None:
    """Write the state of a running cell to one file.

    It contains every write that was acknowledged before the command began, and a quorum of the replicas agrees on its
    digest.

    Example: synod backup --cell 127.0.0.1:2181,127.0.0.1:2182,127.0.0.1:2183 monday.synod
    """
    from ._backup import make_backup

    make_backup(cell, file, force=force, timeout=timeout, as_json=as_json)


@click.command(cls=Command)
@argument("file", "FILE", "written by synod backup")
@argument("config", "CONFIG", "of a replica of a new cell; its directory is formatted", required=False)
@option("--data-dir", metavar="DIR", about="make a new local cell here, for synod up --data-dir DIR")
@option("--replicas", type=click.IntRange(1, 7), metavar="N", default=3, about="with --data-dir: how many")
@option(
    "--client-port",
    type=click.IntRange(1, 65_000),
    metavar="PORT",
    default=2181,
    about="with --data-dir: of the first replica",
)
@option("--bundle", metavar="DIR", about="make a new cell on the machines of this directory, which synod init made")
@option(
    "--machine",
    "machines",
    metavar="HOST",
    multiple=True,
    about="with --bundle: only the machines that are named so, if others are gone",
)
@option("--cell", metavar="HOSTS", callback=shared_cell, about="write the contents into this running cell")
@option("--below", metavar="PATH", default="/", about="with --cell: restore only this znode and its descendants")
@flag("--force", about="with --cell: replace existing znodes; with --bundle: although the old cell runs")
@settings_option("override a key of the config")
@json_option
@timeout_option()
def restore(
    file: str,
    config: str | None,
    data_dir: str | None,
    replicas: int,
    client_port: int,
    bundle: str | None,
    machines: tuple[str, ...],
    cell: str | None,
    below: str,
    force: bool,
    settings: tuple[str, ...],
    as_json: bool,
    timeout: float,
) -> None:
    """Restore a backup as a new cell, or into a running one.

    Example: synod restore monday.synod --data-dir ./restored && synod up --data-dir ./restored
    """
    if sum(way is not None for way in (config, data_dir, bundle, cell)) != 1:
        raise UserError(
            "restore wants one of: the CONFIG of a new replica, --bundle DIR, --data-dir DIR, or --cell HOSTS"
        )
    from ._restore import begin_machines, begin_replica, restore_online

    if cell is not None:
        restore_online(file, cell, below=below, force=force, timeout=timeout, as_json=as_json)
    elif bundle is not None:
        begin_machines(file, bundle, machines, force=force, as_json=as_json)
    elif config is not None:
        from synod.server import load_config

        from ._format import give_to_service

        loaded = load_config(config, settings)
        begin_replica(file, loaded)
        how = ": sudo systemctl start synod" if give_to_service(config, loaded.data_dir) else ""
        if as_json:
            print_json({"cell_id": loaded.cell_id, "id": loaded.id, "data_dir": loaded.data_dir})
        sys.stderr.write(
            f"replica {loaded.id} of the cell {loaded.cell_id} begins with {file}; do the same with every replica, "
            f"then start them{how}\n"
        )
    else:
        from ._up import Up

        made = Up(
            replicas=replicas,
            client_port=client_port,
            data_dir=Path(str(data_dir)),
            restart=False,
            settings=list(settings),
            as_json=as_json,
        )
        configs = made.make_from(file)
        if as_json:
            print_json(
                {
                    "cell_id": configs[0].cell_id,
                    "replicas": replicas,
                    "data_dir": str(Path(str(data_dir)).absolute()),
                }
            )
        up = f"synod up --data-dir {shlex.quote(str(data_dir))}"
        up += f" --replicas {replicas}" if replicas != 3 else ""
        up += f" --client-port {client_port}" if client_port != 2181 else ""
        sys.stderr.write(f"made a cell of {replicas} that begins with {file}; {up} runs it\n")


@click.command(cls=Command)
@argument("path", "FILE|DIR", "a backup, or the data directory of a stopped replica")
@json_option
def verify(path: str, as_json: bool) -> None:
    """Check a backup, or a data directory that is not in use.

    Changes nothing. Exit code 1 if it is damaged.

    Example: synod verify monday.synod
    """
    from ._backup import verify as look

    raise SystemExit(look(path, as_json=as_json))


COMMANDS: Final = (status, transfer_leader, backup, restore, verify)
