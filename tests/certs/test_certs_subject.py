"""The subject of a certificate has the form that ACLs use."""

from datetime import UTC, datetime

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from synod.certs import subject_in


def made(*parts: str) -> bytes:
    """Create a certificate whose subject has these parts, in the order of the encoding; returns it as DER."""
    name = x509.Name.from_rfc4514_string(",".join(reversed(parts)))
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
    builder = x509.CertificateBuilder().subject_name(name).issuer_name(name).public_key(key.public_key())
    certificate = builder.serial_number(1).not_valid_before(now).not_valid_after(now).sign(key, hashes.SHA256())
    return certificate.public_bytes(serialization.Encoding.DER)


@pytest.mark.parametrize(
    ("subject", "named"),
    [
        (["O=prod", "CN=app"], "CN=app,O=prod"),
        (
            ["C=CH", "ST=ZH", "L=Zürich", r"O=Ex\, Inc.", r"OU=db\+1", "CN=a=b"],
            r"CN=a\=b,OU=db\+1,O=Ex\, Inc.,L=Zürich,ST=ZH,C=CH",
        ),
        (["DC=com", "DC=example", "UID=7+CN=app"], "CN=app+UID=7,DC=example,DC=com"),
        (["CN=app", "1.2.840.113549.1.9.1=a@b.c"], "1.2.840.113549.1.9.1=#16056140622e63,CN=app"),
        ([r"CN=\ app\ "], r"CN=\ app\ "),
        (["O=" + "x" * 60, "OU=" + "y" * 60, "CN=" + "z" * 60], f"CN={'z' * 60},OU={'y' * 60},O={'x' * 60}"),
    ],
)
def test_subjects_are_written_as_java_writes_them(subject, named):
    """The last part comes first, with the keywords of RFC 2253."""
    assert subject_in(made(*subject)) == named
