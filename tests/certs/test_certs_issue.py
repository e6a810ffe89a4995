"""New certificates have the subjects and extensions of those that version 0.2.0 issued, and its CAs still sign.

`issued_by_0_2_0` holds a CA that protects nothing, and two certificates that it signed.
"""

import subprocess
import sys
from pathlib import Path

import pytest
from cryptography import x509

from _certificates import CELL_ID, authority
from synod.certs import CertError, Files, Pair, Request, issue, load, replica_uri, write_file

OLD = Path(__file__).parent / "issued_by_0_2_0"
OLD_CA = Pair((OLD / "ca.pem").read_text(), (OLD / "ca.key").read_text())
USER = Request("app", "prod", "user")


def content(pem: str) -> list[object]:
    """Everything in a certificate that does not depend on a key or on the time."""
    cert = x509.load_pem_x509_certificate(pem.encode())
    key_ids = (x509.SubjectKeyIdentifier, x509.AuthorityKeyIdentifier)
    extensions = [(e.oid, e.critical, isinstance(e.value, key_ids) or e.value) for e in cert.extensions]
    return [cert.subject.public_bytes(), cert.issuer.public_bytes(), cert.signature_algorithm_oid, extensions]


@pytest.mark.parametrize(
    "asked",
    [
        Request("CA", "prod", "ca"),
        Request("replica-1", "prod", "replica", ["urn:x:1"], ["DB_1.example", "*.example.com", "10.0.0.1", "[::1]"]),
        USER,
    ],
    ids=lambda asked: asked.usage,
)
def test_a_certificate_has_the_content_that_0_2_0_gave_it(asked: Request) -> None:
    new = issue(asked, signer=None if asked.usage == "ca" else OLD_CA)
    assert content(new.cert) == content((OLD / f"{asked.usage}.pem").read_text())


def test_a_ca_of_0_2_0_signs_without_any_other_program(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    both = Pair(OLD_CA.cert + authority("ca").cert, OLD_CA.key)  # as during a change of the CA
    new = issue(Request("replica-1", "prod", "replica", [replica_uri(CELL_ID, 1)]), signer=both)
    issuer = x509.load_pem_x509_certificate(OLD_CA.cert.encode())
    x509.load_pem_x509_certificate(new.cert.encode()).verify_directly_issued_by(issuer)
    files = Files(tmp_path / "ca.pem", tmp_path / "replica.pem", tmp_path / "replica.key")
    for path, text in ((files.ca, OLD_CA.cert), (files.cert, new.cert), (files.key, new.key)):
        write_file(path, text)
    assert load(files).names == {replica_uri(CELL_ID, 1)}


def test_a_ca_with_the_wrong_key_issues_nothing() -> None:
    """No machine would accept the certificate."""
    with pytest.raises(CertError, match="does not belong"):
        issue(USER, signer=Pair(OLD_CA.cert, authority("ca").key))


@pytest.mark.parametrize("signer", [Pair("", OLD_CA.key), Pair(OLD_CA.cert, OLD_CA.key[:99])], ids=["cert", "key"])
def test_a_corrupted_ca_issues_nothing(signer: Pair) -> None:
    with pytest.raises(CertError, match="corrupted"):
        issue(USER, signer=signer)


def test_a_replica_does_not_import_cryptography() -> None:
    program = "import sys, synod.server, synod.server.http._admin; sys.exit('cryptography' in sys.modules)"
    subprocess.run([sys.executable, "-c", program], check=True)
