"""Loads and validates a replica's certificate, key and CA, and creates the TLS contexts for its connections."""

import ssl
import time
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any, Final, Literal

from synod.runtime.dates import utc_time

from ._errors import CertError
from ._explain import EXPIRED, NOT_YET_VALID, RENEW_JOINED, UNKNOWN_CA, WRONG_NAME, WRONG_USAGE
from ._files import add_authorities, add_certificate, read_pem
from ._handshake import Refused, greet
from ._pem import Pem, certificates_in

IGNORE_DATES: Final = 0x200000
"""OpenSSL's `X509_V_FLAG_NO_CHECK_TIME`, for which Python has no name."""

WARNED_BEFORE: Final = timedelta(days=30)
"""Time before a certificate expires from which it should be renewed; at most a quarter of its validity, because short-lived
certificates are renewed automatically."""

type Side = Literal["server", "peers", "client"]


@dataclass(frozen=True, slots=True)
class Files:
    """Paths of a replica's certificate files.

    Args:
        ca: the certificates of the authorities that this replica trusts; there may be several.
        cert: its own certificate, followed by intermediate ones, if any.
        key: the private key of `cert`.
    """

    ca: Path
    cert: Path
    key: Path


@dataclass(frozen=True, slots=True)
class Identity:
    """TLS contexts from one valid set of files.

    Args:
        server: for connections from clients: asks for a certificate, and does not demand one.
        peers: for connections from replicas: demands a certificate, and TLS 1.3.
        client: for connections to replicas. It does not check host names: the caller checks `names_of` instead.
        expires: the end of the certificate, or of an authority above it, whichever is first.
        names: the URIs of the certificate; see `replica_uri`.
        begins: the start of the certificate's validity.
    """

    server: ssl.SSLContext
    peers: ssl.SSLContext
    client: ssl.SSLContext
    expires: datetime
    names: frozenset[str]
    begins: datetime


def expires_soon(now: datetime, *, begins: datetime, expires: datetime) -> bool:
    """Return whether a certificate should be renewed now."""
    return expires - now < min(WARNED_BEFORE, (expires - begins) / 4)


def replica_uri(cell_id: str, replica_id: int) -> str:
    """Return the URI that identifies a replica in its certificate. It is compared as a whole and never parsed."""
    return f"synod://{cell_id}/replica/{replica_id}"


def names_of(peer: ssl.SSLObject) -> frozenset[str]:
    """Return the URIs in the other side's certificate; none if it has presented no certificate."""
    return _uris(peer.getpeercert() or {})


def load(files: Files) -> Identity:
    """Read a replica's files, and test them by a handshake with themselves.

    After this test, another machine refuses them only if it has another CA or another time.

    Raises:
        CertError: the files cannot be used; the text says why and what to do.
    """
    material = _Material(read_pem(files.ca), read_pem(files.cert), read_pem(files.key, is_secret=True))
    server, peers, client = (material.context(side) for side in ("server", "peers", "client"))
    new = "install this machine's new file with `sudo synod install FILE`"
    try:
        # `server` accepts whatever `peers` accepts: it demands less of the same certificate.
        shown = material.greet(client, peers)
    except CertError:
        refuse_dates(material.shown(), files.cert, new)
        raise
    refuse_dates(shown, files.cert, new)
    return Identity(server, peers, client, material.end(shown), _uris(shown), utc_time(_seconds(shown, "notBefore")))


def end_of_chain(shown: Mapping[str, Any], *sources: Pem) -> datetime:
    """Return when a certificate expires, or the first of the authorities above it that these files have."""
    store = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    for source in sources:
        add_authorities(store, source)
    unused: list[Mapping[str, Any]] = [*store.get_ca_certs()]
    end = _seconds(shown, "notAfter")
    while signers := [known for known in unused if known["subject"] == shown["issuer"]]:
        unused = [known for known in unused if known not in signers]
        shown = max(signers, key=lambda known: _seconds(known, "notAfter"))
        end = min(end, _seconds(shown, "notAfter"))
    return utc_time(end)


def demand_host(files: Files, host: str) -> None:
    """Check that a replica's certificate includes the name or address to which clients connect.

    Raises:
        CertError: it does not, or the files cannot be used.
    """
    material = _Material(read_pem(files.ca), read_pem(files.cert), read_pem(files.key, is_secret=True))
    material.greet(material.context("client"), material.context("server"), host=host)


