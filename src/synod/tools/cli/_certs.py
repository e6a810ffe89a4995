"""`synod certs`: issue and renew the certificates of a cell, replace its CA, and print how to install the new files."""

from __future__ import annotations

import asyncio
import ssl
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import click

from synod.base import Configuration, SynodError, UserError, host_of
from synod.certs import Bundle, Machine
from synod.client import connect, credentials_in

from ._interrupts import raise_on_signals
from ._options import Group, argument, days_option, flag, json_option, option
from ._text import format_list
from ._user import marks, marks_in, records

MANUAL_INSTALL_HINT: Final = "replace ca.pem, replica.pem and replica.key beside its config by those of the .tar"
"""How a replica that `synod install` has not set up gets a new certificate."""

STEPS: Final = 3
"""Runs of `synod certs new-ca` that replace a CA."""

QUERY_S: Final = 3.0
"""Longest wait for the cell's list of users, or of members."""

CONFIGURATIONS: Final = ("/zookeeper/synod", "/zookeeper/config")
"""The znode with the cell's configuration, from feature level 2 on and before."""

_bundle = option("--bundle", metavar="DIR", about="made by `synod init`; by default the only one in this directory")

_bundle_argument = argument(
    "bundle", "DIR", "made by `synod init`; by default the only one in this directory", required=False
)

_bundle_option = option("--bundle", "named", metavar="DIR", about="the same as DIR")


def _one_of(bundle: str | None, named: str | None) -> str | None:
    """Return the directory, which can be given as an argument or an option.

    Raises:
        UserError: both were given, and differ.
    """
    if None not in (bundle, named) and bundle != named:
        raise UserError(f"{bundle} and {named} are two directories; nothing was changed: name one")
    return named if bundle is None else bundle


@click.group(cls=Group)
def certs() -> None:
    """Issue, renew and check the certificates of a cell.

    Example: synod certs check
    """
    click.get_current_context().with_resource(raise_on_signals())  # else SIGTERM would leave files with keys


@certs.command("user")
@argument("name", "NAME", "of the user or program that logs in")
@_bundle
@days_option
def certs_user(name: str, bundle: str | None, days: int) -> None:
    """Issue a login with a certificate.

    Writes one file for SYNOD_CONFIG, and the same as PEM for other clients.

    Example: synod certs user app
    """
    make_user(bundle, name, days=days)


@certs.command("replica")
@argument("id_", "ID", "of the replica, 1 to 255", type=click.IntRange(1, 255))
@argument("host", "HOST", "its machine: name or address")
@option("--name", "names", metavar="HOST", multiple=True, about="another name or address that clients use")
@_bundle
@days_option
def certs_replica(id_: int, host: str, names: tuple[str, ...], bundle: str | None, days: int) -> None:
    """Issue the certificate of one replica.

    Use it for a replica that joins later, or that needs other names.

    Example: synod certs replica 1 db1.example.com --name db1
    """
    make_replica(bundle, id_, host, list(names), days=days)


@certs.command("shared")
@_bundle
@days_option
def certs_shared(bundle: str | None, days: int) -> None:
    """Issue one certificate for all replicas of a cell.

    Use it for pods that share a secret.

    Example: synod certs shared
    """
    make_shared(bundle, days=days)


@certs.command("renew")
@_bundle_argument
@_bundle_option
@days_option
def certs_renew(bundle: str | None, named: str | None, days: int) -> None:
    """Issue new certificates for all replicas of a cell.

    The logins in its directory are renewed too.

    Example: synod certs renew prod
    """
    renew(_one_of(bundle, named), days=days)


@certs.command("new-ca")
@_bundle_argument
@_bundle_option
@days_option
@flag("--force", about="continue even if programs that log in with a token would be locked out")
def certs_new_ca(bundle: str | None, named: str | None, days: int, force: bool) -> None:
    """Replace the CA in three steps while the cell runs.

    Use it after a key was stolen, for example.

    Run it three times, and install the issued files on all machines each time. Between the first and the second run,
    renew the logins of `synod user add`.

    Example: synod certs new-ca prod
    """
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
    from ._certs_check import check

    raise SystemExit(check(list(paths), as_json=as_json))


def make_user(given: str | None, name: str, *, days: int) -> None:
    """Issue a login, and print how to use it."""
    path = find_bundle(given).issue_user(name, days=days)
    print(path)
    sys.stderr.write(
        f"copy it to where {name} works, and set SYNOD_CONFIG to it there; {name}.pem and ca.pem beside it are for "
        f"other clients\n"
    )


