"""The TLS context of a client: it verifies the replica's host name, and presents the user's certificate if there is one."""

import ssl
from collections.abc import Mapping
from datetime import datetime
from functools import lru_cache
from typing import Any, Final

from synod.runtime.dates import utc_time

from ._errors import CertError
from ._explain import WRONG_USAGE
from ._files import add_authorities, add_certificate
from ._handshake import Refused, greet
from ._identity import IGNORE_DATES, end_of_chain, refuse_dates
from ._pem import Pem

CONTEXTS_MAX: Final = 4
"""Number of cached contexts. Making one takes longer than a handshake, and a program may have hundreds of clients."""


def client_context(ca: Pem, login: tuple[Pem, Pem] | None = None) -> ssl.SSLContext:
    """Return the context with which clients connect to a cell. Clients with equal certificates share one.

    Args:
        ca: the authorities that may have signed the cell's certificates.
        login: a user's certificate and its key.

    Raises:
        CertError: a certificate or key is damaged, does not fit, or has expired.
    """
    context, shown = _made(ca, login)
    if login is not None:
        refuse_dates(shown, login[0].source)
    return context


@lru_cache(maxsize=CONTEXTS_MAX)
def _made(ca: Pem, login: tuple[Pem, Pem] | None) -> tuple[ssl.SSLContext, Mapping[str, Any]]:
    """Make a context. Returns it and the fields of the user's certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # demands a certificate with the host's name
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # a CA file may contain only an intermediate authority
    add_authorities(context, ca)
    if login is None:
        return context, {}
    add_certificate(context, *login)
    return context, _fields(*login)


def validity_of_login(cert: Pem, key: Pem, ca: Pem) -> tuple[datetime, datetime]:
    """Return when a user's certificate begins to be valid, and when it expires.

    Raises:
        CertError: it cannot be used as a client certificate.
    """
    shown = _fields(cert, key)
    return utc_time(ssl.cert_time_to_seconds(shown["notBefore"])), end_of_chain(shown, cert, ca)


def _fields(cert: Pem, key: Pem) -> Mapping[str, Any]:
    """Return the fields of a client certificate, whatever its dates and its signer are.

    Raises:
        CertError: it cannot be used as a client certificate.
    """
    shows, looks = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    shows.check_hostname = False
    shows.verify_mode = ssl.CERT_NONE  # the server side has no certificate of its own here, and uses the user's
    looks.verify_mode = ssl.CERT_REQUIRED
    looks.verify_flags = ssl.VerifyFlags(looks.verify_flags | ssl.VERIFY_X509_PARTIAL_CHAIN | IGNORE_DATES)
    add_authorities(looks, cert)
    for context in (shows, looks):
        add_certificate(context, cert, key)
    try:
        return greet(shows, looks)[1].getpeercert() or {}
    except Refused as refused:
        if getattr(refused.error, "verify_code", None) == WRONG_USAGE:
            raise CertError(
                f"{cert.source} cannot be used as a client certificate. Issue one with `synod certs user`"
            ) from refused
        raise CertError(f"{cert.source} cannot be used: {refused}") from refused
