"""Issues certificates with the `openssl` command.

Each certificate is made in a temporary directory that only this user can read, since the command needs a configuration,
a database and output files. No secret is an argument of the command.
"""

from __future__ import annotations

import contextlib
import ipaddress
import os
import re
import secrets
import subprocess
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final, Literal

from synod.base import UserError

from ._greet import CertError

DAYS: Final = 3650
"""Life of issued certificates. A shorter life protects only where renewal is automatic."""
_BACKDATED: Final = timedelta(days=1)
"""A new certificate is valid from this long ago, so that a machine whose clock is behind accepts it."""
_SERIAL_BITS: Final = 126  # random, since two copies of a CA would share a counter
_LAST_DAY: Final = datetime(9999, 12, 31, tzinfo=UTC)

Usage = Literal["ca", "replica", "user"]

_EXTENSIONS: Final[dict[Usage, str]] = {
    "ca": "basicConstraints = critical, CA:true\nkeyUsage = critical, keyCertSign, cRLSign",
    "replica": "basicConstraints = critical, CA:false\nkeyUsage = critical, digitalSignature\n"
    "extendedKeyUsage = serverAuth, clientAuth",
    "user": "basicConstraints = critical, CA:false\nkeyUsage = critical, digitalSignature\n"
    "extendedKeyUsage = clientAuth",
}
_CONFIG: Final = """\
[ca]
default_ca = issuer
[issuer]
database = index.txt
new_certs_dir = .
default_md = sha256
serial = serial
unique_subject = no
preserve = yes
copy_extensions = none
policy = policy
[policy]
organizationName = optional
commonName = supplied
[req]
prompt = no
distinguished_name = subject
[subject]
{subject}
[extensions]
subjectKeyIdentifier = hash
authorityKeyIdentifier = keyid:always
{extensions}
[names]
{names}
"""

_NAME: Final = re.compile(r"[A-Za-z0-9]([A-Za-z0-9 ._@-]*[A-Za-z0-9])?")
_NAME_LENGTH_MAX: Final = 64
"""Maximum length of a common name, by RFC 5280."""
_HOST: Final = re.compile(r"(?=.{1,253}$)[A-Za-z0-9_]([A-Za-z0-9_-]*[A-Za-z0-9_])?(\.[A-Za-z0-9_-]+)*")


@dataclass(frozen=True, slots=True)
class Pair:
    """A certificate and its private key, both as PEM text."""

    cert: str
    key: str = field(repr=False)


@dataclass(frozen=True, slots=True)
class Request:
    """The content of a new certificate.

    Args:
        name: the common name.
        organization: the name of the cell.
        usage: "ca" signs others, "replica" is a server and a client, "user" is a client only.
        uris: see `replica_uri`.
        hosts: names and addresses to which clients connect.
    """

    name: str
    organization: str
    usage: Usage
    uris: Sequence[str] = ()
    hosts: Sequence[str] = ()


def issue(request: Request, *, signer: Pair | None, days: int = DAYS, begins: datetime | None = None) -> Pair:
    """Make a key and a certificate for it.

    Args:
        request: the content of the certificate.
        signer: the authority that signs it; None makes a self-signed certificate.
        days: number of days from now for which it is valid.
        begins: start of its validity; by default a day ago, for machines whose clocks are behind.

    Raises:
        CertError: the `openssl` command is missing or fails.
        UserError: the request has a name that is not allowed in a certificate.
    """
    checked_name(request.name)
    checked_name(request.organization)
    now = datetime.now(UTC)
    ends = now + timedelta(days=min(days, (_LAST_DAY - now).days))
    with tempfile.TemporaryDirectory(prefix="synod-certs-") as made:
        room = Path(made)
        (room / "openssl.cnf").write_text(_config_for(request))
        (room / "index.txt").touch()
        (room / "serial").write_text(f"{secrets.randbits(_SERIAL_BITS) | 1 << _SERIAL_BITS:x}\n")
        curve = ["-pkeyopt", "ec_paramgen_curve:P-256", "-pkeyopt", "ec_param_enc:named_curve"]
        _openssl(room, "genpkey", "-algorithm", "EC", *curve, "-out", "new.key")
        _openssl(room, "req", "-new", "-config", "openssl.cnf", "-key", "new.key", "-out", "new.csr")
        if signer is None:
            by = ["-selfsign", "-keyfile", "new.key"]
        else:
            write_file(room / "ca.key", signer.key)
            (room / "ca.pem").write_text(signer.cert)
            by = ["-cert", "ca.pem", "-keyfile", "ca.key"]
        dates = ["-startdate", _moment(begins or now - _BACKDATED), "-enddate", _moment(ends)]
        sign = ["ca", "-batch", "-notext", "-config", "openssl.cnf", "-extensions", "extensions", *dates, *by]
        _openssl(room, *sign, "-in", "new.csr", "-out", "new.pem")
        return Pair((room / "new.pem").read_text(), (room / "new.key").read_text())


