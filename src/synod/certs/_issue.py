"""Issues certificates in memory, and validates the names that go into them.

`_x509` does the cryptography. It is imported only when a certificate is issued: the `cryptography` package is slow to import,
and replicas and clients only use certificates, for which Python's `ssl` is enough.
"""

import contextlib
import ipaddress
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Final, Literal

from synod.base import UserError

from ._errors import CertError

DAYS: Final = 3650
"""Life of issued certificates. A shorter life protects only where renewal is automatic."""
_BACKDATED: Final = timedelta(days=1)
"""A new certificate is valid from this long ago, so that a machine whose clock is behind accepts it."""
_LAST_DAY: Final = datetime(9999, 12, 31, tzinfo=UTC)
_FOREVER: Final = (datetime(1970, 1, 1, tzinfo=UTC), datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC))
"""The validity of a certificate that never expires; see RFC 5280, section 4.1.2.5."""

LOOPBACK_NAMES: Final = ("localhost", "127.0.0.1", "::1")
"""Names in every replica's certificate, for clients on the same machine."""

type Usage = Literal["ca", "replica", "user"]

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
        CertError: `cryptography` cannot be imported, or the signer's certificate or key is unusable.
        UserError: the request has a name that is not allowed in a certificate.
    """
    now = datetime.now(UTC)
    ends = now + timedelta(days=min(days, (_LAST_DAY - now).days))
    return _issue(request, signer, (begins or now - _BACKDATED, ends))


def issue_forever(request: Request, *, signer: Pair | None, key_seed: bytes | None = None) -> Pair:
    """Like `issue`, for a certificate that is valid on any clock. With `key_seed`, the key is derived from these bytes."""
    return _issue(request, signer, _FOREVER, key_seed)


def _issue(
    request: Request, signer: Pair | None, validity: tuple[datetime, datetime], key_seed: bytes | None = None
) -> Pair:
    checked_name(request.name)
    checked_name(request.organization)
    hosts = [checked_host(host, or_pattern=True) for host in request.hosts]
    with _needs_cryptography():
        from synod.certs import _x509
    subject = {"O": request.organization, "CN": request.name}
    by = None if signer is None else (signer.cert, signer.key)
    made = _x509.create(subject, request.usage, validity, uris=request.uris, hosts=hosts, signer=by, key_seed=key_seed)
    return Pair(*made)


def self_signed(name: str) -> Pair:
    """Create a key and a self-signed server certificate, for a server whose clients accept exactly that certificate.

    The certificate never expires. Its key lives only as long as the process, so an expiry date would protect nothing and
    could only fail on a wrong clock.

    Raises:
        CertError: `cryptography` cannot be imported.
    """
    with _needs_cryptography():
        from synod.certs import _x509
    return Pair(*_x509.create({"CN": name}, "server", _FOREVER))


@contextlib.contextmanager
def _needs_cryptography() -> Iterator[None]:
    try:
        yield
    except ImportError as failure:
        raise CertError(f"cannot create a certificate: {failure}. Run `pip install cryptography`") from failure


def checked_name(name: str) -> str:
    """Return the name of a cell or a user if it is allowed in a certificate.

    Raises:
        UserError: it is not.
    """
    if not _NAME.fullmatch(name) or len(name) > _NAME_LENGTH_MAX:
        raise UserError(
            f"{name!r} cannot be a name in a certificate. Use up to {_NAME_LENGTH_MAX} letters and digits. Spaces and "
            "any of . _ @ - are allowed between them"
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
            raise UserError(
                f"{host} is not the address of a single machine. Nothing was issued. Use the machine's host name or "
                "IP address"
            )
        return str(address)
    name = host.removeprefix("*.") if or_pattern else host
    if not _HOST.fullmatch(name) or name.replace(".", "").isdigit():
        raise UserError(f"{host!r} is neither a host name nor an IP address. Nothing was issued. {_host_advice(name)}")
    return host.lower()


def _host_advice(name: str) -> str:
    if "," in name:
        return "Give it without commas"
    if re.search(r":\d+$", name):
        return "Give it without a port"
    if invalid := re.search(r"[^A-Za-z0-9_.-]", name):
        return f"A host name cannot contain {invalid[0]!r}"
    return "Give it without the trailing dot" if name.endswith(".") else "Check each part between its dots"