def make_replica(given: str | None, id_: int, host: str, names: Sequence[str], *, days: int) -> None:
    """Issue a replica's certificate, and print how to use it."""
    before = find_bundle(given)
    known = next((machine.names for machine in before.machines if machine.id == id_), ())
    bundle, machine = before.with_machine(id_, host, names)
    is_first = bundle.is_installed(machine) and machine.is_as_at_first
    runs = is_first and (bundle.has_begun or asyncio.run(_configuration(bundle)) is not None)
    print(bundle.issue_replica(machine, days=days, renews=runs))
    lost = [name for name in known if name not in machine.names]
    if lost:
        sys.stderr.write(
            f"the certificate no longer has {format_list(lost)}: if clients use that, run this again with --name for every name\n"
        )
    if not bundle.is_installed(machine):
        sys.stderr.write(f"copy it to {host}, and {MANUAL_INSTALL_HINT}; no restart is needed\n")
    elif machine.is_first:
        sys.stderr.write(f"copy it to {host} and run `sudo synod install FILE` there; no restart is needed\n")
        if runs:
            sys.stderr.write(
                f"if replica {id_} has lost its data, it needs another file: `synod member replace {id_} --bundle "
                f"{bundle.directory}` writes it\n"
            )
    else:
        sys.stderr.write(
            f"copy it to {host} and run `sudo synod install FILE` there. If it is no replica yet, `synod member add --bundle "
            f"{bundle.directory}` writes a file that also has its config\n"
        )


def make_shared(given: str | None, *, days: int) -> None:
    """Issue one certificate for all replicas, and print how pods get it."""
    secret_dir = find_bundle(given).issue_shared(days=days)
    print(secret_dir)
    sys.stderr.write(f"{pods_command(secret_dir)}\n")


def renew(given: str | None, *, days: int) -> None:
    """Issue all certificates and logins of a directory again."""
    bundle = _without_removed(find_bundle(given))
    _issue_all(bundle, days)
    sys.stderr.write(f"{_install_all(bundle)}. Old certificates stay valid until they expire\n")


def change_authority(given: str | None, *, days: int, force: bool) -> None:
    """Take the next step to a new CA, and print what to do before the following one.

    Raises:
        UserError: programs would be locked out, and `force` does not allow it; nothing was changed.
    """
    bundle = find_bundle(given)
    coming = bundle.next_authority
    users = asyncio.run(_token_users(bundle))
    late = [name for name, known in (users or {}).items() if coming is not None and not {*marks(coming)} <= known]
    if late and not force:
        raise UserError(
            f"the logins of {format_list(late)} do not know the new CA, and could no longer connect; nothing was changed: run "
            f"`SYNOD_CONFIG={bundle.login} synod user renew NAME --out FILE` for each, copy the file to its program, and "
            f"run this again. --force locks them out"
        )
    if users is not None:
        bundle = _without_removed(bundle)
    with bundle.step_to_authority() as step:
        _issue_all(bundle, days)
    then = (
        "when all machines and users have the new files, run this again"
        if step < STEPS
        else "a machine that has the new files refuses every certificate of the old CA. Open connections stay: to close them, "
        "then restart the replicas one at a time"
    )
    sys.stderr.write(f"step {step} of {STEPS}: {_install_all(bundle)}; {then}\n")
    if step == STEPS:
        sys.stderr.write(
            "logins of `synod user add` still trust the old CA, and so a machine that has one of its certificates: run `synod "
            f"user renew NAME --out FILE` for each once more. Other clients need the new {bundle.directory}/ca/ca.pem\n"
        )
    if step == STEPS - 1 and users is None:
        sys.stderr.write(
            "the cell was not reached: a login of `synod user add` that was not renewed since step 1 cannot connect once the "
            "machines have these files, so renew it first\n"
        )
    if step == 1 and users != {}:
        names = "NAME" if users is None else format_list(users)
        which = "each name of `synod user list`" if users is None else "each of them"
        sys.stderr.write(
            f"before the next step, the logins of `synod user add` ({names}) must know the new CA: run `synod user renew NAME "
            f"--out FILE` for {which}, and copy the file to its program. Other clients need the new {bundle.directory}/ca/ca.pem\n"
        )


