"""Reads a site's certificate chain and private key into the single PEM file that HAProxy needs.

The usual mistakes are explained here, because HAProxy's alerts would name only a temporary copy. HAProxy judges the rest.
"""

import contextlib
import os
import ssl
import warnings
from pathlib import Path

lazy from cryptography import x509
lazy from cryptography.exceptions import UnsupportedAlgorithm
lazy from cryptography.hazmat.primitives.serialization import load_pem_private_key

from synod.base import UserError, text_of
from synod.certs import Pem, private_key_in, whole_chain
from synod.runtime.files import read_file


def read_certificate(chain_file: Path, key_file: Path | None) -> bytes:
    """Return the chain and its key, without blank lines, which would end a command of HAProxy's runtime API.

    By default, the key is in the chain's file or beside it.

    Raises:
        UserError: a file is unusable, or the key belongs to another certificate.
    """
    chain = "".join(whole_chain(_read_pem(chain_file, "--cert"))).encode()
    if not chain:
        raise UserError(
            f"{chain_file} has no certificate in PEM format: pass the chain as --cert, and its private key as --key."
        )
    try:
        with warnings.catch_warnings(action="ignore"):  # about the oddities of old root certificates
            public_key = x509.load_pem_x509_certificates(chain)[0].public_key()
    except (ValueError, UnsupportedAlgorithm, x509.InvalidVersion) as error:
        raise UserError(f"{chain_file} has a certificate that cannot be read ({error}): replace it.") from None
    key_file = key_file or find_key(chain_file)
    key = (private_key_in(_read_pem(key_file, "--key").text) or "").encode()
    if b"ENCRYPTED" in key:
        raise UserError(f"the private key in {key_file} has a passphrase: remove it with `openssl pkey`.")
    try:  # only the public half is used, and validating a long RSA key can take minutes
        private_key = load_pem_private_key(key, None, unsafe_skip_rsa_key_validation=True)
    except ValueError, UnsupportedAlgorithm:
        raise UserError(f"{key_file} has no private key in PEM format: pass the file with the key as --key.") from None
    if private_key.public_key() != public_key:
        raise UserError(
            f"the private key in {key_file} does not match the first certificate in {chain_file}: pass that "
            "certificate's key as --key, and check that the chain begins with the site's own certificate."
        )
    return chain + key


def check_haproxy_reads_chain(chain_file: Path) -> None:
    """Refuse a chain of which HAProxy would skip a certificate, if it reads the file by itself.

    Raises:
        UserError: it would, or the file is unusable.
    """
    pem = _read_pem(chain_file, "--cert")
    expected = len({*whole_chain(pem)})
    store = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    with contextlib.suppress(ValueError, ssl.SSLError):  # HAProxy ends the chain where OpenSSL fails
        store.load_verify_locations(cadata=pem.text.encode("ascii", "replace").decode())
    if store.cert_store_stats()["x509"] < expected:
        raise UserError(
            f"HAProxy by itself would skip a certificate of {chain_file}: begin each certificate on a new line, and "
            "remove indentation, blank lines and byte-order marks."
        )


def find_key(chain_file: Path) -> Path:
    """Return the file that should have the key of a chain.

    Raises:
        UserError: the chain's file is unusable.
    """
    if private_key_in(_read_pem(chain_file, "--cert").text) is None:
        for name in (f"{chain_file.name}.key", f"{chain_file.stem}.key", "privkey.pem"):
            if os.path.lexists(chain_file.with_name(name)):
                return chain_file.with_name(name)
    return chain_file


def _read_pem(path: Path, option: str) -> Pem:
    try:
        return Pem(text_of(read_file(path), "replace"), str(path))
    except OSError as error:
        raise UserError(f"cannot read {path}: {error.strerror}. Check {option}.") from error
    except ValueError as error:
        raise UserError(
            f"cannot read {path}: {error}. If it has a binary certificate or key, convert that to PEM with `openssl`."
        ) from None
