"""Makes a self-signed certificate in memory, for a server whose clients accept exactly that certificate.

It needs neither the `openssl` command nor a writable directory, which minimal container images often lack.
"""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Final

from ._greet import CertError
from ._issue import Pair

# The key lives only as long as its process, so an expiry date would protect nothing and could only fail on a wrong clock.
_BEGINS: Final = datetime(1970, 1, 1, tzinfo=UTC)
_ENDS: Final = datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)  # "no expiry" in RFC 5280, section 4.1.2.5


def self_signed(name: str) -> Pair:
    """Make a P-256 key and a server certificate that this key signs.

    Args:
        name: the common name.

    Returns:
        The certificate and its key.

    Raises:
        CertError: the package `cryptography` cannot be imported.
    """
    try:  # only here: the import takes longer than the rest of an instance's start, and loopback needs no TLS
        from cryptography import x509
        from cryptography.hazmat.primitives import hashes, serialization
        from cryptography.hazmat.primitives.asymmetric import ec
        from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
    except ImportError as failure:
        raise CertError(f"a certificate cannot be made: {failure}; run `pip install cryptography`") from failure

    key = ec.generate_private_key(ec.SECP256R1())
    public = key.public_key()
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    certificate = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(subject)
        .public_key(public)
        .serial_number(x509.random_serial_number())
        .not_valid_before(_BEGINS)
        .not_valid_after(_ENDS)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(public), critical=False)
        .sign(key, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return Pair(certificate.public_bytes(pem).decode(), private.decode())
