"""`synod restore`: start a new cell from a backup, or write a backup's contents into a running cell."""

import asyncio
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Final

import click

from synod.admin import RefusedByCell, read_response
from synod.base import UserError, counted
from synod.certs import SHARED, Bundle
from synod.client._internal import parse_hosts, split_chroot
from synod.runtime import platform
from synod.tools.backup import (
    GAP_MAX,
    as_backup_file,
    as_regular_file,
    begin_replica,
    name_of,
    read_selection,
    restore_machines,
    restore_online,
)
from synod.tools.common import raise_on_signals
from synod.wire import validate_path
lazy from synod.server import load_config
lazy from synod.tools.runner import LocalCell

from ._certs import context_of, pods_command
from ._connect import with_cell
from ._options import Command, argument, flag, json_option, option, settings_option, shared_cell, timeout_option
from ._output import print_error, print_json
from ._progress import show_progress
from ._survey import StatusCredentials, ask
lazy from ._data_dir import give_to_service

QUERY_S: Final = 3.0
"""Longest wait for the present cell, which a restore replaces."""

NUMBERS_REPEAT: Final = (
    "Sequential znodes and versions continue from the backup, so numbers that were issued after it are issued again. "
    "Resynchronize programs that store them elsewhere, such as ClickHouse, before they write.\n"
)

NO_BALLOT: Final = [0, 0]
"""The ballot in the status of a replica that has never voted."""


