"""The commands for a cell on several machines: `init`, `install`, `user` and `certs`."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Final, TypeVar

import click

from synod.base import UserError

from ._options import TEN_YEARS, Command, Group, argument, cell_option, flag, json_option, option, timeout_option

F = TypeVar("F", bound=Callable[..., object])

_bundle = option("--bundle", metavar="DIR", about="made by `synod init`; by default the only one in this directory")
_bundle_argument = argument(
    "bundle", "DIR", "made by `synod init`; by default the only one in this directory", required=False
)
_bundle_option = option("--bundle", "named", metavar="DIR", about="the same as DIR")
_days = option(
    "--days", type=click.IntRange(min=1), metavar="N", default=TEN_YEARS, about="how long the certificates are valid"
)


def _one_of(bundle: str | None, named: str | None) -> str | None:
    """Return the directory, which can be given as an argument or an option.

    Raises:
        UserError: both were given, and differ.
    """
    if None not in (bundle, named) and bundle != named:
        raise UserError(f"{bundle} and {named} are two directories; nothing was changed: name one")
    return named if bundle is None else bundle


@click.command(cls=Command)
@argument("name", "NAME", "of the cell, and of the directory that is made")
@argument("hosts", "HOST...", "a machine for each replica: name or address", nargs=-1, required=True)
@_days
@option(
    "--client-port",
    type=click.IntRange(1, 65_535),
    metavar="PORT",
    default=2181,
    about="where every replica serves clients",
)
@option(
    "--cell-id",
    metavar="ID",
    about="the id of an existing cell that you are switching to TLS; then list the hosts in the order of their ids, or each as ID=HOST",
)
def init(name: str, hosts: tuple[str, ...], days: int, client_port: int, cell_id: str | None) -> None:
    """Prepare a cell on several machines.

    Writes one file for each machine, with its config and certificate.

    Example: synod init prod db1.example.com db2.example.com db3.example.com
    """
    from ._certs import make_cell

    make_cell(Path(name), list(hosts), days=days, client_port=client_port, cell_id=cell_id)


@click.command(cls=Command)
@argument("file", "FILE", "of this machine, made by synod init")
@flag("--no-service", about="only install the files, for machines without systemd")
@option("--root", default="/", hidden=True)
def install(file: str, no_service: bool, root: str) -> None:
    """Make this machine a replica that systemd runs.

    Creates the user, the files in /etc/synod, the data directory and the service.

    Can be run again: with a file of `synod certs renew` it replaces only the certificate.

    Example: sudo synod install synod.tar
    """
    from ._install import install as run

    run(Path(file), Path(root), service=not no_service)


@click.group(cls=Group)
def user() -> None:
    """Manage users that log in with a name and a token.

    Example: synod user add app
    """


_user = argument("name", "NAME", "of the user or program")


def _asks_for_login(command: F) -> F:
    out = option("--out", metavar="FILE", about="where the login is written; by default NAME.toml")
    return _user(out(cell_option(timeout_option()(command))))


@user.command("add")
@_asks_for_login
def user_add(name: str, out: str | None, cell: str, timeout: float) -> None:
    """Add a user, and write its login: one file for SYNOD_CONFIG.

    Needs a cell with TLS, and an operator's login.

    Example: synod user add app --out app.toml
    """
    from ._user import add

    add(name, out, cell, timeout)


@user.command("renew")
@_asks_for_login
def user_renew(name: str, out: str | None, cell: str, timeout: float) -> None:
    """Write a login with a new token.

    The previous token works until the next renewal.

    Example: synod user renew app --out app.toml
    """
    from ._user import renew

    renew(name, out, cell, timeout)


@user.command("remove")
@_user
@cell_option
@timeout_option()
def user_remove(name: str, cell: str, timeout: float) -> None:
    """Remove a user: its login is no longer accepted.

    Example: synod user remove app
    """
    from ._user import remove

    remove(name, cell, timeout)


@user.command("list")
@cell_option
@json_option
@timeout_option()
def user_list(cell: str, as_json: bool, timeout: float) -> None:
    """Show the users and programs that can log in with a token.

    Example: synod user list
    """
    from ._user import show

    show(cell, timeout, as_json=as_json)


@click.group(cls=Group)
def certs() -> None:
    """Issue, renew and check the certificates of a cell.

    Example: synod certs check
    """
    from ._run import raise_on_signals

    click.get_current_context().with_resource(raise_on_signals())  # else SIGTERM would leave files with keys


@certs.command("user")
@argument("name", "NAME", "of the user or program that logs in")
@_bundle
@_days
def certs_user(name: str, bundle: str | None, days: int) -> None:
    """Issue a login with a certificate.

    Writes one file for SYNOD_CONFIG, and the same as PEM for other clients.

    Example: synod certs user app
    """
    from ._certs import make_user

    make_user(bundle, name, days=days)


@certs.command("replica")
@argument("id_", "ID", "of the replica, 1 to 255", type=click.IntRange(1, 255))
@argument("host", "HOST", "its machine: name or address")
@option("--name", "names", metavar="HOST", multiple=True, about="another name or address that clients use")
@_bundle
@_days
def certs_replica(id_: int, host: str, names: tuple[str, ...], bundle: str | None, days: int) -> None:
    """Issue the certificate of one replica.

    Use it for a replica that joins later, or that needs other names.

    Example: synod certs replica 1 db1.example.com --name db1
    """
    from ._certs import make_replica

    make_replica(bundle, id_, host, list(names), days=days)


@certs.command("shared")
@_bundle
@_days
def certs_shared(bundle: str | None, days: int) -> None:
    """Issue one certificate for all replicas of a cell.

    Use it for pods that share a secret.

    Example: synod certs shared
    """
    from ._certs import make_shared

    make_shared(bundle, days=days)


@certs.command("renew")
@_bundle_argument
@_bundle_option
@_days
def certs_renew(bundle: str | None, named: str | None, days: int) -> None:
    """Issue new certificates for all replicas of a cell.

    The logins in its directory are renewed too.

    Example: synod certs renew prod
    """
    from ._certs import renew

    renew(_one_of(bundle, named), days=days)


@certs.command("new-ca")
@_bundle_argument
@_bundle_option
@_days
@flag("--force", about="continue even if programs that log in with a token would be locked out")
def certs_new_ca(bundle: str | None, named: str | None, days: int, force: bool) -> None:
    """Replace the CA in three steps while the cell runs.

    Use it after a key was stolen, for example.

    Run it three times, and install the issued files on all machines each time. Between the first and the second run,
    renew the logins of `synod user add`.

    Example: synod certs new-ca prod
    """
    from ._certs import change_authority

    change_authority(_one_of(bundle, named), days=days, force=force)


@certs.command("check")
@argument(
    "paths",
    "PATH...",
    "a replica's config, a file of `synod init` or its directory, or a client.toml; by default what this machine uses",
    nargs=-1,
)
@json_option
def certs_check(paths: tuple[str, ...], as_json: bool) -> None:
    """Find certificates that other machines would refuse. Exit code 1 if there are any.

    Example: synod certs check /etc/synod/replica.toml
    """
    from ._check import check

    raise SystemExit(check(list(paths), as_json=as_json))


COMMANDS: Final = (init, install)
GROUPS: Final = (user, certs)
