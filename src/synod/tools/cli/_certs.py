"""`synod certs`: issue and renew the certificates of a cell, replace its CA, and print how to install the new files."""

import asyncio
import ssl
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import click

from synod.base import Configuration, SynodError, UserError, host_of
from synod.certs import Bundle, Machine, find_keyring, write_user
from synod.client import connect
from synod.client._internal import credentials_in, find_credentials, secret_variable
from synod.tools.common import raise_on_signals, records

from ._options import Group, argument, days_option, flag, json_option, option
from ._text import format_list
from ._user import directories_here, marks, marks_in
from ._user_rights import no_rights_options
lazy from ._certs_check import check

MANUAL_INSTALL_HINT: Final = (
    "replace ca.pem, replica.pem and replica.key next to its config with the files from the .tar"
)
"""How a replica that `synod install` has not set up gets a new certificate."""

STEPS: Final = 3
"""Runs of `synod certs new-ca` that replace a CA."""

QUERY_S: Final = 3.0
"""Longest wait for the cell's list of users, or of members."""

CONFIGURATIONS: Final = ("/zookeeper/synod", "/zookeeper/config")
"""The znode with the cell's configuration, from feature level 2 on and before."""

_bundle = option(
    "--bundle",
    metavar="DIR",
    about="the directory from `synod init`; defaults to the only one in the working directory",
)

_bundle_argument = argument(
    "bundle",
    "DIR",
    "the directory from `synod init`; defaults to the only one in the working directory",
    required=False,
)

_bundle_option = option("--bundle", "named", metavar="DIR", about="an alternative way to pass DIR")


def _one_of(bundle: str | None, named: str | None) -> str | None:
    """Return the directory, which can be given as an argument or an option.

    Raises:
        UserError: both were given, and differ.
    """
    if None not in (bundle, named) and bundle != named:
        raise UserError(f"{bundle} and {named} are different directories. Nothing was changed. Specify only one.")
    return named if bundle is None else bundle


@click.group(cls=Group)
def certs() -> None:
    """Issue, renew and check TLS certificates.

    Example: synod certs check
    """
    click.get_current_context().with_resource(raise_on_signals())  # else SIGTERM would leave files with keys


@certs.command("user")
@argument("name", "NAME", "the name of the user or application")
@_bundle
@days_option
@no_rights_options
def certs_user(name: str, bundle: str | None, days: int) -> None:
    """Issue a client certificate.

    Writes a client config file for SYNOD_CONFIG, and PEM files for other ZooKeeper clients. For a cell that uses
    --join, set SYNOD_SECRET and SYNOD_CELL; the files are then written to the directory NAME. A certificate cannot be
    limited to reading or to a path; `synod user add` issues tokens that can.

    Example: synod certs user app
    """
    make_user(bundle, name, days=days)


@certs.command("replica")
@argument("id_", "ID", "the replica's id, 1 to 255", type=click.IntRange(1, 255))
@argument("host", "HOST", "the host name or IP address of its machine")
@option(
    "--name",
    "names",
    metavar="HOST",
    multiple=True,
    about="an additional host name or IP address that clients use; can be repeated",
)
@_bundle
@days_option
def certs_replica(id_: int, host: str, names: tuple[str, ...], bundle: str | None, days: int) -> None:
    """Issue a certificate for one replica.

    Use it for a replica that joins later, or that needs other host names.

    Example: synod certs replica 1 db1.example.com --name db1
    """
    make_replica(bundle, id_, host, list(names), days=days)


@certs.command("shared")
@_bundle
@days_option
def certs_shared(bundle: str | None, days: int) -> None:
    """Issue one certificate for all replicas of a cell.

    Use it for Kubernetes pods that share a Secret.

    Example: synod certs shared
    """
    make_shared(bundle, days=days)


@certs.command("renew")
@_bundle_argument
@_bundle_option
@days_option
def certs_renew(bundle: str | None, named: str | None, days: int) -> None:
    """Renew the certificates of all replicas.

    The client certificates in the cell's directory are renewed too. The new files cannot set up an empty replica: use
    `synod member replace` for that, or `synod certs replica` if the cell has never run.

    Example: synod certs renew prod
    """
    renew(_one_of(bundle, named), days=days)


@certs.command("new-ca")
@_bundle_argument
@_bundle_option
@days_option
@flag("--force", about="continue even if clients that log in with a token would be locked out")
def certs_new_ca(bundle: str | None, named: str | None, days: int, force: bool) -> None:
    """Rotate the certificate authority (CA) without downtime.

    Use it if a private key was stolen, for example. Run it three times, and install the new files on all machines after
    each run. Between the first and the second run, run `synod user renew` for every user from `synod user add`.

    Example: synod certs new-ca prod
    """
    change_authority(_one_of(bundle, named), days=days, force=force)


@certs.command("check")
@argument(
    "paths",
    "PATH...",
    "a replica's config, a file or directory from `synod init`, or a client.toml; defaults to the files that this "
    "machine uses",
    nargs=-1,
)
@json_option
def certs_check(paths: tuple[str, ...], as_json: bool) -> None:
    """Check for invalid or expiring certificates.

    Finds certificates that other machines would reject, or that expire soon. The exit code is 1 if there are any.

    Example: synod certs check /etc/synod/replica.toml
    """
    raise SystemExit(check(list(paths), as_json=as_json))