@click.command(
    cls=Command,
    sections={
        "Into a running cell": "--cell --below --max-sequence-gap --skip-sequence",
        "As a new local cell": "--data-dir --replicas --client-port",
        "As a new cell with its own CA": "--bundle --machine",
    },
)
@argument("file", "FILE", "a file written by `synod backup`, - for stdin, or the data directory of a stopped replica")
@argument(
    "config",
    "CONFIG",
    "the config of one replica of a new cell; its data directory is formatted with the backup",
    required=False,
)
@option(
    "--data-dir",
    metavar="DIR",
    about="create a new local cell in this directory, to run with `synod up --data-dir DIR`",
)
@option(
    "--replicas", type=click.IntRange(1, 7), metavar="N", default=3, about="with --data-dir: the number of replicas"
)
@option(
    "--client-port",
    type=click.IntRange(1, 65_000),
    metavar="PORT",
    default=2181,
    about="with --data-dir: the first replica's client port",
)
@option("--bundle", metavar="DIR", about="create a new cell on the machines listed in this directory from `synod init`")
@option(
    "--machine",
    "machines",
    metavar="HOST",
    multiple=True,
    about="with --bundle: use these machines, which may be new ones; repeat it for each machine",
)
@option("--cell", metavar="HOSTS", callback=shared_cell, about="write the backup's znodes into this running cell")
@option("--below", metavar="PATH", default="/", about="with --cell: restore only this znode and its descendants")
@option(
    "--max-sequence-gap",
    "gap_max",
    type=click.IntRange(min=0),
    metavar="N",
    default=GAP_MAX,
    about="with --cell: refuse if the sequence counters must rise by more than this in total",
)
@option(
    "--skip-sequence",
    "skipped",
    metavar="PATH",
    multiple=True,
    about="with --cell: do not raise this znode's sequence counter; may contain *, and can be repeated",
)
@flag("--force", about="with --cell: replace existing znodes; with --bundle: continue even if the old cell is running")
@settings_option("override a config key; can be repeated")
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
    gap_max: int,
    skipped: tuple[str, ...],
    force: bool,
    settings: tuple[str, ...],
    as_json: bool,
    timeout: float,
) -> None:
    """Restore a backup into a new or a running cell.

    Choose exactly one target: --bundle for a new cell on several machines, --data-dir for a new local cell, CONFIG for
    one replica of a new cell, or --cell for a running cell.

    A running cell keeps its ephemeral znodes and its fencing tokens, and each sequence counter is raised to at least its
    value in the backup. A recreated znode starts at version 0, so restore into a new cell if a program stores versions.
    The backup may be compressed with gzip, bzip2 or xz, and a corrupted one is rejected before anything is changed.

    To begin a new cell that uses --join, pass the backup to `synod run --restore` or `synod up --restore` instead.

    Example: synod restore monday.synod --data-dir ./restored && synod up --data-dir ./restored
    """
    if sum(way is not None for way in (config, data_dir, bundle, cell)) != 1:
        raise UserError(
            "restore needs exactly one of: the CONFIG of a new replica, --bundle DIR, --data-dir DIR, or --cell HOSTS"
        )
    source = name_of(file)
    file = click.get_current_context().with_resource(as_backup_file(file, partial(print, file=sys.stderr)))

    if cell is not None:
        restore_into_cell(
            file, cell, below=below, force=force, timeout=timeout, as_json=as_json, gap_max=gap_max, skipped=skipped
        )
    elif bundle is not None:
        with raise_on_signals(), as_regular_file(file) as path:
            begin_machines(path, bundle, machines, force=force, as_json=as_json)
    elif config is not None:
        loaded = load_config(config, settings)
        begin_replica(file, loaded, warn=print_error)
        how = ": sudo systemctl start synod" if give_to_service(config, loaded.data_dir) else ""
        if as_json:
            print_json({"cell_id": loaded.cell_id, "id": loaded.id, "data_dir": loaded.data_dir})
        sys.stderr.write(
            f"restored {source} into replica {loaded.id} of the cell {loaded.cell_id}. Do the same for every replica, "
            f"then start them{how}\n{NUMBERS_REPEAT}"
        )
    else:
        made = LocalCell(
            replicas=replicas,
            client_port=client_port,
            data_dir=Path(str(data_dir)),
            restart=False,
            settings=list(settings),
            warn=print_error,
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
        up = platform.command_line("synod", "up", "--data-dir", str(data_dir))
        up += f" --replicas {replicas}" if replicas != 3 else ""
        up += f" --client-port {client_port}" if client_port != 2181 else ""
        sys.stderr.write(f"restored {source} into a new local cell of {replicas}. Start it with: {up}\n")


def restore_into_cell(
    file: str,
    hosts: str,
    *,
    below: str,
    force: bool,
    timeout: float,
    as_json: bool,
    gap_max: int = GAP_MAX,
    skipped: Sequence[str] = (),
) -> None:
    """Connect to a running cell, write a backup into it, and print what has changed."""
    validate_path(below)
    addresses, chroot = split_chroot(hosts)
    if chroot:
        raise UserError(
            "restore does not accept a chroot, because a backup holds the paths of the whole cell. Nothing was "
            f"changed. Use `--cell {addresses} --below {chroot}{below.removesuffix('/')}`."
        )
    selected = read_selection(file, below=below, skipped=skipped, warn=print_error)
    work = partial(
        restore_online, selected=selected, force=force, gap_max=gap_max, warn=print_error, progress=show_progress
    )
    done = with_cell(hosts, timeout, work)
    restored = len(selected.znodes) - done.expired
    if done.expired:
        print_error(f"skipped {counted(done.expired, 'znode')} of the backup whose lifetime has ended")
    if as_json:
        print_json(
            {
                "slot": selected.slot,
                "znodes": restored,
                "created": done.created,
                "changed": done.changed,
                "deleted": done.deleted,
                "kept": done.kept,
                "hidden": done.hidden,
            }
        )
    else:
        print(
            f"restored {counted(restored, 'znode')} from slot {selected.slot}: {done.created:,} created, {done.changed:,} "
            f"changed, {done.deleted:,} deleted, {counted(done.kept, 'ephemeral')} kept; all were read back and "
            "compared" + (f", except {done.hidden:,} that your credentials cannot read" if done.hidden else "")
        )


def begin_machines(file: str, directory: str, hosts: Sequence[str], *, force: bool, as_json: bool) -> None:
    """Write a file for each machine of a new cell, and print what to do with the files."""
    bundle = Bundle.open(Path(directory))
    begun, files, slot, new_hosts = restore_machines(
        file, bundle, hosts, check=lambda: None if force else _refuse_if_running(bundle, directory), warn=print_error
    )
    sys.stderr.write(
        f"these files are for a new cell, {begun.cell_id}. All earlier .tar files of {directory} are now unusable: a "
        "machine that was installed from one of them cannot join this cell until it gets its new file.\n"
    )
    if as_json:
        print_json({"cell_id": begun.cell_id, "slot": slot, "files": [str(path) for path in files]})
        return
    print("\n".join(map(str, files)))
    sys.stderr.write(
        "copy each file to its machine and run `sudo synod install FILE` there. The new cell starts from the "
        "backup once all of its machines are running. If a machine is permanently lost, run this command again "
        "with --machine HOST for each remaining machine, and install the new files on all of them.\n"
        "Credentials from `synod init` and `synod certs user` "
        "stay valid. Users from `synod user` are restored to their state in the backup. Check `synod user list`, "
        "then run `synod user remove NAME` for each user removed since the backup, `synod user renew NAME --out "
        "FILE` for each user renewed since then (for all users if the CA has changed), and `synod user add NAME` "
        f"for each missing user.\n{NUMBERS_REPEAT}"
    )
    if new_hosts:
        sys.stderr.write(
            f"new to this cell: {', '.join(new_hosts)}. The credentials in {directory} now list the new addresses. "
            f'In the file of every other client, set `cell = "{begun.clients}"`, and update SYNOD_CELL if it is set.\n'
        )
    if bundle.begins_at:
        sys.stderr.write(
            "if the cell from the previous restore never started, its machines hold only that backup. Move their "
            "data aside when `synod install` asks you to.\n"
        )
    if begun.has_shared:
        sys.stderr.write(f"{pods_command(begun.directory / SHARED)}\n")
    by_hand = {machine.host for machine in bundle.machines if not bundle.is_installed(machine)}
    own = [machine.host for machine in begun.machines if machine.host in by_hand]
    if own:
        sys.stderr.write(
            f"`synod install` has not set up {', '.join(own)}. There, first disable the service that runs the old "
            "replica.\n"
        )


def _refuse_if_running(bundle: Bundle, directory: str) -> None:
    running = asyncio.run(_running(bundle))
    if running is not None:
        raise RefusedByCell(
            f"the cell {bundle.name} is still running at {running}. Restoring would assign {directory} to the new "
            "cell, so `synod certs` and `synod member --bundle` would stop working for the old cell. Nothing was "
            "changed. Stop the old cell first, or create another directory with `synod init` for a trial restore. "
            "Pass --force to restore anyway."
        )


async def _running(bundle: Bundle) -> str | None:
    """Return the address of a replica that answers, if there is one: of this cell, or of one before a restore.

    A restored cell that has not begun is none. It waits for all its machines, and if one of them is gone for good, the
    way on is another restore.
    """
    login = StatusCredentials(context_of(bundle))
    cells = [bundle, *bundle.before_restores]
    ids = {cell.cell_id for cell in cells}
    addresses = [*dict.fromkeys(address for cell in cells for address in parse_hosts(cell.clients))]
    answers = await asyncio.gather(*(ask(host, port, b"synd", QUERY_S, login) for host, port in addresses))
    for address, answer in zip(addresses, answers, strict=True):
        found = read_response(address, answer or "")
        if found.failure == "too old":
            return str(address)  # its status cannot be read, but it runs, and it has accepted this cell's certificate
        status = found.status
        if status is None:
            continue
        is_waiting = bundle.begins_at > 0 and status["cell_id"] == bundle.cell_id and status["ballot"] == NO_BALLOT
        if status["cell_id"] in ids and not is_waiting:
            return str(address)
    return None
