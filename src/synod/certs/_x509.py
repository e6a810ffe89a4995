"""Builds and signs X.509 certificates. It imports `cryptography`, so import it lazily."""

import ipaddress
from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from typing import Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from synod.base import is_ip_address

from ._errors import CertError

_SigningKey = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey | ed25519.Ed25519PrivateKey | ed448.Ed448PrivateKey

_ATTRIBUTES: Final = {"O": NameOID.ORGANIZATION_NAME, "CN": NameOID.COMMON_NAME}
_PURPOSES: Final = {
    "replica": [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH],
    "user": [ExtendedKeyUsageOID.CLIENT_AUTH],
    "server": [ExtendedKeyUsageOID.SERVER_AUTH],
}
"""The extended key usage of each kind of certificate. A CA has none."""
_P256_ORDER: Final = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551


def create(
    subject: Mapping[str, str],
    usage: str,
    validity: tuple[datetime, datetime],
    *,
    uris: Sequence[str] = (),
    hosts: Sequence[str] = (),
    signer: tuple[str, str] | None = None,
    key_seed: bytes | None = None,
) -> tuple[str, str]:
    """Create an ECDSA P-256 key and its certificate. Returns the certificate and the key as PEM.

    Args:
        subject: the values of "O" and "CN", in the order in which the certificate lists them.
        usage: "ca", or a key of `_PURPOSES`.
        validity: the first and the last moment.
        uris: subject alternative names.
        hosts: subject alternative names: host names and IP addresses.
        signer: the CA's certificate and key as PEM; None creates a self-signed certificate.
        key_seed: 64 secret bytes from which the key is derived; None draws a random key.

    Raises:
        CertError: the signer is unusable.
    """
    key = ec.generate_private_key(ec.SECP256R1()) if key_seed is None else _derived_key(key_seed)
    name = x509.Name([x509.NameAttribute(_ATTRIBUTES[kind], value) for kind, value in subject.items()])
    key_id = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
    issuer, issuer_key_id, signing_key = (name, key_id, key) if signer is None else _load_signer(*signer)
    builder = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())  # random, because two copies of a CA would share a counter
        .not_valid_before(validity[0])
        .not_valid_after(validity[1])
        .add_extension(key_id, critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(issuer_key_id), critical=False)
    )
    for extension, is_critical in _extensions(usage, uris, hosts):
        builder = builder.add_extension(extension, is_critical)
    is_edwards = isinstance(signing_key, ed25519.Ed25519PrivateKey | ed448.Ed448PrivateKey)  # these fix their own hash
    certificate = builder.sign(signing_key, None if is_edwards else hashes.SHA256())
    pem = serialization.Encoding.PEM
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return certificate.public_bytes(pem).decode(), private.decode()


def _derived_key(seed: bytes) -> ec.EllipticCurvePrivateKey:
    """Reduce the seed to a P-256 key. Its extra bits make the bias negligible; see FIPS 186-5, appendix A.2.1."""
    return ec.derive_private_key(int.from_bytes(seed) % (_P256_ORDER - 1) + 1, ec.SECP256R1())


def _extensions(usage: str, uris: Sequence[str], hosts: Sequence[str]) -> Iterator[tuple[x509.ExtensionType, bool]]:
    """Yield the extensions that restrict what a certificate is valid for, and whether each is critical."""
    is_ca = usage == "ca"
    yield x509.BasicConstraints(ca=is_ca, path_length=None), True
    if usage != "server":  # its clients trust it as its own issuer, which a key usage without `keyCertSign` would deny
        key_usage = x509.KeyUsage(
            digital_signature=not is_ca,
            key_cert_sign=is_ca,
            crl_sign=is_ca,
            content_commitment=False,
            key_encipherment=False,
            data_encipherment=False,
            key_agreement=False,
            encipher_only=False,
            decipher_only=False,
        )
        yield key_usage, True
    if not is_ca:
        yield x509.ExtendedKeyUsage(_PURPOSES[usage]), False
    names: list[x509.GeneralName] = [x509.UniformResourceIdentifier(uri) for uri in uris]
    names += [
        x509.IPAddress(ipaddress.ip_address(host)) if is_ip_address(host) else x509.DNSName(host) for host in hosts
    ]
    if names:
        yield x509.SubjectAlternativeName(names), False


def _load_signer(cert: str, key: str) -> tuple[x509.Name, x509.SubjectKeyIdentifier, _SigningKey]:
    """Return a CA's name, key identifier and private key. If `cert` has several certificates, the first one signs."""
    try:
        certificate = x509.load_pem_x509_certificate(cert.encode())
        private = serialization.load_pem_private_key(key.encode(), password=None)
        is_pair = private.public_key() == certificate.public_key()
    except (ValueError, TypeError, UnsupportedAlgorithm) as failure:  # TypeError: the key is encrypted
        raise CertError("the CA's certificate or key is corrupted or encrypted. Nothing was issued") from failure
    if not is_pair or not isinstance(private, _SigningKey):
        raise CertError("the CA's key does not belong to its certificate. Nothing was issued")
    try:
        key_id = certificate.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    except x509.ExtensionNotFound:
        key_id = x509.SubjectKeyIdentifier.from_public_key(private.public_key())
    return certificate.subject, key_id, private