def _install_all(bundle: Bundle) -> str:
    """Return what to do with the files of all machines and users."""
    own = [machine.host for machine in bundle.machines if not bundle.is_installed(machine)]
    if not own:
        return (
            "copy each .tar to its machine and run `sudo synod install FILE` there, and each client.toml to its user; no "
            "restart is needed"
        )
    others = " On the others run `sudo synod install FILE`." if len(own) < len(bundle.machines) else ""
    return (
        f"copy each .tar to its machine, and each client.toml to its user. `synod install` has not set up {format_list(own)}: "
        f"there, {MANUAL_INSTALL_HINT}.{others} No restart is needed"
    )


def context_of(bundle: Bundle) -> ssl.SSLContext | None:
    """Return the TLS context of the administrator's login, or of a new one if its file is missing or cannot be used.

    Raises:
        CertError: the directory cannot issue one.
    """
    try:
        return credentials_in(bundle.login).tls()
    except UserError:
        return bundle.context()


async def _token_users(bundle: Bundle) -> dict[str, frozenset[str]] | None:
    """Return the CAs that each user's last login knows, as `marks`; None if the cell does not answer."""
    try:
        async with connect(bundle.clients, tls=context_of(bundle), timeout=QUERY_S) as cell:
            return {name: marks_in(record) for name, record in (await records(cell)).items()}
    except SynodError:
        return None


def _without_removed(bundle: Bundle) -> Bundle:
    """Drop the replicas that the cell has removed, if it answers; a machine that is yet to join stays.

    Members that the directory lacks are named: they would get no new certificate.
    """
    known = asyncio.run(_configuration(bundle))
    if known is None:
        return bundle
    present = {machine.id for machine in bundle.machines}
    for member in known.members:
        if member.id not in present:
            host = host_of(member.address)
            sys.stderr.write(
                f"replica {member.id} at {host} is not in {bundle.directory}, which may be an older copy: `synod certs replica "
                f"{member.id} {host} --bundle {bundle.directory}` issues its certificate\n"
            )
    members, retired = {member.id for member in known.members}, {id_ for id_, _ in known.retired}
    return drop(
        bundle,
        [
            machine
            for machine in bundle.machines
            if machine.id not in members and (machine.is_first or machine.id in retired)
        ],
    )


def drop(bundle: Bundle, removed: Sequence[Machine]) -> Bundle:
    """Drop these replicas from the cell's directory, and name them."""
    if not removed:
        return bundle
    changed = bundle.without(removed)
    for machine in removed:
        sys.stderr.write(
            f"replica {machine.id} was removed from the cell: {bundle.directory / machine.file} is deleted, and new logins do "
            f"not name {machine.host}\n"
        )
    return changed


async def _configuration(bundle: Bundle) -> Configuration | None:
    """Return the cell's configuration; None if the cell does not answer."""
    try:
        async with connect(bundle.clients, tls=context_of(bundle), timeout=QUERY_S) as cell:
            await cell.sync()
            values = [(await cell.get(path))[0] for path in CONFIGURATIONS]
            known = Configuration.decode(next((value for value in values if b'"members"' in value), b""))
    except SynodError:
        return None
    return known if known.cell_id == bundle.cell_id else None


def _issue_all(bundle: Bundle, days: int) -> None:
    for machine in bundle.machines:
        print(bundle.issue_replica(machine, days=days, renews=True))
    for user in bundle.users:
        print(bundle.issue_user(user, days=days))
    if bundle.has_shared:
        secret_dir = bundle.issue_shared(days=days)
        print(secret_dir)
        sys.stderr.write(f"{pods_command(secret_dir)}\n")


def pods_command(secret_dir: Path) -> str:
    """Return the command that gives pods a certificate, whether or not they have one."""
    secret = f"kubectl create secret generic synod-tls --from-file={secret_dir} --dry-run=client -o yaml"
    return f"{secret} | kubectl apply -f - gives it to the pods"


def find_bundle(given: str | None) -> Bundle:
    """Open the given directory of `synod init`, or the only one in the working directory.

    Raises:
        UserError: there is none, or there are several.
    """
    if given is not None:
        return Bundle.open(Path(given))
    found = [path.parent.parent for path in [*Path().glob("ca/cell.toml"), *Path().glob("*/ca/cell.toml")]]
    if len(found) == 1:
        return Bundle.open(found[0])
    if found:
        raise UserError(
            f"{format_list(sorted(found))} are cells; nothing was changed: name the one that you mean with --bundle DIR"
        )
    raise UserError(
        "no CA of a cell is here; nothing was changed: go to where `synod init` was run, or name its directory with "
        "--bundle DIR"
    )