class _Material:
    """The contents of one set of files, read once so that all contexts agree even if the files change."""

    def __init__(self, ca: Pem, cert: Pem, key: Pem) -> None:
        self._ca = ca
        self._cert = cert
        self._key = key

    def context(self, side: Side, *, with_dates: bool = True) -> ssl.SSLContext:
        """Make a context for one use. Replicas use TLS 1.3 with each other, and clients can use TLS 1.2 or 1.3.

        Raises:
            CertError: a file is damaged, or the certificate and the key do not belong together.
        """
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT if side == "client" else ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2 if side == "server" else ssl.TLSVersion.TLSv1_3
        context.check_hostname = False
        context.verify_mode = ssl.CERT_OPTIONAL if side == "server" else ssl.CERT_REQUIRED
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # a CA file may contain only an intermediate authority
        if not with_dates:
            context.verify_flags = ssl.VerifyFlags(context.verify_flags | IGNORE_DATES)
        if side != "client":
            context.num_tickets = 0  # clients do not resume TLS sessions, and tickets double the time of a handshake
        add_certificate(context, self._cert, self._key)
        add_authorities(context, self._ca)
        return context

    def end(self, shown: Mapping[str, Any]) -> datetime:
        """When the certificate with these fields can no longer be used."""
        return end_of_chain(shown, self._cert, self._ca)

    def shown(self) -> Mapping[str, Any]:
        """The fields of the certificate, whatever its dates are.

        Raises:
            CertError: the handshake fails for a reason other than the dates.
        """
        return self.greet(self.context("client", with_dates=False), self.context("peers", with_dates=False))

    def greet(self, client: ssl.SSLContext, server: ssl.SSLContext, host: str | None = None) -> Mapping[str, Any]:
        """Do a handshake between two contexts of this set. Returns the certificate's fields.

        Raises:
            CertError: one side refuses the other.
        """
        try:
            return greet(client, server, host=host)[0].getpeercert() or {}
        except Refused as refused:
            raise self._refusal(refused, host) from refused

    def _refusal(self, refused: Refused, host: str | None) -> CertError:
        code = getattr(refused.error, "verify_code", None)
        ca, cert = self._ca.source, self._cert.source
        if code in UNKNOWN_CA:
            return CertError(f"{ca} did not sign {cert}. Copy the cell's ca.pem to every machine")
        if code == WRONG_USAGE:
            side = "server" if refused.by_client else "client"
            return CertError(
                f"{cert} cannot be used as a {side} certificate. A replica needs a certificate for both server and "
                "client use, which public CAs no longer issue. Use `synod certs replica`"
            )
        if code in WRONG_NAME:
            return CertError(
                f"{cert} is not valid for {host}. Issue a new certificate with `synod certs replica --name {host}`"
            )
        if code in (EXPIRED, NOT_YET_VALID):  # the dates of the certificate itself were checked before
            where = f"{ca} or {cert}" if len(certificates_in(self._cert.text)) > 1 else ca
            return CertError(
                f"the CA in {where} has expired or is not valid yet. Compare this machine's clock with the other "
                "machines"
            )
        return CertError(f"{cert} cannot be used: {getattr(refused.error, 'verify_message', None) or refused}")


def refuse_dates(
    shown: Mapping[str, Any], cert: Path | str, how: str = "copy the new credentials to this machine"
) -> None:
    """Compare a certificate's dates with this machine's clock. `how` says how to install a new one.

    Raises:
        CertError: the certificate has expired, or is not valid yet.
    """
    now = time.time()
    begins, ends = _seconds(shown, "notBefore"), _seconds(shown, "notAfter")
    if now >= ends:
        raise CertError(
            f"{cert} expired on {utc_time(ends):%Y-%m-%d}. Run `synod certs renew` on the machine with the CA, and {how}. "
            f"{RENEW_JOINED}. No restart is needed"
        )
    if now < begins:
        raise CertError(
            f"{cert} is valid from {utc_time(begins):%Y-%m-%d %H:%M} UTC, but this machine's clock says "
            f"{utc_time(now):%Y-%m-%d %H:%M}. Correct the clock"
        )


def _seconds(certificate: Mapping[str, Any], key: str) -> int:
    return ssl.cert_time_to_seconds(certificate[key])


def _uris(certificate: Mapping[str, Any]) -> frozenset[str]:
    return frozenset(value for kind, value in certificate.get("subjectAltName", ()) if kind == "URI")