def checked_name(name: str) -> str:
    """Return the name of a cell or a user if it is allowed in a certificate.

    Raises:
        UserError: it is not.
    """
    if not _NAME.fullmatch(name) or len(name) > _NAME_LENGTH_MAX:
        raise UserError(
            f"{name!r} cannot be a name in a certificate: use up to {_NAME_LENGTH_MAX} letters and digits, "
            f"and between them also spaces and any of . _ @ -"
        )
    return name


def checked_host(host: str, *, or_pattern: bool = False) -> str:
    """Return a host name in lower case, or an IP address in its usual form without brackets.

    Args:
        host: the text that the user typed.
        or_pattern: whether it may stand for all names of a domain, as `*.example.com`.

    Raises:
        UserError: it is neither a host name nor an address of a machine.
    """
    with contextlib.suppress(ValueError):
        address = ipaddress.ip_address(host.removeprefix("[").removesuffix("]"))
        if address.is_unspecified or address.is_multicast:
            raise UserError(f"{host} is not the address of a single machine; nothing was issued: name the machine")
        return str(address)
    name = host.removeprefix("*.") if or_pattern else host
    if not _HOST.fullmatch(name) or name.replace(".", "").isdigit():
        without = "commas" if "," in name else "its last dot" if name.endswith(".") else "a port"
        raise UserError(
            f"{host!r} is neither a host name nor an IP address: give it without {without}; nothing was issued"
        )
    return host.lower()


def write_file(path: Path, contents: str | bytes, *, mode: int = 0o600, group: int | None = None) -> None:
    """Replace a file atomically, so that other processes see the old content or the complete new one.

    The new file has its permissions from the start. For its owner see `inherit`.

    Raises:
        OSError: the file cannot be written; the error names it.
    """
    number, beside = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.")  # with mode 0600
    try:
        with os.fdopen(number, "wb") as file:
            file.write(contents.encode() if isinstance(contents, str) else contents)
            inherit(number, path)
            if group is not None:
                os.fchown(number, -1, group)
            os.fchmod(number, mode)
            file.flush()
            os.fsync(number)
        os.replace(beside, path)  # noqa: PTH105 -- its name is a string
    except BaseException as failure:
        Path(beside).unlink(missing_ok=True)
        if isinstance(failure, OSError) and failure.filename is None:  # a full disk names no file
            failure.filename = str(path)
        raise


def inherit(made: int | Path, path: Path) -> None:
    """Give a file that root has created to the owner of the file that it replaces, or of its directory.

    Args:
        made: descriptor or path of the new file.
        path: the final path.
    """
    if os.geteuid() == 0:
        owner = (path if path.exists() else path.parent).stat()
        if owner.st_uid:
            os.chown(made, owner.st_uid, owner.st_gid)


def _config_for(request: Request) -> str:
    names = [f"URI.{n} = {uri}" for n, uri in enumerate(request.uris, 1)]
    for n, host in enumerate((checked_host(host, or_pattern=True) for host in request.hosts), 1):
        names.append(f"{'IP' if _is_number(host) else 'DNS'}.{n} = {host}")
    return _CONFIG.format(
        subject=f"O = {request.organization}\nCN = {request.name}",
        extensions=_EXTENSIONS[request.usage] + ("\nsubjectAltName = @names" if names else ""),
        names="\n".join(names),
    )


def _is_number(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def _moment(moment: datetime) -> str:
    """Format a time as in a certificate: with a two-digit year up to 2049. LibreSSL accepts no other form."""
    return f"{moment:%y%m%d%H%M%SZ}" if moment.year < 2050 else f"{moment:%Y%m%d%H%M%SZ}"


def _openssl(room: Path, *arguments: str) -> None:
    try:
        done = subprocess.run(
            ["openssl", *arguments], cwd=room, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False
        )
    except FileNotFoundError:
        raise CertError(
            "issuing certificates needs the `openssl` command, 1.1.1 or newer: install the package openssl; "
            "the machines that only use certificates do not need it"
        ) from None
    if done.returncode:
        said = done.stderr.strip().splitlines() or ["it says nothing"]
        raise CertError(f"`openssl {arguments[0]}` failed: {said[-1]}")