def make_user(given: str | None, name: str, *, days: int) -> None:
    """Issue a login, and print how to use it."""
    keyring = find_keyring() if given is None else None
    if keyring is None:
        path = find_bundle(given).issue_user(name, days=days)
    elif (here := next(directories_here(), None)) is not None:
        raise UserError(
            f"{secret_variable()} is set, and {here.directory} holds the CA of a cell. Nothing was issued. To use that "
            f"CA, pass --bundle {here.directory}. To use the secret, run this command in another directory."
        )
    else:
        hosts = str(find_credentials().named)  # with a secret, it raises unless a cell is named
        path = write_user(
            Path(name), keyring.issue_user(name, days=days), keyring.authorities, hosts=hosts, cell_name=hosts
        )
    print(path)
    sys.stderr.write(
        f"copy this file to the machine where {name} runs, and point SYNOD_CONFIG to it. Other ZooKeeper clients "
        f"can use {name}.pem and ca.pem from the same directory.\n"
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
            f"the certificate no longer covers {format_list(lost)}. If clients still use that name, run this "
            "command again with --name for every name.\n"
        )
    if not bundle.is_installed(machine):
        sys.stderr.write(f"copy this file to {host}, and {MANUAL_INSTALL_HINT}. No restart is needed.\n")
    elif machine.is_first:
        sys.stderr.write(f"copy this file to {host} and run `sudo synod install FILE` there. No restart is needed.\n")
        if runs:
            sys.stderr.write(
                f"if replica {id_} has lost its data, it needs a different file: run `synod member replace {id_} "
                f"--bundle {bundle.directory}`\n"
            )
    else:
        sys.stderr.write(
            f"copy this file to {host} and run `sudo synod install FILE` there. If that machine is not a replica "
            f"yet, `synod member add --bundle {bundle.directory}` writes a file that also has its config.\n"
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
    sys.stderr.write(f"{_install_all(bundle)}. Old certificates stay valid until they expire.\n")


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
            f"the credentials of {format_list(late)} do not trust the new CA, so those clients could no longer "
            f"connect. Nothing was changed. Run `SYNOD_CONFIG={bundle.login} synod user renew NAME --out FILE` for "
            "each user, copy the file to its application, then run this command again. Pass --force to lock them "
            "out instead."
        )
    if users is not None:
        bundle = _without_removed(bundle)
    with bundle.step_to_authority() as step:
        _issue_all(bundle, days)
    then = (
        "When all machines and users have the new files, run this command again"
        if step < STEPS
        else (
            "A machine that has the new files rejects every certificate from the old CA. Existing connections stay "
            "open; to close them, restart the replicas one at a time"
        )
    )
    sys.stderr.write(f"step {step} of {STEPS}: {_install_all(bundle)}. {then}.\n")
    if step == STEPS:
        sys.stderr.write(
            "credentials from `synod user add` still trust the old CA, and therefore any machine with one of its "
            "certificates. Run `synod user renew NAME --out FILE` once more for each user. Other clients need the "
            f"new {bundle.directory}/ca/ca.pem\n"
        )
    if step == STEPS - 1 and users is None:
        sys.stderr.write(
            "the cell is unreachable, so its users were not checked. Credentials from `synod user add` that were "
            "not renewed since step 1 stop working once the machines have these files, so renew them first.\n"
        )
    if step == 1 and users != {}:
        names = "NAME" if users is None else format_list(users)
        which = "each user in `synod user list`" if users is None else "each of them"
        sys.stderr.write(
            f"before the next step, the credentials from `synod user add` ({names}) must trust the new CA. Run "
            f"`synod user renew NAME --out FILE` for {which}, and copy the file to its application. Other clients "
            f"need the new {bundle.directory}/ca/ca.pem\n"
        )


def _install_all(bundle: Bundle) -> str:
    """Return what to do with the files of all machines and users."""
    own = [machine.host for machine in bundle.machines if not bundle.is_installed(machine)]
    if not own:
        return (
            "copy each .tar to its machine and run `sudo synod install FILE` there. Copy each client.toml to its "
            "user. No restart is needed"
        )
    others = " On the other machines, run `sudo synod install FILE`." if len(own) < len(bundle.machines) else ""
    return (
        "copy each .tar to its machine, and each client.toml to its user. `synod install` has not set up "
        f"{format_list(own)}. For each of those replicas, {MANUAL_INSTALL_HINT}.{others} No restart is needed"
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
                f"replica {member.id} at {host} is not in {bundle.directory}, which may be out of date. To issue "
                f"its certificate, run `synod certs replica {member.id} {host} --bundle {bundle.directory}`\n"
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
            f"replica {machine.id} was removed from the cell. Deleted {bundle.directory / machine.file}; new client "
            f"config files will not list {machine.host}\n"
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
    return f"to give the certificate to the pods, run: {secret} | kubectl apply -f -"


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
            f"found several cells: {format_list(sorted(found))}. Nothing was changed. Choose one with --bundle DIR."
        )
    if secret_variable() is not None:
        raise UserError(
            "this command is for a cell from `synod init`, and no such directory is here. Nothing was changed. A cell "
            "that uses --join does not need it: its machines issue their own certificates, which never expire. To "
            "replace them, rotate the secret; see `synod secret --help`."
        )
    raise UserError(
        "no cell's CA was found in this directory. Nothing was changed. Go to where you ran `synod init`, or pass "
        "its directory with --bundle DIR."
    )
