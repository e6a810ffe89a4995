"""`synod init`: create the CA of a multi-machine cell, and one file with a config and a certificate for each machine."""

import sys
from collections.abc import Sequence
from pathlib import Path

import click

from synod.base import ConfigError, UserError, parse_toml
from synod.base._internal import format_table
from synod.certs import Bundle
from synod.tools.common import raise_on_signals
lazy from synod.server import parse_config

from ._options import Command, argument, days_option, option
from ._text import format_list


@click.command(cls=Command)
@argument("name", "NAME", "the cell's name, which is also the directory to create")
@argument("hosts", "HOST...", "the host name or IP address of each replica's machine", nargs=-1, required=True)
@days_option
@option(
    "--client-port",
    type=click.IntRange(1, 65_535),
    metavar="PORT",
    default=2181,
    about="the port on which every replica serves clients",
)
@option(
    "--cell-id",
    metavar="ID",
    about="the id of an existing cell that you are switching to TLS; list the hosts in the order of their ids, or "
    "each as ID=HOST",
)
def init(name: str, hosts: tuple[str, ...], days: int, client_port: int, cell_id: str | None) -> None:
    """Create the configs and certificates of a new cell.

    Writes one .tar file for each machine, the cell's certificate authority (CA), and your admin credentials. Copy each
    .tar to its machine, and run `synod install` there.

    A cell that uses --join does not need this command. See `synod secret`.

    Example: synod init prod db1.example.com db2.example.com db3.example.com
    """
    make_cell(Path(name), list(hosts), days=days, client_port=client_port, cell_id=cell_id)


def make_cell(directory: Path, hosts: Sequence[str], *, days: int, client_port: int, cell_id: str | None) -> None:
    """Create the directory of a new cell, and print its contents.

    Raises:
        UserError: a name or address is invalid for this command or for a replica's config; nothing was made.
    """
    planned = Bundle.plan(directory, hosts, client_port)
    for machine in planned.machines:
        try:
            parse_config(parse_toml(planned.config_of(machine)), f"the config of {machine.host}")
        except ConfigError as wrong:
            raise UserError(f"{wrong}. Nothing was created.") from wrong
    with raise_on_signals():  # else SIGTERM would leave the unfinished directory, with the key of a CA
        bundle = Bundle.create(directory, hosts, days=days, client_port=client_port, cell_id=cell_id)
    contents = "config, certificate and key" if cell_id is None else "certificate and key"
    first, *others = bundle.machines
    likewise = f" (likewise {format_list(machine.id for machine in others)})" if others else ""
    rows = [
        (f"{directory}/ca/", "the cell's certificate authority (CA): keep it safe; the replicas do not need it"),
        (
            f"{directory}/{first.file}",
            f"{contents} of replica {first.id}{likewise}: copy each to its machine",
        ),
        (f"{directory}/admin/client.toml", "your admin credentials"),
    ]
    print("\n".join(format_table(rows)))
    if cell_id is not None:
        sys.stderr.write(
            "next, extract ca.pem, replica.pem and replica.key from each .tar into the directory of its replica's "
            "config. Add these keys to that config, above the first section: tls = "
            f'{{ ca = "ca.pem", cert = "replica.pem", key = "replica.key" }}, accept_plain = ["peers", "clients"] '
            f'and auth = {{ operators = ["CN=admin,O={bundle.name}"] }}\n'
        )
        return
    sys.stderr.write("next, run this on each machine: sudo synod install FILE\n")
    if len(hosts) % 2 == 0:
        sys.stderr.write(
            f"{len(hosts)} replicas survive no more failures than {len(hosts) - 1}; prefer an odd number\n"
        )
