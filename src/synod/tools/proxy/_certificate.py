"""Reads a site's certificate chain and private key into the single PEM file that HAProxy needs.

The usual mistakes are explained here, because HAProxy's alerts would name only a temporary copy. HAProxy judges the rest.
"""

from __future__ import annotations

import logging
import os
import re
from pathlib import Path
from typing import Final

from synod.base import UserError
from synod.runtime.files import read_file
from synod.runtime.pem import Chain, describe_skipped, find_binary_certificate, repair_chain

_log: Final = logging.getLogger("synod.proxy")

_KEY: Final = re.compile(rb"-----BEGIN ([A-Z ]*PRIVATE KEY)-----(?:(?!-----).)*?-----END \1-----", re.DOTALL)
"""An attempt ends at the next marker. Otherwise, a file with many beginnings would take quadratic time."""

CERTIFICATE: Final = re.compile(
    rb"^-----BEGIN ((?:TRUSTED |X509 )?CERTIFICATE)-----$[^-]*-----END \1-----", re.MULTILINE
)
"""A certificate that HAProxy reads, in a result of `read_certificate`."""

_NOT_TEXT: Final = bytes([0, *range(128, 256)])
"""Only comments and byte order marks have these bytes. HAProxy's runtime API would stop reading at a null byte."""


def read_certificate(chain_file: Path, key_file: Path | None, *, warns: bool = True) -> bytes:
    """Return the chain and its key, as ASCII without blank lines. By default, the key is in the chain's file or beside it.

    With `warns`, this logs which certificates of the file HAProxy will skip.

    Raises:
        UserError: a file is unusable, or the key belongs to another certificate.
    """
    pem = _read_pem(chain_file, "--cert", warns=warns)
    if b"CERTIFICATE-----" not in pem:
        raise UserError(
            f"{chain_file} has no certificate in PEM format: pass the chain as --cert, and its private key as --key."
        )
    key_file = key_file or find_key(chain_file)
    key = _KEY.search(_read_pem(key_file, "--key"))
    if key is None:
        raise UserError(f"{key_file} has no private key in PEM format: pass the file with the key as --key.")
    if b"ENCRYPTED" in key[0]:
        raise UserError(f"the private key in {key_file} has a passphrase: remove it with `openssl pkey`.")
    key_pem = b"".join(line.strip() + b"\n" for line in key[0].splitlines() if line.strip())
    chain = repair_chain(pem)
    if _is_other_key(chain=chain, key=key_pem):  # the site's own certificate may be indented
        chain = repair_chain(pem, repairs_first=True)
    if _is_other_key(chain=chain, key=key_pem):
        if chain.skipped:
            raise UserError(
                describe_skipped(chain_file, chain.skipped)
                + f" The chain must begin with the certificate of the private key in {key_file}."
            )
        raise UserError(
            f"the private key in {key_file} does not match the first certificate in {chain_file}: pass that "
            "certificate's key as --key, and check that the chain begins with the site's own certificate."
        )
    if warns and chain.skipped:
        _log.warning("%s", describe_skipped(chain_file, chain.skipped))
    # A blank line would end a command of HAProxy's runtime API.
    lines = _KEY.sub(b"", chain.text).splitlines()
    return b"".join(line + b"\n" for line in lines if line.strip()) + key_pem


def warn_of_unrepaired_chain(chain_file: Path) -> None:
    """Log which certificates HAProxy skips if it reads the file by itself.

    Raises:
        UserError: the file is unusable.
    """
    chain = repair_chain(_read_pem(chain_file, "--cert", warns=True))
    if line_numbers := sorted(chain.repaired + chain.skipped):
        _log.warning("%s", describe_skipped(chain_file, line_numbers))


def find_key(chain_file: Path) -> Path:
    """Return the file that should have the key of a chain.

    Raises:
        UserError: the chain's file is unusable.
    """
    if not _KEY.search(_read_pem(chain_file, "--cert")):
        for name in (f"{chain_file.name}.key", f"{chain_file.stem}.key", "privkey.pem"):
            if os.path.lexists(chain_file.with_name(name)):
                return chain_file.with_name(name)
    return chain_file


def _read_pem(path: Path, option: str, *, warns: bool = False) -> bytes:
    try:
        contents = read_file(path)
    except OSError as error:
        raise UserError(f"cannot read {path}: {error.strerror}. Check {option}.") from error
    if warns and (line_number := find_binary_certificate(contents)):
        _log.warning(
            "%s has a binary certificate that is left out of the chain, at line %d. Convert the certificate with "
            "`openssl x509 -inform der -in FILE`, and put the result in its place.",
            path,
            line_number,
        )
    pem = contents.translate(None, _NOT_TEXT)
    if pem.count(b"-----BEGIN ") > pem.count(b"-----END "):
        raise UserError(f"{path} has an incomplete certificate or key: copy the file again.")
    return pem


def _is_other_key(*, chain: Chain, key: bytes) -> bool:
    """Whether the key does not belong to the first certificate that HAProxy reads, or there is no such certificate."""
    from cryptography import x509
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.hazmat.primitives.serialization import load_pem_private_key

    first = CERTIFICATE.search(chain.text)
    if first is None:
        return True
    try:
        # Only the public half is used. Validating a long RSA key can take minutes.
        public_key = load_pem_private_key(key, None, unsafe_skip_rsa_key_validation=True).public_key()
        return x509.load_pem_x509_certificate(first[0]).public_key() != public_key
    except ValueError, UnsupportedAlgorithm, x509.InvalidVersion:
        return False  # OpenSSL reads some files that this library refuses
